//! Kafka's quotas of bytes a second, for users and client ids. As in Kafka, each node counts by itself.

mod debts;
mod rules;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use skein_node_core::broker::{Access, Acls, Role};
use skein_node_env::{lock::Mutex, tasks::boxed};
use skein_node_service_admin::{AccessAdmin, configure_group};
use skein_node_service_base::{
    Error, NodeHandles, RequestContext, errors,
    feature_levels::require_level,
    guard::{Action, Guard, Requirement},
    router::Router,
};
use skein_proto::{features::FeatureLevel, limits::is_valid_user_name};
use tokio::time::{self, Instant};

pub use self::rules::{QuotaEntity, Selector, Traffic};
use self::{
    debts::{Account, Debts},
    rules::Rules,
};
use crate::{
    shared::SharedParts,
    users::{KafkaUsers, requirement_to_list},
};

const ALTER: &str = "AlterClientQuotas";

/// The longest client id that can have a quota of its own, in bytes. Longer ones are told apart only so far.
const CLIENT_ID_BYTES_MAX: usize = 255;

/// The longest sleep of a paused client, after which it sees whether its quota has changed.
const SLEEP_MAX: Duration = Duration::from_millis(250);

/// Describes, changes and enforces client quotas.
pub struct ClientQuotas {
    handles: Arc<NodeHandles>,
    router: Router,
    guard: Arc<Guard>,
    access: Arc<AccessAdmin>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The version of the users and configurations from which the rules were built.
    access: Arc<Access>,
    rules: Rules,
    debts: Debts,
}

/// One kind of traffic of one client.
#[derive(Clone, Copy)]
pub struct QuotaClient<'a> {
    /// Its connection.
    pub context: &'a RequestContext,
    /// The client id in its request.
    pub id: &'a str,
    /// The kind of traffic.
    pub traffic: Traffic,
}

impl ClientQuotas {
    pub(crate) fn new(shared: &SharedParts, access: &Arc<AccessAdmin>) -> Self {
        Self {
            handles: Arc::clone(&shared.handles),
            router: shared.router.clone(),
            guard: Arc::clone(&shared.guard),
            access: Arc::clone(access),
            state: Mutex::default(),
        }
    }

    /// Returns all quotas, in bytes a second.
    #[boxed]
    pub async fn describe(
        &self,
        context: &RequestContext,
    ) -> Result<BTreeMap<(QuotaEntity, Traffic), u64>, Error> {
        let required = requirement_to_list(context, Action::DescribeConfigs);
        self.guard.require(context, "DescribeClientQuotas", required).await?;
        Ok(Rules::of(&*self.access.read(context).await?).0)
    }

    /// Refuses to give quotas to an entity that no client can match.
    fn check(&self, entity: &QuotaEntity) -> Result<(), Error> {
        let why = match (&entity.user, &entity.client) {
            (Selector::Absent, Selector::Absent) => "a quota needs a user or a client id",
            (Selector::Named(user), _) if !is_valid_user_name(user) => {
                "a user's name has 1 to 255 bytes, without control characters or a colon"
            }
            (Selector::Named(user), _)
                if Acls::canonical_subject(user).is_some() && self.guard.access().user(user).is_none() =>
            {
                "a certificate logs in as the user that its CN names; set the quota of that user"
            }
            (_, Selector::Named(id)) if id.len() > CLIENT_ID_BYTES_MAX || id.contains(char::is_control) => {
                "a client id with a quota has at most 255 bytes, without control characters"
            }
            _ => return Ok(()),
        };
        Err(errors::invalid_setting(why))
    }

    /// Sets an entity's quotas, in bytes a second, or with 0 removes them.
    #[boxed]
    pub async fn alter(
        &self,
        context: &RequestContext,
        entity: &QuotaEntity,
        rates: &BTreeMap<Traffic, u64>,
        only_validates: bool,
    ) -> Result<(), Error> {
        self.guard.require(context, ALTER, Requirement::Role(Role::Admin)).await?;
        let (mut own, mut stored) = (None, BTreeMap::new());
        for (&traffic, &bytes_per_s) in rates {
            let value = if bytes_per_s == 0 { String::new() } else { bytes_per_s.to_string() };
            match entity.owner(traffic) {
                Some(user) => own = Some((user, bytes_per_s)),
                None => _ = stored.insert(traffic.key().to_owned(), value),
            }
        }
        let sets_any = stored.values().any(|value| !value.is_empty());
        if rates.values().any(|rate| *rate > 0) {
            self.check(entity)?;
        }
        if sets_any {
            require_level(&self.handles, FeatureLevel::CLIENT_QUOTAS, "this client quota").await?;
        }
        if only_validates {
            return Ok(());
        }
        let key = entity.storage_key();
        if sets_any || (!stored.is_empty() && self.access.read(context).await?.group_config(&key).is_some()) {
            let change = format!("entity: {entity:?}, changes: {stored:?}");
            let recording = configure_group(&self.handles, &self.router, context, key, stored);
            self.guard.audited(context, ALTER, change, recording).await?;
        }
        let Some((user, bytes_per_s)) = own else { return Ok(()) };
        KafkaUsers::new(&self.guard, &self.access).set_publish_rate(context, user, bytes_per_s).await
    }

    /// Counts bytes without waiting. Returns how long the client must then pause.
    pub fn charge(&self, client: QuotaClient<'_>, bytes: usize) -> Duration {
        let (access, mut state) = (self.guard.access(), self.state.lock());
        let account = state.account(&access, client);
        account.map_or(Duration::ZERO, |account| state.debts.charge(account, bytes, Instant::now()))
    }

    /// Returns the client's quota, in bytes a second.
    pub fn rate(&self, client: QuotaClient<'_>) -> Option<u64> {
        let access = self.guard.access();
        Some(self.state.lock().account(&access, client)?.bytes_per_s)
    }

    /// Waits until the client's present debt is paid, or its quota changes.
    pub async fn pause(&self, client: QuotaClient<'_>) {
        let (rate, debt) = (self.rate(client), self.charge(client, 0));
        let until = Instant::now() + debt;
        while Instant::now() < until && self.rate(client) == rate {
            time::sleep_until(until.min(Instant::now() + SLEEP_MAX)).await;
        }
    }
}

impl State {
    /// Returns `None` for a client without a quota, or with one that the write path enforces for its user.
    fn account(
        &mut self,
        access: &Arc<Access>,
        QuotaClient { context, id, traffic }: QuotaClient<'_>,
    ) -> Option<Account> {
        if !Arc::ptr_eq(&self.access, access) {
            (self.access, self.rules) = (Arc::clone(access), Rules::of(access));
        }
        let user = context.principal.user().map_or(Acls::ANONYMOUS, |name| name);
        let id = &id[..id.floor_char_boundary(CLIENT_ID_BYTES_MAX + 4)];
        let (entity, bytes_per_s) = self.rules.find(user, id, traffic)?;
        if entity.owner(traffic).is_some() && context.login.is_some() {
            return None;
        }
        let name = |selector: Selector, name: &str| (selector != Selector::Absent).then(|| name.to_owned());
        Some(Account {
            traffic,
            user: name(entity.user, user),
            client_id: name(entity.client, id),
            bytes_per_s,
        })
    }
}
