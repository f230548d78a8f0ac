//! Reads a file of definitions.

use std::collections::BTreeSet;

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::{Args as _, Command};
use serde_json::{Map, Value};
use skein_client::{
    Argument, Arguments, Bytes, DeclaredBinding, Filter, Permission, Policy, QueueDeclaration, Quota, Role,
    TopicDeclaration, limits,
};
use skein_proto::names::DEFAULT_GROUP;

use super::{
    json::{self, Fields, short},
    model::{Definition, Definitions, Key, Kind, QUEUE_TYPE, Scope},
    write::VERSION,
};
use crate::{arguments, import, namespace::NamespaceArgs, queue::CreateArgs, quota::QuotaArgs, topic};

#[derive(Debug, Default)]
pub(super) struct File {
    pub(super) definitions: Definitions,
    /// The scopes that the file covers. The rest of a cluster is left alone.
    pub(super) scopes: BTreeSet<Scope>,
}

pub(super) fn file(bytes: Vec<u8>) -> anyhow::Result<File> {
    let text = import::decode(bytes)?;
    let text = text.trim_start_matches('\u{feff}');
    ensure!(!text.trim().is_empty(), "it is empty");
    let value = json::parse(text)
        .map_err(|error| if error.is_data() { anyhow!(error) } else { anyhow!("it is not JSON: {error}") })?;
    let is_of_rabbitmq = ["vhosts", "exchanges", "rabbit_version"].iter().any(|key| value.get(key).is_some());
    ensure!(!is_of_rabbitmq, "it has the definitions of RabbitMQ; use skein import rabbitmq");
    let mut fields = Fields::new(value)?;
    ensure!(
        fields.take("version").is_none_or(|version| version == VERSION),
        "its \"version\" is not {VERSION}"
    );
    let (namespaces, users) = (fields.object("namespaces")?, fields.object("users")?);
    fields.finish()?;
    let command = || Command::new("skein").no_binary_name(true).disable_help_flag(true);
    let (queue, quota) = (CreateArgs::augment_args(command()), QuotaArgs::augment_args(command()));
    let namespace = NamespaceArgs::augment_args(command());
    let mut reader = Reader { file: File::default(), namespace, queue, quota };
    for (name, value) in namespaces.unwrap_or_default() {
        let scope = Scope::Namespace(name.clone());
        reader.file.scopes.insert(scope.clone());
        reader.namespace(&scope, &name, value)?;
    }
    if let Some(users) = users {
        reader.file.scopes.insert(Scope::Users);
        for (name, value) in users {
            reader.user(&name, value)?;
        }
    }
    Ok(reader.file)
}

/// The children of a definition, by name.
type Children = Map<String, Value>;

struct Reader {
    file: File,
    /// Parsers of options, which are slow to build.
    namespace: Command,
    queue: Command,
    quota: Command,
}

impl Reader {
    fn namespace(&mut self, scope: &Scope, name: &str, value: Value) -> anyhow::Result<()> {
        let key = scope.key(Kind::Namespace, name);
        let (args, [policies, queues, topics], bindings) = within(&key, value, |mut fields| {
            let named = [fields.object("policies")?, fields.object("queues")?, fields.object("topics")?];
            let bindings = fields.list("bindings")?;
            let args: NamespaceArgs = fields.options(&mut self.namespace)?;
            Ok((args, named.map(Option::unwrap_or_default), bindings))
        })?;
        let (quota, queue_type) =
            (args.quota.apply_to(Quota::default()), args.default_queue_type.unwrap_or_default());
        self.file.definitions.insert(key, Definition::Namespace(quota, queue_type));
        for (name, value) in policies {
            self.add(scope.key(Kind::Policy, &name), value, |fields| policy(&name, fields))?;
        }
        for (name, value) in queues {
            self.queue(scope, &name, value)?;
        }
        for (name, value) in topics {
            self.add(scope.key(Kind::Topic, &name), value, topic)?;
        }
        for (number, value) in (1_u64..).zip(bindings) {
            let read = Fields::new(value).and_then(binding);
            let (topic, binding) = read.with_context(|| format!("binding {number} of namespace {name:?}"))?;
            self.file.definitions.insert(scope.binding_key(&topic, &binding), binding);
        }
        Ok(())
    }

    fn queue(&mut self, scope: &Scope, name: &str, value: Value) -> anyhow::Result<()> {
        let key = scope.key(Kind::Queue, name);
        let (queue, mut groups) = within(&key, value, |mut fields| {
            let groups: Children = fields.object("groups")?.unwrap_or_default();
            let Some(declared) = fields.take("declared") else {
                return Ok((Definition::Queue(Box::new(fields.options(&mut self.queue)?)), groups));
            };
            fields.finish().context("the settings of a declared queue follow from its arguments")?;
            Ok((Definition::DeclaredQueue(queue_declaration(declared).context("declared")?), groups))
        })?;
        if let Definition::DeclaredQueue(declared) = &queue
            && declared.arguments.get(QUEUE_TYPE) != Some(&Argument::from("stream"))
        {
            // A declaration creates the default group.
            groups.entry(DEFAULT_GROUP).or_insert_with(|| Map::new().into());
        }
        self.file.definitions.insert(key, queue);
        groups.into_iter().try_for_each(|(group, value)| {
            self.add(scope.key_in(Kind::Group, name, &group), value, |fields| {
                Ok(Definition::Group(filter(fields)?))
            })
        })
    }

    fn user(&mut self, name: &str, value: Value) -> anyhow::Result<()> {
        let key = Scope::Users.key(Kind::User, name);
        let (user, subjects, permissions) = within(&key, value, |mut fields| {
            ensure!(limits::is_valid_user_name(name), "the name of a user has no colon");
            let (role, permissions) = (fields.text("role")?, fields.object("permissions")?);
            let role = role.as_deref().unwrap_or(Role::None.name());
            let role =
                [Role::None, Role::Monitor, Role::Admin].into_iter().find(|known| known.name() == role);
            let role = role.context("\"role\" must be none, monitor or admin")?;
            let subjects = fields.take("jwt-subjects").map(serde_json::from_value).transpose();
            let subjects = subjects.ok().context("\"jwt-subjects\" must be a list of strings")?;
            let user = Definition::User(role, quota(fields, &mut self.quota)?);
            Ok((user, subjects.map(Definition::JwtSubjects), permissions.unwrap_or_default()))
        })?;
        self.file.definitions.insert(key, user);
        self.file
            .definitions
            .extend(subjects.map(|subjects| (Scope::Users.key(Kind::JwtSubjects, name), subjects)));
        permissions.into_iter().try_for_each(|(namespace, value)| {
            self.add(Scope::Users.key_in(Kind::Permission, name, &namespace), value, |fields| {
                let permission = Permission::new(&namespace).regex(fields.flag("regex")?);
                let permission =
                    permission.configure(fields.texts("configure")?).publish(fields.texts("publish")?);
                Ok(Definition::Permission(permission.consume(fields.texts("consume")?)))
            })
        })
    }

    fn add(
        &mut self,
        key: Key,
        value: Value,
        read: impl FnOnce(&mut Fields) -> anyhow::Result<Definition>,
    ) -> anyhow::Result<()> {
        let definition = within(&key, value, |mut fields| {
            let definition = read(&mut fields)?;
            fields.finish().map(|()| definition)
        })?;
        self.file.definitions.insert(key, definition);
        Ok(())
    }
}

/// Reads the object of a definition, and adds the definition's name to any error.
fn within<T>(key: &Key, value: Value, read: impl FnOnce(Fields) -> anyhow::Result<T>) -> anyhow::Result<T> {
    let fields = match limits::is_valid_name(&key.name) {
        true => Fields::new(value),
        false => Err(anyhow!("a name has 1 to {} bytes, and no control characters", limits::NAME_BYTES_MAX)),
    };
    fields.and_then(read).with_context(|| short(&key.to_string()))
}

fn quota(fields: Fields, options: &mut Command) -> anyhow::Result<Quota> {
    Ok(fields.options::<QuotaArgs>(options)?.apply_to(Quota::default()))
}

fn policy(name: &str, fields: &mut Fields) -> anyhow::Result<Definition> {
    let mut policy = Policy::new(name, fields.required_text("pattern")?);
    policy.apply_to = fields.text("apply-to")?.unwrap_or(policy.apply_to);
    let priority = fields.take("priority").map_or(Some(0), |value| i32::try_from(value.as_i64()?).ok());
    policy.priority = priority.context("\"priority\" must be a whole number of 32 bits")?;
    policy.definition = table(fields, "definition")?;
    Ok(Definition::Policy(policy))
}

fn queue_declaration(value: Value) -> anyhow::Result<QueueDeclaration> {
    let (mut fields, mut declaration) = (Fields::new(value)?, QueueDeclaration::new());
    (declaration.durable, declaration.auto_delete) =
        (!fields.flag("transient")?, fields.flag("auto-delete")?);
    declaration.arguments = table(&mut fields, "arguments")?;
    fields.finish().map(|()| declaration)
}

fn topic(fields: &mut Fields) -> anyhow::Result<Definition> {
    let declaration = fields.take("declared").map(topic_declaration).transpose().context("declared")?;
    Ok(Definition::Topic { alternate: fields.text("alternate")?, declaration })
}

fn topic_declaration(value: Value) -> anyhow::Result<TopicDeclaration> {
    let mut fields = Fields::new(value)?;
    let routing = topic::routing(fields.text("type")?.as_deref().unwrap_or("topic"));
    let mut declaration =
        TopicDeclaration::new(routing.context("\"type\" must be direct, fanout, topic or headers")?);
    (declaration.durable, declaration.auto_delete) =
        (!fields.flag("transient")?, fields.flag("auto-delete")?);
    (declaration.internal, declaration.delayed) = (fields.flag("internal")?, fields.flag("delayed")?);
    declaration.arguments = table(&mut fields, "arguments")?;
    fields.finish().map(|()| declaration)
}

/// Returns a binding and its topic. As with `skein topic bind`, a key, arguments or a topic make it a declared one.
fn binding(mut fields: Fields) -> anyhow::Result<(String, Definition)> {
    let topic = fields.required_text("topic")?;
    let (destination, to_topic) = match (fields.text("queue")?, fields.text("to-topic")?) {
        (Some(queue), None) => (queue, false),
        (None, Some(topic)) => (topic, true),
        _ => bail!("it must have either \"queue\" or \"to-topic\""),
    };
    let (filter, key, arguments) =
        (filter(&mut fields)?, fields.take("key"), table(&mut fields, "arguments")?);
    fields.finish()?;
    if key.is_none() && arguments.is_empty() && !to_topic {
        return Ok((topic, Definition::Binding { queue: destination, filter }));
    }
    ensure!(filter.is_none(), "\"filter\" does not go with \"key\", \"arguments\" or \"to-topic\"");
    let key = match key {
        None => Bytes::new(),
        Some(Value::String(text)) => text.into(),
        Some(other) => {
            let bytes = other.as_object().and_then(|object| from_hex(&arguments::from_json(object)));
            bytes.context("\"key\" must be a string")?
        }
    };
    let mut binding = DeclaredBinding::to_queue(&topic, destination).key(key);
    (binding.to_topic, binding.arguments) = (to_topic, arguments);
    Ok((topic, Definition::DeclaredBinding(binding)))
}

fn filter(fields: &mut Fields) -> anyhow::Result<Option<Filter>> {
    let filter = fields.text("filter")?.map(|text| text.parse::<Filter>());
    filter.transpose().map_err(|error| anyhow!("filter: {}", short(&error.to_string())))
}

fn table(fields: &mut Fields, key: &'static str) -> anyhow::Result<Arguments> {
    let mut table = arguments::from_json(&fields.object(key)?.unwrap_or_default());
    table.values_mut().for_each(restore_bytes);
    Ok(table)
}

fn restore_bytes(argument: &mut Argument) {
    match argument {
        Argument::List(list) => list.iter_mut().for_each(restore_bytes),
        Argument::Table(table) => match from_hex(table) {
            Some(bytes) => *argument = Argument::Text(bytes),
            None => table.values_mut().for_each(restore_bytes),
        },
        _ => {}
    }
}

/// Reads `{"hex": "..."}`, which is how bytes are written if they are not text.
fn from_hex(table: &Arguments) -> Option<Bytes> {
    let Some(Argument::Text(hex)) = table.get("hex").filter(|_| table.len() == 1) else { return None };
    let digit = |digit: &u8| u8::try_from(char::from(*digit).to_digit(16)?).ok();
    let byte = |pair: &[u8]| Some((digit(pair.first()?)? << 4) | digit(pair.get(1)?)?);
    let bytes: Vec<u8> = hex.chunks(2).map(byte).collect::<Option<_>>()?;
    str::from_utf8(&bytes).is_err().then(|| bytes.into())
}
