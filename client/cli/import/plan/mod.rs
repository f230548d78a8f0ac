//! Decides how each definition is imported, or why it is not, without asking the cluster.

mod access;
#[cfg(test)]
mod tests;
mod topology;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};
use skein_client::{
    DeclaredBinding, Permission, Policy, QueueDeclaration, QueueType, Role, TopicDeclaration, limits,
};
use skein_proto::names::{self, DEFAULT_NAMESPACE, namespace_of_vhost};

pub(super) use self::access::Password;
use super::file::{Definitions, Parameter};

/// The keys that describe an export, and define nothing.
const ABOUT_THE_FILE: [&str; 8] = [
    "rabbit_version",
    "rabbitmq_version",
    "product_name",
    "product_version",
    "rabbitmq_definition_format",
    "original_cluster_name",
    "explanation",
    "$schema",
];

/// The keys with which the export of one virtual host describes it.
const ABOUT_THE_VHOST: [&str; 5] = ["metadata", "description", "tags", "default_queue_type", "limits"];

/// All steps, each list in execution order.
#[derive(Default)]
pub(super) struct Plan {
    /// Virtual hosts, users, permissions, and the skipped definitions outside of any virtual host.
    pub(super) cluster: Vec<Step>,
    /// Default queue types, policies, exchanges, queues and bindings, by namespace.
    pub(super) namespaces: BTreeMap<String, Vec<Step>>,
}

/// One definition, or a part of one that is skipped.
pub(super) struct Step {
    /// Its kind, in RabbitMQ's terms.
    pub(super) kind: &'static str,
    /// Its name. For a binding, a description.
    pub(super) name: String,
    pub(super) namespace: Option<String>,
    pub(super) action: Action,
    /// A note for the operator, shown once it is created.
    pub(super) note: Option<String>,
}

#[derive(PartialEq, Eq)]
pub(super) enum Action {
    /// Skein has no equivalent, for this reason.
    Skip(String),
    /// Applications need the definition, but it cannot be imported, for this reason.
    Fail(String),
    Namespace,
    DefaultQueueType(QueueType),
    User(Role, Option<Password>),
    /// Gives the user the tag `management`.
    ManagementTag,
    Permission(Permission),
    Policy(Policy),
    Topic(TopicDeclaration),
    Queue(QueueDeclaration),
    Binding(DeclaredBinding),
}

/// Collects the steps.
struct Planner<'a> {
    /// The namespace of definitions that name no virtual host.
    home: &'a str,
    /// Whether the file has both `/` and `default`, which would be one namespace.
    has_clash: bool,
    steps: Vec<Step>,
    /// The index of each step, by kind, namespace and name.
    places: BTreeMap<(&'static str, Option<String>, String), usize>,
}

impl Step {
    /// Returns its kind, name and virtual host, for people.
    pub(super) fn subject(&self) -> String {
        let Self { kind, name, namespace, .. } = self;
        let name = if *kind == "binding" { name.clone() } else { format!("{name:?}") };
        let namespace = namespace.as_deref().filter(|_| *kind != "vhost");
        let vhost = namespace.map(|name| format!(" in vhost {:?}", names::vhost(name))).unwrap_or_default();
        format!("{kind} {name}{vhost}")
    }
}

impl Plan {
    pub(super) fn new(definitions: Definitions, home: &str) -> Self {
        let vhosts = vhosts_of(&definitions);
        let has_clash = [Some("/"), Some(DEFAULT_NAMESPACE)].iter().all(|vhost| vhosts.contains(vhost));
        let mut planner = Planner { home, has_clash, steps: Vec::new(), places: BTreeMap::new() };
        // A file that is written by hand may use virtual hosts that it does not list.
        for vhost in vhosts {
            planner.add_in(vhost, "vhost", vhost.unwrap_or(home), Action::Namespace);
        }
        for vhost in definitions.vhosts.iter().flatten() {
            planner.add_vhost_settings(Some(&vhost.name), &vhost.other);
        }
        planner.add_vhost_settings(None, &definitions.other);
        planner.add_access(&definitions);
        planner.add_topology(&definitions);
        definitions.parameters.iter().flatten().for_each(|parameter| planner.add_parameter(parameter));
        for Parameter { name, .. } in definitions.global_parameters.into_iter().flatten() {
            planner.add("global parameter", &name, None, skip("Skein has no global parameters"));
        }
        let is_known = |key: &str| ABOUT_THE_FILE.contains(&key) || ABOUT_THE_VHOST.contains(&key);
        for key in definitions.other.keys().filter(|key| !is_known(key)) {
            planner.add("section", key, None, skip("it is not a known part of RabbitMQ's definitions"));
        }
        let mut plan = Self::default();
        for step in planner.steps {
            let list = step.namespace.as_ref().map(|name| plan.namespaces.entry(name.clone()).or_default());
            match list.filter(|_| !matches!(step.kind, "vhost" | "permission")) {
                Some(list) => list.push(step),
                None => plan.cluster.push(step),
            }
        }
        plan
    }
}

impl Planner<'_> {
    fn namespace(&self, vhost: Option<&str>) -> String {
        vhost.map_or(self.home, namespace_of_vhost).to_owned()
    }

    /// Adds a step in a virtual host.
    fn add_in(&mut self, vhost: Option<&str>, kind: &'static str, name: &str, action: Action) {
        let namespace = Some(self.namespace(vhost));
        if self.has_clash && vhost == Some(DEFAULT_NAMESPACE) {
            let why = "the virtual hosts / and default would be one namespace; rename default in the file";
            let (name, action) = (name.to_owned(), Action::Fail(why.to_owned()));
            return self.steps.push(Step { kind, name, namespace, action, note: None });
        }
        self.add(kind, name, namespace, action);
    }

    fn add(&mut self, kind: &'static str, name: &str, namespace: Option<String>, mut action: Action) {
        let is_named = !matches!(action, Action::Skip(_) | Action::Fail(_) | Action::Binding(_));
        if is_named && !limits::is_valid_name(name) {
            action = Action::Fail("a name has 1 to 255 bytes, without control characters".to_owned());
        }
        let place =
            *self.places.entry((kind, namespace.clone(), name.to_owned())).or_insert(self.steps.len());
        match self.steps.get(place) {
            Some(first) if first.action == action => return,
            Some(_) => action = Action::Fail("the file defines it twice, in different ways".to_owned()),
            None => {}
        }
        self.steps.push(Step { kind, name: name.to_owned(), namespace, action, note: None });
    }

    /// Whether the file defines something that will not be imported.
    fn is_left_out(&self, kind: &'static str, namespace: Option<String>, name: &str) -> bool {
        let place = self.places.get(&(kind, namespace, name.to_owned()));
        place.is_some_and(|place| matches!(self.steps[*place].action, Action::Skip(_) | Action::Fail(_)))
    }

    fn add_vhost_settings(&mut self, vhost: Option<&str>, settings: &Map<String, Value>) {
        let of = |key: &str| settings.get(key).or_else(|| settings.get("metadata")?.get(key));
        // RabbitMQ itself imports only the one in the metadata.
        let defaults = [
            settings.get("metadata").and_then(|all| all.get("default_queue_type")),
            of("default_queue_type"),
        ];
        match defaults.into_iter().flatten().filter_map(Value::as_str).find_map(queue_type) {
            None | Some("classic") => {}
            Some(kind) => {
                let action = match kind {
                    "quorum" => Action::DefaultQueueType(QueueType::Quorum),
                    _ => skip("queues of this type are not supported, so the default stays as it is"),
                };
                self.add_in(vhost, "default queue type", kind, action);
            }
        }
        if of("limits").is_some_and(has_content) {
            self.add_vhost_limits(vhost);
        }
        for key in ["description", "tags", "protected_from_deletion"] {
            if of(key).is_some_and(|value| has_content(value) && *value != "Default virtual host") {
                self.add_in(vhost, "vhost metadata", key, skip("this command imports no metadata"));
            }
        }
    }

    fn add_vhost_limits(&mut self, vhost: Option<&str>) {
        let why = "quotas count in another way; set them with skein namespace update";
        self.add_in(vhost, "vhost limits", "limits", skip(why));
    }

    fn add_parameter(&mut self, Parameter { name, vhost, component }: &Parameter) {
        let (kind, why) = match component.as_str() {
            "vhost-limits" => return self.add_vhost_limits(vhost.as_deref()),
            "shovel" => ("shovel", "Skein runs no shovels".to_owned()),
            "federation-upstream" => ("federation upstream", "Skein has no federation".to_owned()),
            "federation-upstream-set" => ("federation upstream set", "Skein has no federation".to_owned()),
            "operator_policy" => (
                "operator policy",
                "Skein has no operator policies; add its keys to your policies".to_owned(),
            ),
            _ => {
                let why = skip("Skein has no runtime parameters");
                return self.add_in(vhost.as_deref(), "parameter", &format!("{component}/{name}"), why);
            }
        };
        self.add_in(vhost.as_deref(), kind, name, Action::Skip(why));
    }
}

/// Returns the virtual hosts that the file lists or uses. `None` stands for the one that it was exported from.
fn vhosts_of(definitions: &Definitions) -> BTreeSet<Option<&str>> {
    let Definitions { vhosts, permissions, policies, exchanges, queues, bindings, .. } = definitions;
    let mut all: BTreeSet<_> = vhosts.iter().flatten().map(|vhost| Some(vhost.name.as_str())).collect();
    all.extend(permissions.iter().flatten().map(|permission| permission.vhost.as_deref()));
    all.extend(policies.iter().flatten().map(|policy| policy.vhost.as_deref()));
    all.extend(exchanges.iter().flatten().map(|exchange| exchange.vhost.as_deref()));
    all.extend(queues.iter().flatten().map(|queue| queue.vhost.as_deref()));
    all.extend(bindings.iter().flatten().map(|binding| binding.vhost.as_deref()));
    all.extend(definitions.original_vhost_name.as_ref().map(|_| None));
    all
}

/// Returns the short name of a queue type, which some releases export as a module name; `None` if it is not set.
fn queue_type(exported: &str) -> Option<&str> {
    let name = exported.trim_start_matches("rabbit_").trim_end_matches("_queue");
    (!["", "undefined"].contains(&name)).then_some(name)
}

fn skip(why: &str) -> Action {
    Action::Skip(why.to_owned())
}

fn has_content(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => false,
        Value::String(text) => !text.is_empty(),
        Value::Array(list) => !list.is_empty(),
        Value::Object(object) => !object.is_empty(),
        Value::Bool(true) | Value::Number(_) => true,
    }
}
