//! Tells which of a series of changes would be refused, by making them on a copy of the catalog.

use std::{sync::Arc, time::Duration};

use futures::StreamExt as _;
use prost::Message as _;
use skein_node_core::broker::Role;
use skein_node_env::tasks::boxed;
use skein_node_service_admin::{ScratchCatalog, dry_run as admin};
use skein_node_service_amqp::{QueueDeclarations, dry_run as amqp};
use skein_node_service_base::{
    Error, ErrorKind, NodeHandles, RequestContext, Requests, errors,
    guard::{Guard, Requirement, localize_error},
    response_size,
};
use skein_proto::{
    limits,
    names::DEFAULT_NAMESPACE,
    schema::node::{
        CheckChangesRequest, CheckChangesResponse, Reason, RefusedChange, check_changes_request::Change,
    },
};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{self, Instant},
};

/// The most dry runs of a node at a time, since each holds a copy of the catalog. Others wait.
const RUNS_MAX: usize = 2;

/// The most changes or new queues of a run, and the size of its changes: twice the largest file of definitions.
const CHANGES_MAX: u32 = 1_000_000;
const CHANGE_BYTES_MAX: usize = 256 << 20;

/// How long a run may wait for its client, and the extra time per change. So a slow client cannot keep its permit.
const WAIT_MAX: Duration = Duration::from_secs(10);
const WAIT_PER_CHANGE: Duration = Duration::from_millis(1);

/// Limits the dry runs of a node. Other users cannot take all permits from administrators.
#[derive(Debug)]
struct RunLimit {
    all: Semaphore,
    without_admin: Semaphore,
}

impl RunLimit {
    fn new() -> Self {
        Self { all: Semaphore::new(RUNS_MAX), without_admin: Semaphore::new(RUNS_MAX - 1) }
    }

    async fn acquire(&self, is_admin: bool) -> Result<Vec<SemaphorePermit<'_>>, Error> {
        let mut permits = Vec::new();
        if !is_admin {
            permits.push(self.without_admin.acquire().await.map_err(|_| errors::shutting_down())?);
        }
        permits.push(self.all.acquire().await.map_err(|_| errors::shutting_down())?);
        Ok(permits)
    }
}

/// Checks changes without making them.
pub struct DryRuns {
    handles: Arc<NodeHandles>,
    guard: Arc<Guard>,
    declarations: Arc<QueueDeclarations>,
    limit: RunLimit,
}

impl DryRuns {
    pub fn new(
        handles: &Arc<NodeHandles>,
        guard: &Arc<Guard>,
        declarations: &Arc<QueueDeclarations>,
    ) -> Self {
        Self {
            handles: Arc::clone(handles),
            guard: Arc::clone(guard),
            declarations: Arc::clone(declarations),
            limit: RunLimit::new(),
        }
    }

    /// Passes each change through the guard, and returns those that would be refused.
    #[boxed]
    pub(crate) async fn run(
        &self,
        context: &RequestContext,
        mut changes: Requests<Result<CheckChangesRequest, Error>>,
    ) -> Result<CheckChangesResponse, Error> {
        self.guard.require(context, "CheckChanges", Requirement::Role(Role::None)).await?;
        let _permits = context.until_deadline(self.limit.acquire(self.guard.is_admin(context))).await?;
        let mut scratch = Box::new(ScratchCatalog::copy(&self.handles).await?);
        let queue_id_max = scratch.catalog.next_queue().get() + u64::from(CHANGES_MAX);
        let (mut context, mut deadline) = (context.clone(), Instant::now() + WAIT_MAX);
        let mut refused: Vec<RefusedChange> = Vec::new();
        let (mut index, mut change_bytes, mut refused_bytes) = (0, 0, 0);
        while let Some(request) = time::timeout_at(deadline, changes.next()).await.map_err(|_| too_slow())? {
            let (request, began) = (request?, Instant::now());
            change_bytes += request.encoded_len();
            let has_too_many_queues = scratch.catalog.next_queue().get() > queue_id_max;
            if index == CHANGES_MAX || has_too_many_queues || change_bytes > CHANGE_BYTES_MAX {
                let mebibytes = CHANGE_BYTES_MAX >> 20;
                return Err(too_many(format!(
                    "at most {CHANGES_MAX} changes or partitions, and {mebibytes} MiB are checked at once"
                )));
            }
            if let Err(error) = Box::pin(self.try_request(&mut scratch, &mut context, request)).await {
                let refusal = describe(index, &localize_error(error, &context.namespace));
                refused_bytes += response_size::item_bytes(&refusal);
                if let Some(first) =
                    refused.first().filter(|_| refused_bytes > response_size::ITEMS_BYTES_MAX)
                {
                    let (count, why) = (refused.len(), &first.message);
                    return Err(too_many(format!(
                        "more than {count} changes would be refused; the first: {why}"
                    )));
                }
                refused.push(refusal);
            }
            // Thousands of changes may have arrived at once.
            tokio::task::consume_budget().await;
            index += 1;
            deadline += WAIT_PER_CHANGE + began.elapsed();
        }
        Ok(CheckChangesResponse { refused })
    }

    async fn try_request(
        &self,
        scratch: &mut ScratchCatalog,
        context: &mut RequestContext,
        CheckChangesRequest { namespace, change }: CheckChangesRequest,
    ) -> Result<(), Error> {
        context.namespace = match namespace {
            name if name.is_empty() => DEFAULT_NAMESPACE.into(),
            name if limits::is_valid_name(&name) => name.into(),
            name => return Err(errors::invalid_name("namespace", &name)),
        };
        let change =
            change.ok_or_else(|| errors::invalid_setting("this node does not know the kind of change"))?;
        self.try_change(scratch, context, change).await
    }

    async fn try_change(
        &self,
        scratch: &mut ScratchCatalog,
        context: &RequestContext,
        change: Change,
    ) -> Result<(), Error> {
        // Passes each request through the guard, and then to its dry-run handler.
        macro_rules! dispatch {
            ($($kind:ident($request:ident) => $tried:expr,)*) => {
                match change {
                    $(Change::$kind(request) => {
                        let $request = self.guard.allow_in(&scratch.catalog, context, request).await?;
                        $tried
                    })*
                }
            };
        }
        dispatch! {
            CreateNamespace(create) => admin::create_namespace(scratch, create),
            UpdateNamespace(update) => admin::update_namespace(scratch, update),
            SetDefaultQueueType(set) => admin::set_default_queue_type(scratch, set),
            SetPolicy(set) => amqp::set_policy(scratch, &set),
            DeletePolicy(delete) => amqp::delete_policy(scratch, &delete),
            CreateQueue(create) => admin::create_queue(scratch, context, &create),
            UpdateQueue(update) => admin::update_queue(scratch, &update),
            DeclareQueue(declare) => {
                amqp::check_not_reserved(&scratch.catalog, &declare.name)?;
                self.declarations.dry_run(scratch, context, declare)
            },
            DeleteQueue(delete) => admin::delete_queue(scratch, &delete),
            CreateGroup(create) => admin::change_group(scratch, &create.queue, &create.group, create.filter.as_ref()),
            UpdateGroup(update) => admin::change_group(scratch, &update.queue, &update.group, update.filter.as_ref()),
            DeleteGroup(delete) => admin::change_group(scratch, &delete.queue, &delete.group, None),
            CreateTopic(create) => admin::create_topic(scratch, &create),
            UpdateTopic(update) => admin::update_topic(scratch, &update),
            DeclareTopic(declare) => amqp::declare_topic(scratch, declare),
            DeleteTopic(delete) => admin::delete_topic(scratch, &delete),
            Bind(bind) => admin::bind(scratch, &bind),
            Unbind(unbind) => admin::unbind(scratch, &unbind),
            DeclareBinding(bind) => {
                let to_queue = bind.binding.as_ref().filter(|binding| !binding.to_topic);
                to_queue.map_or(Ok(()), |binding| self.declarations.check_owner(context, &binding.destination))?;
                amqp::declare_binding(scratch, &bind)
            },
            RemoveBinding(unbind) => amqp::remove_binding(scratch, &unbind),
            CreateUser(create) => admin::create_user(scratch, create),
            UpdateUser(update) => admin::update_user(scratch, update),
            DeleteUser(delete) => admin::delete_user(scratch, delete),
            SetJwtSubjects(set) => admin::set_jwt_subjects(scratch, set),
            SetPermission(set) => admin::set_permission(scratch, set),
        }
    }
}

fn describe(index: u32, error: &Error) -> RefusedChange {
    let reason = error.reason_code().unwrap_or_default().into();
    RefusedChange { index, code: error.kind() as i32, reason, message: error.message().to_owned() }
}

fn too_slow() -> Error {
    Error::without_reason(
        ErrorKind::DeadlineExceeded,
        "the changes to check arrive too slowly; send them at once",
    )
}

fn too_many(message: String) -> Error {
    Error::new(ErrorKind::ResourceExhausted, Reason::TooMany, message)
}
