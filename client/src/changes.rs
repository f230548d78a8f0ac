//! Changes of definitions as values, so that a series of them can be checked before the first one is made.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::stream;
use skein_proto::broker::{
    self, BindRequest, CreateGroupRequest, CreateNamespaceRequest, CreateTopicRequest, DeclareBindingRequest,
    DeclareQueueRequest, DeclareTopicRequest, DeleteGroupRequest, DeletePolicyRequest, DeleteQueueRequest,
    DeleteTopicRequest, DeleteUserRequest, Reason, RemoveBindingRequest, SetDefaultQueueTypeRequest,
    SetJwtSubjectsRequest, SetPermissionRequest, SetPolicyRequest, UnbindRequest, UpdateGroupRequest,
    UpdateNamespaceRequest, UpdateTopicRequest, UpdateUserRequest, check_changes_request::Change as Request,
    definitions_client::DefinitionsClient,
};
use tonic::Code;

use crate::{
    access::{NewUser, Permission, QueueType, Quota, Role},
    client::{Client, Repeat},
    declarations::{DeclaredBinding, Policy, QueueDeclaration, TopicDeclaration},
    error::{Cause, Error, reason_of},
    filter::Filter,
    position::Position,
    queues::CreateOptions,
    settings::{QueueSettings, QueueUpdate},
};

/// Time for a check beyond the usual timeouts: for the node to copy its catalog, and for each change.
const EXTRA_TIME: Duration = Duration::from_secs(5);
const EXTRA_TIME_PER_CHANGE: Duration = Duration::from_millis(1);

/// A call that changes a definition, with its arguments.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Change {
    /// [`Client::create_namespace`].
    CreateNamespace(String, Quota),
    /// [`Client::update_namespace`].
    UpdateNamespace(String, Quota),
    /// [`Client::set_default_queue_type`].
    SetDefaultQueueType(String, QueueType),
    /// [`Client::set_policy`].
    SetPolicy(Policy),
    /// [`Client::delete_policy`].
    DeletePolicy(String),
    /// [`Client::create_queue_with`].
    CreateQueue(String, Box<QueueSettings>, Box<CreateOptions>),
    /// [`Client::update_queue`].
    UpdateQueue(String, Box<QueueUpdate>),
    /// [`Client::declare_queue`].
    DeclareQueue(String, QueueDeclaration),
    /// [`Client::delete_queue`].
    DeleteQueue(String),
    /// [`Client::create_group`] or [`Client::create_filtered_group`], from the oldest message on.
    CreateGroup(String, String, Option<Filter>),
    /// [`Client::set_filter`].
    SetFilter(String, String, Option<Filter>),
    /// [`Client::delete_group`].
    DeleteGroup(String, String),
    /// [`Client::create_topic`].
    CreateTopic(String, Option<String>),
    /// [`Client::update_topic`].
    UpdateTopic(String, Option<String>),
    /// [`Client::declare_topic`].
    DeclareTopic(String, TopicDeclaration),
    /// [`Client::delete_topic`].
    DeleteTopic(String),
    /// [`Client::bind`].
    Bind(String, String, Option<Filter>),
    /// [`Client::unbind`].
    Unbind(String, String, Option<Filter>),
    /// [`Client::declare_binding`].
    DeclareBinding(DeclaredBinding),
    /// [`Client::remove_binding`].
    RemoveBinding(DeclaredBinding),
    /// [`Client::create_user`].
    CreateUser(NewUser),
    /// [`Client::update_user`].
    UpdateUser(String, Option<Role>, Option<Quota>),
    /// [`Client::delete_user`].
    DeleteUser(String),
    /// [`Client::set_jwt_subjects`].
    SetJwtSubjects(String, Vec<String>),
    /// [`Client::set_permission`].
    SetPermission(String, Permission),
}

impl Client {
    /// Checks which of these changes would be refused if this client's user made them now, in this order, each in the
    /// namespace that it is paired with. Changes nothing. Returns the cause of each refusal, by the index of the
    /// change.
    ///
    /// A node applies the changes to a copy of its catalog, so each sees the effect of those before it. It does not
    /// check which groups a queue has.
    ///
    /// # Errors
    /// When there are more than a million changes, the cluster does not answer, or the node runs a version without this
    /// call ([`Reason::NodeTooOld`]).
    pub async fn check_changes(
        &self,
        changes: Vec<(String, Change)>,
    ) -> Result<BTreeMap<usize, Cause>, Error> {
        let (mut refused, mut positions, mut requests) = (BTreeMap::new(), Vec::new(), Vec::new());
        for (position, (namespace, change)) in changes.into_iter().enumerate() {
            match change.try_into_wire() {
                Ok(None) => {}
                Ok(change) => {
                    positions.push(position);
                    requests.push(broker::CheckChangesRequest { namespace, change });
                }
                Err(error) => drop(refused.insert(position, error.cause().clone())),
            }
        }
        if requests.is_empty() {
            return Ok(refused);
        }
        let extra = EXTRA_TIME + EXTRA_TIME_PER_CHANGE * u32::try_from(requests.len()).unwrap_or(u32::MAX);
        let requests = Arc::new(requests);
        let answer = self.call_with_extra_time(extra, Repeat::Reads, None, |channel| {
            let requests = Arc::clone(&requests);
            let changes = stream::iter((0..requests.len()).map(move |index| requests[index].clone()));
            async move { DefinitionsClient::new(channel).check_changes(changes).await }
        });
        for refusal in answer.await.map_err(explain_too_old)?.refused {
            let cause = Cause::new(Code::from_i32(refusal.code), reason_of(refusal.reason), refusal.message);
            refused.extend(positions.get(refusal.index as usize).map(|position| (*position, cause)));
        }
        Ok(refused)
    }

    /// Makes a change in this client's namespace. Returns false if its call reports that nothing had to change.
    ///
    /// # Errors
    /// The errors of the corresponding call.
    pub async fn make_change(&self, change: Change) -> Result<bool, Error> {
        match change {
            Change::CreateNamespace(name, quota) => return Ok(self.create_namespace(&name, quota).await?.1),
            Change::UpdateNamespace(name, quota) => drop(self.update_namespace(&name, quota).await?),
            Change::SetDefaultQueueType(name, to) => drop(self.set_default_queue_type(&name, to).await?),
            Change::SetPolicy(policy) => self.set_policy(policy).await?,
            Change::DeletePolicy(name) => return self.delete_policy(&name).await,
            Change::CreateQueue(name, settings, options) => {
                return self.create_queue_with(&name, *settings, *options).await;
            }
            Change::UpdateQueue(name, update) => drop(self.update_queue(&name, *update).await?),
            Change::DeclareQueue(name, declared) => {
                return Ok(self.declare_queue(&name, declared).await?.created);
            }
            Change::DeleteQueue(name) => self.delete_queue(&name).await?,
            Change::CreateGroup(queue, group, None) => {
                return self.create_group(&queue, &group, Position::First).await;
            }
            Change::CreateGroup(queue, group, Some(filter)) => {
                return self.create_filtered_group(&queue, &group, Position::First, filter).await;
            }
            Change::SetFilter(queue, group, filter) => drop(self.set_filter(&queue, &group, filter).await?),
            Change::DeleteGroup(queue, group) => self.delete_group(&queue, &group).await?,
            Change::CreateTopic(name, alternate) => {
                return self.create_topic(&name, alternate.as_deref()).await;
            }
            Change::UpdateTopic(name, alternate) => {
                drop(self.update_topic(&name, alternate.as_deref()).await?);
            }
            Change::DeclareTopic(name, declared) => return self.declare_topic(&name, declared).await,
            Change::DeleteTopic(name) => self.delete_topic(&name).await?,
            Change::Bind(topic, queue, filter) => return self.bind(&topic, &queue, filter).await,
            Change::Unbind(topic, queue, filter) => return self.unbind(&topic, &queue, filter).await,
            Change::DeclareBinding(binding) => return self.declare_binding(binding).await,
            Change::RemoveBinding(binding) => return self.remove_binding(binding).await,
            Change::CreateUser(user) => drop(self.create_user(user).await?),
            Change::UpdateUser(name, role, quota) => drop(self.update_user(&name, role, quota).await?),
            Change::DeleteUser(name) => self.delete_user(&name).await?,
            Change::SetJwtSubjects(user, subjects) => self.set_jwt_subjects(&user, &subjects).await?,
            Change::SetPermission(user, permission) => self.set_permission(&user, permission).await?,
        }
        Ok(true)
    }
}

impl Change {
    /// `None` for an update that names no setting, which is never sent.
    fn try_into_wire(self) -> Result<Option<Request>, Error> {
        Ok(Some(match self {
            Self::CreateNamespace(name, quota) => {
                Request::CreateNamespace(CreateNamespaceRequest { name, quota: Some(quota.into()) })
            }
            Self::UpdateNamespace(name, quota) => {
                Request::UpdateNamespace(UpdateNamespaceRequest { name, quota: Some(quota.into()) })
            }
            Self::SetDefaultQueueType(name, queue_type) => {
                let default_queue_type = broker::QueueType::from(queue_type).into();
                Request::SetDefaultQueueType(SetDefaultQueueTypeRequest { name, default_queue_type })
            }
            Self::SetPolicy(policy) => Request::SetPolicy(SetPolicyRequest { policy: Some(policy.into()) }),
            Self::DeletePolicy(name) => Request::DeletePolicy(DeletePolicyRequest { name }),
            Self::CreateQueue(name, settings, options) => {
                Request::CreateQueue(options.try_into_wire(&name, *settings)?)
            }
            Self::UpdateQueue(_, update) if update.is_empty() => return Ok(None),
            Self::UpdateQueue(name, update) => Request::UpdateQueue(update.try_into_wire(&name)?),
            Self::DeclareQueue(name, declared) => {
                Request::DeclareQueue(DeclareQueueRequest { name, declaration: Some(declared.into()) })
            }
            Self::DeleteQueue(name) => Request::DeleteQueue(DeleteQueueRequest { name, queue_id: 0 }),
            Self::CreateGroup(queue, group, filter) => {
                let filter = filter.map(Filter::into_wire);
                Request::CreateGroup(CreateGroupRequest { queue, group, filter, ..Default::default() })
            }
            Self::SetFilter(queue, group, filter) => Request::UpdateGroup(UpdateGroupRequest {
                queue,
                group,
                filter: filter.map(Filter::into_wire),
            }),
            Self::DeleteGroup(queue, group) => Request::DeleteGroup(DeleteGroupRequest { queue, group }),
            Self::CreateTopic(name, to) => {
                Request::CreateTopic(CreateTopicRequest { name, alternate_queue: to.unwrap_or_default() })
            }
            Self::UpdateTopic(name, to) => {
                Request::UpdateTopic(UpdateTopicRequest { name, alternate_queue: to.unwrap_or_default() })
            }
            Self::DeclareTopic(name, declared) => {
                Request::DeclareTopic(DeclareTopicRequest { name, declaration: Some(declared.into()) })
            }
            Self::DeleteTopic(name) => Request::DeleteTopic(DeleteTopicRequest { name }),
            Self::Bind(topic, queue, filter) => {
                Request::Bind(BindRequest { topic, queue, filter: filter.map(Filter::into_wire) })
            }
            Self::Unbind(topic, queue, filter) => {
                Request::Unbind(UnbindRequest { topic, queue, filter: filter.map(Filter::into_wire) })
            }
            Self::DeclareBinding(binding) => {
                Request::DeclareBinding(DeclareBindingRequest { binding: Some(binding.into()) })
            }
            Self::RemoveBinding(binding) => {
                Request::RemoveBinding(RemoveBindingRequest { binding: Some(binding.into()) })
            }
            Self::CreateUser(user) => Request::CreateUser(user.into()),
            Self::UpdateUser(name, role, quota) => {
                let role = role.map(|role| broker::Role::from(role).into());
                Request::UpdateUser(UpdateUserRequest { name, role, quota: quota.map(Into::into) })
            }
            Self::DeleteUser(name) => Request::DeleteUser(DeleteUserRequest { name }),
            Self::SetJwtSubjects(user, subjects) => {
                Request::SetJwtSubjects(SetJwtSubjectsRequest { user, subjects })
            }
            Self::SetPermission(user, permission) => {
                Request::SetPermission(SetPermissionRequest { user, permission: Some(permission.into()) })
            }
        }))
    }
}

fn explain_too_old(error: Error) -> Error {
    if error.cause().code != Code::Unimplemented {
        return error;
    }
    let sentence = "the node runs a version that cannot check changes beforehand; upgrade every node";
    Error::NotAccepted(Cause::new(Code::Unimplemented, Reason::NodeTooOld, sentence))
}
