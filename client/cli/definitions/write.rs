//! Nests definitions in the structure of their file.

use serde_json::{Map, Value};

use super::model::{Definitions, Kind};

/// The version of the file's format.
pub(super) const VERSION: u64 = 1;

pub(super) fn file(definitions: &Definitions, has_users: bool) -> Value {
    let mut file = Value::Null;
    file["version"] = VERSION.into();
    file["namespaces"] = Map::new().into();
    if has_users {
        file["users"] = Map::new().into();
    }
    // Parents sort before their children, so nothing is overwritten.
    for (key, definition) in definitions {
        let (parent, name, mut fields) = (&key.parent, &key.name, Value::from(definition.fields()));
        let within = match key.scope.namespace() {
            Some(namespace) => &mut file["namespaces"][namespace],
            None => &mut file["users"],
        };
        match key.kind {
            Kind::Namespace => *within = fields,
            Kind::Policy => within["policies"][name] = fields,
            Kind::Queue => within["queues"][name] = fields,
            Kind::Group => within["queues"][parent]["groups"][name] = fields,
            Kind::Topic => within["topics"][name] = fields,
            Kind::Binding => {
                fields["topic"] = parent.as_str().into();
                match &mut within["bindings"] {
                    Value::Array(bindings) => bindings.push(fields),
                    none => *none = vec![fields].into(),
                }
            }
            Kind::User => within[name] = fields,
            Kind::JwtSubjects => within[name]["jwt-subjects"] = fields["jwt-subjects"].take(),
            Kind::Permission => within[parent]["permissions"][name] = fields,
        }
    }
    file
}
