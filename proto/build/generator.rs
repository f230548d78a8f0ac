//! Generates the Rust code of one package.

use std::{collections::BTreeSet, io};

use prost_build::{Config, Module, Service, ServiceGenerator};
use prost_types::FileDescriptorSet;

use crate::release::{Kind, ReleasedSchema, types};

/// Messages that carry secrets. Their `Debug` prints no field.
const WITH_SECRETS: [&str; 24] = [
    ".skein.broker.v1.CreateUserRequest",
    ".skein.broker.v1.SetPasswordRequest",
    ".skein.broker.v1.RotatePasswordRequest",
    ".skein.broker.v1.ImportedHash",
    ".skein.broker.v1.CreateTokenResponse",
    ".skein.broker.v1.EnrollNodeRequest",
    ".skein.broker.v1.EnrollNodeResponse",
    ".skein.broker.v1.AddNodeResponse",
    ".skein.broker.v1.JoinNodeRequest",
    ".skein.broker.v1.ReadShardResponse",
    ".skein.broker.v1.RestorePieceRequest",
    ".skein.peer.v1.ProposeAccessRequest",
    ".skein.peer.v1.ProposeRestoreRequest",
    ".skein.storage.v1.KeyedRecord",
    ".skein.storage.v1.ScramVerifier",
    ".skein.storage.v1.SaltedHash",
    ".skein.storage.v1.DecoySecret",
    ".skein.storage.v1.FormerPassword",
    ".skein.storage.v1.ApiToken",
    ".skein.storage.v1.CatalogInviteNode",
    ".skein.storage.v1.CatalogJoinNode",
    ".skein.storage.v1.CatalogNodeRecord",
    ".skein.storage.v1.CatalogInvitation",
    ".skein.peer.v1.RecordEnrollmentRequest",
];

pub(crate) struct Generator {
    pub package: &'static str,
}

/// Generates the services that have changed, each with an adapter for implementations of its newer form.
struct ChangedServices {
    tonic: Box<dyn ServiceGenerator>,
    changed: BTreeSet<String>,
    newer: String,
}

impl Generator {
    /// Generates all types and services.
    pub(crate) fn all(&self, descriptors: &FileDescriptorSet) -> io::Result<String> {
        let mut config = Config::new();
        config.service_generator(tonic_prost_build::configure().service_generator());
        self.generate(config, descriptors, |_| true)
    }

    /// Generates the types and services that differ from those in the module `newer`, with conversions.
    pub(crate) fn changed(&self, released: &ReleasedSchema, newer: &str) -> io::Result<String> {
        let (mut config, mut conversions) = (Config::new(), String::new());
        for (kind, full_name) in types(&released.descriptors) {
            let Some(name) = self.local_name(&full_name) else { continue };
            match (kind, released.changed.contains(&full_name)) {
                (Kind::Service, _) => {}
                (_, false) => _ = config.extern_path(&full_name, format!("{newer}::{name}")),
                (Kind::Message, true) => {
                    conversions += &format!("convert!(message {name}, {newer}::{name});\n");
                }
                (Kind::Enum, true) => conversions += &format!("convert!(enum {name}, {newer}::{name});\n"),
            }
        }
        config.service_generator(Box::new(ChangedServices {
            tonic: tonic_prost_build::configure().service_generator(),
            changed: released.changed.clone(),
            newer: newer.to_owned(),
        }));
        Ok(self.generate(config, &released.descriptors, |name| released.changed.contains(name))?
            + &conversions)
    }

    fn generate(
        &self,
        mut config: Config,
        descriptors: &FileDescriptorSet,
        is_generated: impl Fn(&str) -> bool,
    ) -> io::Result<String> {
        // The ticket is boxed, so that commands outside transactions stay small.
        config
            .bytes(["."])
            .btree_map(["."])
            .skip_debug(WITH_SECRETS)
            .boxed(".skein.storage.v1.Command.ticket");
        let module = Module::from_protobuf_package_name(self.package);
        let files = descriptors.file.iter().filter(|file| file.package() == self.package);
        let mut generated = config.generate(files.map(|file| (module.clone(), file.clone())).collect())?;
        let mut code = generated.remove(&module).unwrap_or_default();
        for name in
            WITH_SECRETS.into_iter().filter(|name| is_generated(name)).filter_map(|it| self.local_name(it))
        {
            code += &format!("redact!({name});\n");
        }
        Ok(code)
    }

    fn local_name<'a>(&self, full_name: &'a str) -> Option<&'a str> {
        full_name.strip_prefix('.')?.strip_prefix(self.package)?.strip_prefix('.')
    }
}

impl ServiceGenerator for ChangedServices {
    fn generate(&mut self, service: Service, code: &mut String) {
        if !self.changed.contains(&format!(".{}.{}", service.package, service.proto_name)) {
            return;
        }
        let server = format!("{}_server::{}", snake_case(&service.name), service.name);
        *code += &format!("adapt_server!({server}, {}::{server};\n", self.newer);
        for method in &service.methods {
            let requests = if method.client_streaming { "stream" } else { "one" };
            let responses = match method.server_streaming {
                true => format!("stream {}Stream", method.proto_name),
                false => "one".to_owned(),
            };
            *code += &format!(
                "{}({requests} {}) -> [{responses}] {};\n",
                method.name, method.input_type, method.output_type
            );
        }
        *code += ");\n";
        self.tonic.generate(service, code);
    }
}

/// Spells a service's name as tonic does in the names of its modules.
fn snake_case(name: &str) -> String {
    let separated =
        name.chars().flat_map(|letter| letter.is_uppercase().then_some('_').into_iter().chain([letter]));
    separated.skip(1).collect::<String>().to_lowercase()
}
