//! Cuts the schema back to the members that were released, and finds the types that this changes.
//!
//! A release is listed with a line for each type: its full name, and then its fields or values as `name=number`, or
//! its methods. A further line of a type has members of a later release, which its released Rust type lacks.

use std::collections::{BTreeMap, BTreeSet};

use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorProto, FileDescriptorSet};

/// The field numbers of `descriptor.proto`, by which comments refer to their items.
mod path {
    pub(super) const MESSAGE: i32 = 4;
    pub(super) const ENUM: i32 = 5;
    pub(super) const SERVICE: i32 = 6;
    pub(super) const NESTED_ENUM: i32 = 4;
    pub(super) const MEMBER: i32 = 2;
}

/// The members of each released type.
#[derive(Default)]
pub(crate) struct Release {
    /// Those of its first release.
    first: Members,
    /// Those of all releases.
    all: Members,
}

type Members = BTreeMap<&'static str, BTreeSet<&'static str>>;

/// The schema without the members that were added to released types.
pub(crate) struct ReleasedSchema {
    pub descriptors: FileDescriptorSet,
    /// The top-level types and services that lack a member, or refer to one that does.
    pub changed: BTreeSet<String>,
}

#[derive(Clone, Copy)]
pub(crate) enum Kind {
    Message,
    Enum,
    Service,
}

/// Gets a type's full name and the labels of its members, and returns the places of those to remove.
type Visitor<'a> = dyn FnMut(&str, &[String]) -> Vec<usize> + 'a;

impl Release {
    pub(crate) fn parse(listing: &'static str) -> Self {
        let mut release = Self::default();
        for mut words in listing.lines().filter(|line| !line.starts_with('#')).map(str::split_whitespace) {
            let Some(name) = words.next() else { continue };
            release.first.entry(name).or_insert_with(|| words.clone().collect());
            release.all.entry(name).or_default().extend(words);
        }
        release
    }

    /// Lists the types and members that are not released yet.
    pub(crate) fn list_unreleased(&self, descriptors: &FileDescriptorSet) -> String {
        let mut listing = String::new();
        visit(&mut descriptors.clone(), &mut |name, members| {
            let released = self.all.get(name);
            let is_new = |member: &&str| released.is_none_or(|released| !released.contains(member));
            let new: Vec<_> = members.iter().map(String::as_str).filter(is_new).collect();
            if released.is_none() || !new.is_empty() {
                listing += format!("{name} {}", new.join(" ")).trim_end();
                listing.push('\n');
            }
            Vec::new()
        });
        listing
    }

    /// Fails if a released type or member is gone or has another number, which would also break clients on the wire.
    pub(crate) fn cut(&self, descriptors: &FileDescriptorSet) -> Result<ReleasedSchema, String> {
        let (mut descriptors, mut changed, mut missing) =
            (descriptors.clone(), BTreeSet::new(), self.all.clone());
        visit(&mut descriptors, &mut |name, members| {
            let Some(released) = self.first.get(name) else { return Vec::new() };
            if self.all[name].iter().all(|member| members.iter().any(|found| found == member)) {
                missing.remove(name);
            }
            let added: Vec<_> = (0..members.len()).filter(|at| !released.contains(&*members[*at])).collect();
            changed.extend((!added.is_empty()).then(|| top_level(name).to_owned()));
            added
        });
        if !missing.is_empty() {
            return Err(format!("these types have lost a member that was released: {missing:?}"));
        }
        let references = references(&descriptors);
        while let Some((user, _)) =
            references.iter().find(|(user, used)| changed.contains(used) && !changed.contains(user))
        {
            changed.insert(user.clone());
        }
        Ok(ReleasedSchema { descriptors, changed })
    }
}

/// Returns the full names of the top-level types and services.
pub(crate) fn types(descriptors: &FileDescriptorSet) -> impl Iterator<Item = (Kind, String)> {
    descriptors.file.iter().flat_map(|file| {
        let messages = file.message_type.iter().map(|message| (Kind::Message, message.name()));
        let enums = file.enum_type.iter().map(|found| (Kind::Enum, found.name()));
        let services = file.service.iter().map(|service| (Kind::Service, service.name()));
        messages.chain(enums).chain(services).map(|(kind, name)| (kind, full_name(file, name)))
    })
}

fn visit(descriptors: &mut FileDescriptorSet, visitor: &mut Visitor<'_>) {
    for file in &mut descriptors.file {
        let (package, mut removed) = (format!(".{}", file.package()), Vec::new());
        let mut editor = Editor { visitor, removed: &mut removed };
        for (place, message) in (0..).zip(&mut file.message_type) {
            editor.message(&package, message, place);
        }
        for (place, found) in (0..).zip(&mut file.enum_type) {
            editor.enumeration(&package, found, &[path::ENUM, place]);
        }
        for (place, service) in (0..).zip(&mut file.service) {
            let name = format!("{package}.{}", service.name());
            editor.members(&name, &mut service.method, &[path::SERVICE, place], |it| it.name().to_owned());
        }
        for member in removed {
            remove_comment(file, &member);
        }
    }
}

/// Removes from one file the members that a visitor chooses.
struct Editor<'a, 'v> {
    visitor: &'a mut Visitor<'v>,
    /// Their paths, in the order of their removal.
    removed: &'a mut Vec<Vec<i32>>,
}

impl Editor<'_, '_> {
    fn message(&mut self, package: &str, message: &mut DescriptorProto, place: i32) {
        let name = format!("{package}.{}", message.name());
        let is_map = |nested: &DescriptorProto| nested.options.as_ref().is_some_and(|it| it.map_entry());
        assert!(
            message.nested_type.iter().all(is_map),
            "{name} has a nested message; put it at the top level"
        );
        self.members(&name, &mut message.field, &[path::MESSAGE, place], |it| label(it.name(), it.number()));
        for (nested, found) in (0..).zip(&mut message.enum_type) {
            self.enumeration(&name, found, &[path::MESSAGE, place, path::NESTED_ENUM, nested]);
        }
    }

    fn enumeration(&mut self, scope: &str, found: &mut EnumDescriptorProto, path: &[i32]) {
        let name = format!("{scope}.{}", found.name());
        self.members(&name, &mut found.value, path, |it| label(it.name(), it.number()));
    }

    fn members<T>(&mut self, name: &str, members: &mut Vec<T>, path: &[i32], label: impl Fn(&T) -> String) {
        let labels: Vec<_> = members.iter().map(label).collect();
        for place in (self.visitor)(name, &labels).into_iter().rev() {
            members.remove(place);
            self.removed.push(
                [path, &[path::MEMBER, i32::try_from(place).expect("a type has few members")]].concat(),
            );
        }
    }
}

/// Comments refer to members by their places, so those of the later members move up.
fn remove_comment(file: &mut FileDescriptorProto, member: &[i32]) {
    let (Some(info), Some((&removed, list))) = (&mut file.source_code_info, member.split_last()) else {
        return;
    };
    info.location.retain(|location| !location.path.starts_with(member));
    for location in info.location.iter_mut().filter(|location| location.path.starts_with(list)) {
        if let Some(place) = location.path.get_mut(list.len()).filter(|place| **place > removed) {
            *place -= 1;
        }
    }
}

/// Returns each top-level type or service with each top-level type that it names.
fn references(descriptors: &FileDescriptorSet) -> Vec<(String, String)> {
    let mut references = Vec::new();
    for file in &descriptors.file {
        let mut note =
            |user: &str, used: &str| references.push((full_name(file, user), top_level(used).to_owned()));
        for message in &file.message_type {
            let fields = message.nested_type.iter().chain([message]).flat_map(|part| &part.field);
            fields.filter_map(|field| field.type_name.as_deref()).for_each(|used| note(message.name(), used));
        }
        for service in &file.service {
            let used = service.method.iter().flat_map(|method| [method.input_type(), method.output_type()]);
            used.for_each(|used| note(service.name(), used));
        }
    }
    references
}

fn full_name(file: &FileDescriptorProto, name: &str) -> String {
    format!(".{}.{name}", file.package())
}

/// Every package has three parts, as `skein.broker.v1`.
fn top_level(full_name: &str) -> &str {
    full_name.match_indices('.').nth(4).map_or(full_name, |(end, _)| &full_name[..end])
}

fn label(name: &str, number: i32) -> String {
    format!("{name}={number}")
}
