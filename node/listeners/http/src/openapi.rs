//! Generates the OpenAPI document from the table of routes and from the schema with its comments.

use std::sync::LazyLock;

use bytes::Bytes;
use prost_reflect::{FieldDescriptor, FileDescriptor, Kind, MessageDescriptor};
use serde_json::{Map, Value as Json};

use super::{
    messages::PLAIN_KEYS,
    publish,
    routes::{Action, ROUTES, Route},
    schema,
    to_json::{self, object},
};

pub(super) const PATH: &str = "/openapi.json";

/// The parts of the OpenAPI document that cannot be derived from the schema.
const BASE: &str = include_str!("openapi.json");

static DOCUMENT: LazyLock<Bytes> = LazyLock::new(|| to_json::text(&generate()).into());

/// The schemas that the document names so far.
struct Schemas(Map<String, Json>);

pub(super) fn document() -> Bytes {
    DOCUMENT.clone()
}

fn generate() -> Json {
    let mut document: Json = serde_json::from_str(BASE).expect("the file is JSON");
    document["info"]["version"] = env!("CARGO_PKG_VERSION").into();
    let mut schemas = Schemas(document["components"]["schemas"].as_object().cloned().unwrap_or_default());
    let (message, received) = (schema::message("Message"), schema::message("ReceivedMessage"));
    schemas.extend("Message", message.fields().filter(|field| PLAIN_KEYS.contains(&field.name())));
    schemas.extend("ReceivedMessage", received.fields().filter(|field| field.name() != "message"));
    schemas.extend(
        "ReceivedMessage",
        message.fields().filter(|field| ["topic", "deaths"].contains(&field.name())),
    );
    for route in ROUTES {
        document["paths"][template(route.path)][route.method.to_lowercase()] = operation(route, &mut schemas);
    }
    document["components"]["schemas"] = schemas.0.into();
    document
}

/// OpenAPI allows no two paths that differ only in the names of their parameters.
pub(super) fn template(path: &str) -> String {
    path.replace("policy.name", "name")
}

fn operation(route: &Route, schemas: &mut Schemas) -> Json {
    let (request, response) = route.types();
    let (tag, mut id, description) = match route.rpc() {
        Some(rpc) => (
            rpc.parent_service().name().to_owned(),
            rpc.name().to_owned(),
            comment(&rpc.parent_file(), rpc.path()),
        ),
        None => {
            let id = schema_name(&request).trim_end_matches("Request").to_owned();
            ("Broker".to_owned(), id, comment(&request.parent_file(), request.path()))
        }
    };
    if route.action == Action::PublishToTopic {
        id += "ToTopic";
    }
    let json = |schema: Json| object([("application/json", object([("schema", schema)]))]);
    let success = object([("description", "Done.".into()), ("content", json(schemas.of_message(&response)))]);
    let mut operation = object([
        ("operationId", id.into()),
        ("tags", vec![tag].into()),
        ("description", description.into()),
        ("parameters", parameters(route, &request, schemas).into()),
        ("responses", object([("200", success), ("default", reference("responses", "Error"))])),
    ]);
    if route.publishes() {
        schemas.of_message(&request);
        operation["requestBody"] = reference("requestBodies", "Publish");
    } else if has_body(route) {
        operation["requestBody"] = object([("content", json(schemas.of_message(&request)))]);
    }
    operation
}

fn has_body(route: &Route) -> bool {
    !matches!(route.method, "GET" | "DELETE")
}

fn parameters(route: &Route, request: &MessageDescriptor, schemas: &mut Schemas) -> Vec<Json> {
    let in_path = route.path_fields().map(|name| {
        let field = match name.split_once('.') {
            Some((outer, name)) => request
                .get_field_by_name(outer)
                .and_then(|outer| outer.kind().as_message()?.get_field_by_name(name)),
            None => request.get_field_by_name(name),
        };
        ("path", template(name), field.expect("a path names fields of its request"))
    });
    let others = request.fields().filter(|field| route.path_fields().all(|name| name != field.name()));
    let mut in_query: Vec<_> = others.collect();
    if route.publishes() {
        in_query.retain(|field| !schema::is_compound(field));
        in_query
            .extend(schema::message("Message").fields().filter(|field| publish::is_parameter(field.name())));
    } else if has_body(route) {
        in_query.clear();
    }
    let in_query = in_query.into_iter().map(|field| ("query", field.name().to_owned(), field));
    let described = in_path.chain(in_query).map(|(location, name, field)| {
        let mut parameter = object([
            ("name", name.into()),
            ("in", location.into()),
            ("required", (location == "path").into()),
            ("description", comment(&field.parent_file(), field.path()).into()),
        ]);
        if schema::is_compound(&field) {
            parameter["content"]["application/json"]["schema"] = schemas.of_field(&field);
        } else {
            parameter["schema"] =
                if field.kind() == Kind::Bytes { typed("string") } else { schemas.of_field(&field) };
        }
        parameter
    });
    let common = ["namespace"].into_iter().chain(route.publishes().then_some("raw"));
    described.chain(common.map(|name| reference("parameters", name))).collect()
}

impl Schemas {
    fn of_message(&mut self, message: &MessageDescriptor) -> Json {
        let name = schema_name(message);
        if !self.0.contains_key(name) {
            let mut described = typed("object");
            described["description"] = comment(&message.parent_file(), message.path()).into();
            self.0.insert(name.to_owned(), described);
            self.extend(name, message.fields());
        }
        reference("schemas", name)
    }

    /// Adds properties to a schema.
    fn extend(&mut self, name: &str, fields: impl Iterator<Item = FieldDescriptor>) {
        for field in fields {
            let mut property = self.of_field(&field);
            if field.supports_presence() {
                property = object([("anyOf", vec![property, typed("null")].into())]);
            }
            property["description"] = comment(&field.parent_file(), field.path()).into();
            self.0[name]["properties"][field.name()] = property;
        }
    }

    fn of_field(&mut self, field: &FieldDescriptor) -> Json {
        match field.kind() {
            Kind::Message(entry) if field.is_map() => {
                let values = self.of_kind(&entry.map_entry_value_field().kind());
                object([("type", "object".into()), ("additionalProperties", values)])
            }
            kind if field.is_list() => object([("type", "array".into()), ("items", self.of_kind(&kind))]),
            kind => self.of_kind(&kind),
        }
    }

    fn of_kind(&mut self, kind: &Kind) -> Json {
        let integer = |format: &str| object([("type", "integer".into()), ("format", format.into())]);
        match kind {
            Kind::Message(message) => self.of_message(message),
            Kind::Enum(of) => {
                let file = of.parent_file();
                let meanings = of
                    .values()
                    .map(|value| format!("\n- `{}`: {}", value.name(), comment(&file, value.path())));
                let description = comment(&file, of.path()) + "\n" + &meanings.collect::<String>();
                let names = of.values().map(|value| value.name().to_owned()).collect();
                let described =
                    object([("type", "string".into()), ("enum", names), ("description", description.into())]);
                self.0.insert(of.name().to_owned(), described);
                reference("schemas", of.name())
            }
            Kind::Bytes => reference("schemas", "Bytes"),
            Kind::String => typed("string"),
            Kind::Bool => typed("boolean"),
            Kind::Double | Kind::Float => typed("number"),
            Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => integer("int32"),
            Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 | Kind::Uint32 | Kind::Fixed32 => integer("int64"),
            Kind::Uint64 | Kind::Fixed64 => integer("uint64"),
        }
    }
}

/// Generated clients name their types after schemas, so a route's schemas keep their released names.
fn schema_name(message: &MessageDescriptor) -> &str {
    match message.name() {
        "RedriveCall" => "RedriveRequest",
        "RedriveProgress" => "RedriveResponse",
        name => name,
    }
}

fn typed(name: &str) -> Json {
    object([("type", name.into())])
}

fn reference(section: &str, name: &str) -> Json {
    object([("$ref", format!("#/components/{section}/{name}").into())])
}

/// Returns the comment above an item of the schema, on one line.
fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    let mut locations = file.file_descriptor_proto().source_code_info.iter().flat_map(|info| &info.location);
    let text =
        locations.find(|location| location.path == path).map_or("", |location| location.leading_comments());
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}
