//! Checks, sets, deletes and lists policies.

mod rule;

use std::{sync::Arc, time::Duration};

use skein_node_core::broker::{
    AccessOutcome, Catalog, CatalogCommand, CatalogOutcome, Policy, TopologyCommand, TopologyOutcome,
};
use skein_node_env::tasks::boxed;
use skein_node_service_admin::{
    ScratchCatalog, catalog_writer::CatalogWriter, reconciler::SettingsReconciler, refused_name,
};
use skein_node_service_base::{
    Error, ErrorKind, NodeHandles, RequestContext, arguments, errors,
    feature_levels::{require_declarations, require_level},
    policy_matcher::{check_room, to_wire},
    regex, replicas,
    resolver::Resolver,
    retry,
    router::Router,
};
use skein_proto::{
    arguments::{
        ALTERNATE_EXCHANGE, ONLY_FOR_STREAMS, QUEUE_POLICY_KEYS, SEGMENT_BYTES, is_supported_policy_key,
    },
    features::FeatureLevel,
    limits, names,
    schema::node::{
        DeletePolicyRequest, DeletePolicyResponse, ListPoliciesRequest, ListPoliciesResponse,
        Policy as PolicyInfo, Reason, SetPolicyRequest, SetPolicyResponse,
    },
};
use tokio::time;

use self::rule::PolicyRule;
use super::declarations::check_policy_value;

/// The valid targets of a policy.
const KINDS: [&str; 6] = ["all", "queues", "classic_queues", "quorum_queues", "streams", "exchanges"];

/// The most bytes of a policy's pattern and definition. The most policies of a namespace then fit one response.
const POLICY_BYTES_MAX: usize = 3 << 10;

/// How long a call applies its policy to the queues. The reconciler does the rest.
const APPLY_WAIT_MAX: Duration = Duration::from_secs(3);

/// The calls on policies. Their names are qualified.
pub struct PolicyAdmin {
    handles: Arc<NodeHandles>,
    router: Router,
    catalog: CatalogWriter,
    reconciler: SettingsReconciler,
}

impl PolicyAdmin {
    pub fn new(handles: &Arc<NodeHandles>, router: &Router) -> Self {
        let reconciler = SettingsReconciler::new(handles, Box::new(PolicyRule(Arc::clone(handles))));
        let catalog = CatalogWriter::new(handles);
        Self { handles: Arc::clone(handles), router: router.clone(), catalog, reconciler }
    }

    /// Creates or replaces a policy, and applies it.
    #[boxed]
    pub async fn set(
        &self,
        context: &RequestContext,
        request: SetPolicyRequest,
    ) -> Result<SetPolicyResponse, Error> {
        let (name, command) = setting(&request)?;
        self.handles.groups.catalog().replica().with_catalog(|catalog| check_replicas(catalog, &request))?;
        let command = &command;
        check_room(&self.handles.groups, name, request.policy.as_ref().map_or("", |policy| &policy.pattern))?;
        let local = |_| async move { self.change(name, command).await.map(|_| SetPolicyResponse {}) };
        let attempt = || async {
            if request.policy.as_ref().is_some_and(is_for_streams) {
                require_level(&self.handles, FeatureLevel::STREAMS, "a policy for streams").await?;
            }
            require_declarations(&self.handles).await?;
            self.router.on_catalog(context, request.clone(), local).await
        };
        retry::across_leaders(&self.handles, context, attempt).await
    }

    /// Deletes a policy, and reverts the settings that it applied.
    #[boxed]
    pub async fn delete(
        &self,
        context: &RequestContext,
        request: DeletePolicyRequest,
    ) -> Result<DeletePolicyResponse, Error> {
        let (name, command) = (&request.name, &deletion(&request));
        let local =
            |_| async move { Ok(DeletePolicyResponse { removed: self.change(name, command).await? }) };
        let attempt = || async {
            require_declarations(&self.handles).await?;
            self.router.on_catalog(context, request.clone(), local).await
        };
        retry::across_leaders(&self.handles, context, attempt).await
    }

    /// Lists the policies of the caller's namespace, by their local names. Without a leader, they may be stale.
    pub(crate) async fn list(
        &self,
        context: &RequestContext,
        _: ListPoliciesRequest,
    ) -> Result<ListPoliciesResponse, Error> {
        Resolver::new(&self.handles).catch_up_catalog().await;
        self.router.refuse_stale_read().await?;
        let catalog = self.handles.groups.catalog().replica();
        let policies =
            catalog.with_catalog(|catalog| catalog.policies(&context.namespace).map(to_wire).collect());
        Ok(ListPoliciesResponse { policies })
    }

    /// Applies the policies to the declared queues. Never returns.
    #[boxed]
    pub async fn run(&self) {
        self.reconciler.run().await;
    }

    /// Returns whether anything had to change. This node leads the catalog.
    async fn change(&self, name: &str, command: &TopologyCommand) -> Result<bool, Error> {
        let changed =
            changed(&self.catalog.propose(&CatalogCommand::Topology(command.clone())).await?, name)?;
        // Also if nothing changed: an earlier attempt may have ended after the proposal.
        let applied = Box::pin(self.reconciler.apply_to_all(Some(names::split(name).0)));
        time::timeout(APPLY_WAIT_MAX, applied).await.unwrap_or(Ok(()))?;
        self.catalog.propagate().await;
        Ok(changed)
    }
}

pub fn try_set(scratch: &mut ScratchCatalog, request: &SetPolicyRequest) -> Result<(), Error> {
    let (name, command) = setting(request)?;
    check_replicas(&scratch.catalog, request)?;
    changed(&scratch.apply(CatalogCommand::Topology(command))?, name).map(drop)
}

pub fn try_delete(scratch: &mut ScratchCatalog, request: &DeletePolicyRequest) -> Result<(), Error> {
    changed(&scratch.apply(CatalogCommand::Topology(deletion(request)))?, &request.name).map(drop)
}

/// Returns the qualified name of the policy, and the command that sets it.
fn setting(request: &SetPolicyRequest) -> Result<(&str, TopologyCommand), Error> {
    let given =
        request.policy.as_ref().ok_or_else(|| errors::invalid_setting("the request has no policy"))?;
    let namespace = names::split(&given.name).0.to_owned();
    Ok((&given.name, TopologyCommand::SetPolicy { namespace, policy: check(given)? }))
}

fn check_replicas(catalog: &Catalog, request: &SetPolicyRequest) -> Result<(), Error> {
    replicas::check_group_size(catalog, request.policy.as_ref().and_then(|policy| policy.definition.as_ref()))
}

fn is_for_streams(policy: &PolicyInfo) -> bool {
    let mut keys = policy.definition.iter().flat_map(|definition| definition.values.keys());
    policy.apply_to == "streams" || keys.any(|key| ONLY_FOR_STREAMS.contains(&key.as_str()))
}

fn deletion(request: &DeletePolicyRequest) -> TopologyCommand {
    let (namespace, name) = names::split(&request.name);
    TopologyCommand::DeletePolicy { namespace: namespace.to_owned(), name: name.to_owned() }
}

/// Returns whether a command has changed the policy of this qualified name, or why it was refused.
fn changed(outcome: &CatalogOutcome, name: &str) -> Result<bool, Error> {
    match outcome {
        CatalogOutcome::Topology(TopologyOutcome::Changed) => Ok(true),
        CatalogOutcome::Topology(TopologyOutcome::Unchanged) => Ok(false),
        CatalogOutcome::Topology(TopologyOutcome::TooMany(_)) => {
            let message = "there are as many policies as there may be; delete one first";
            Err(Error::new(ErrorKind::ResourceExhausted, Reason::TooMany, message))
        }
        CatalogOutcome::Topology(TopologyOutcome::NamespaceNotFound) => {
            Err(refused_name(&AccessOutcome::NamespaceNotFound, name))
        }
        outcome => unreachable!("a change of policies came out as {outcome:?}"),
    }
}

fn check(given: &PolicyInfo) -> Result<Policy, Error> {
    let name = names::local(&given.name);
    if !limits::is_valid_name(name) {
        return Err(errors::invalid_name("policy", name));
    }
    let refuse = |why: &str| Err(errors::invalid_setting(format!("policy {name:?} {why}")));
    let shown = |text: &str| arguments::shown_text(text.as_bytes());
    let apply_to = if given.apply_to.is_empty() { KINDS[0] } else { &given.apply_to };
    if !KINDS.contains(&apply_to) {
        return refuse(&format!("cannot apply to '{}'; give one of {}", shown(apply_to), KINDS.join(", ")));
    }
    let definition = arguments::encode(given.definition.as_ref())?;
    if definition.is_empty() {
        return refuse("has an empty definition; give at least one key, such as message-ttl");
    }
    if given.pattern.len() + definition.len() > POLICY_BYTES_MAX {
        return refuse(&format!(
            "has more than {POLICY_BYTES_MAX} bytes of pattern and definition; split it"
        ));
    }
    regex::compile(&given.pattern)?;
    for (key, value) in given.definition.iter().flat_map(|definition| &definition.values) {
        let checked = match key.as_str() {
            ALTERNATE_EXCHANGE => check_policy_value("dead-letter-exchange", value),
            key if QUEUE_POLICY_KEYS.contains(&key) || key == SEGMENT_BYTES => check_policy_value(key, value),
            key if is_supported_policy_key(key) => Ok(()),
            key => return refuse(&format!("has the key '{}', which is not supported", shown(key))),
        };
        if let Err(why) = checked {
            return refuse(&format!("has an invalid value for '{key}': {why}"));
        }
    }
    let (name, pattern, apply_to) = (name.to_owned(), given.pattern.clone(), apply_to.to_owned());
    Ok(Policy { name, pattern, apply_to, priority: given.priority, definition })
}

#[cfg(test)]
mod tests {
    use skein_proto::schema::node::{Arguments, Value, value::Kind};

    use super::*;

    fn with(key: &str, kind: Kind) -> PolicyInfo {
        let definition = Some(Arguments { values: [(key.to_owned(), Value { kind: Some(kind) })].into() });
        PolicyInfo {
            name: names::qualify("shop", "p"),
            pattern: ".*".to_owned(),
            definition,
            ..PolicyInfo::default()
        }
    }

    #[test]
    fn ineffective_policy_settings_are_refused_by_name() {
        let text = |text: &'static str| Kind::Text(text.into());
        let mirrored = with("ha-mode", text("all"));
        let stored = to_wire(&check(&mirrored).unwrap());
        assert_eq!(stored, PolicyInfo { name: "p".into(), apply_to: "all".into(), ..mirrored.clone() });
        assert!(check(&with("message-ttl", Kind::Integer(i64::MAX))).is_ok());
        assert!(check(&with("delivery-limit", Kind::Integer(-1))).is_ok());
        for (named, policy) in [
            ("'federation-upstream'", with("federation-upstream", text("up"))),
            ("invalid_overflow", with("overflow", text("spill"))),
            ("'expires'", with("expires", Kind::Integer(0))),
            ("'consumer-timeout'", with("consumer-timeout", text("1"))),
            ("'alternate-exchange'", with("alternate-exchange", text("\u{1f}shop\u{1f}e"))),
            ("'heaps'", PolicyInfo { apply_to: "heaps".into(), ..mirrored.clone() }),
            ("regular expression", PolicyInfo { pattern: "(".into(), ..mirrored.clone() }),
            ("bytes", PolicyInfo { pattern: "a".repeat(POLICY_BYTES_MAX), ..mirrored.clone() }),
            ("empty definition", PolicyInfo { definition: None, ..mirrored }),
        ] {
            let refusal = check(&policy).unwrap_err();
            assert!(refusal.message().contains(named), "{refusal}");
        }
    }
}
