//! How a client reaches its cluster: addresses, timeouts, TLS and credentials.

use std::{sync::Arc, time::Duration};

use skein_proto::{broker::Reason, features::FeatureLevel};
use tonic::{Code, metadata::AsciiMetadataValue};

use crate::{cause::Cause, connector::Connector, credentials::Credentials, tls::Tls};

/// The request timeout is divided by this: a node has that long to answer a call before another one is tried.
const ATTEMPTS_PER_REQUEST_TIMEOUT: u32 = 3;

#[derive(Debug, Clone, Default)]
pub(crate) struct Servers {
    pub(crate) given: Vec<String>,
    /// Whether the addresses that nodes advertise are ignored.
    pub(crate) only_given: bool,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Timeouts {
    pub(crate) connect: Duration,
    pub(crate) request: Duration,
}

/// A client's TLS settings, credentials, namespace and transport.
#[derive(Debug, Default)]
pub(crate) struct Security {
    pub(crate) tls: Option<Tls>,
    pub(crate) credentials: Option<Credentials>,
    /// The name, and its percent-encoded form; `None` for the default namespace.
    pub(crate) namespace: Option<(String, AsciiMetadataValue)>,
    /// `None` for TCP.
    pub(crate) connector: Option<Arc<dyn Connector>>,
}

impl Security {
    /// How often the token was replaced.
    pub(crate) fn renewals(&self) -> u64 {
        self.credentials.as_ref().map_or(0, Credentials::renewals)
    }

    /// Whether a call was refused for invalid credentials, and the token was replaced after the count was `renewals`.
    pub(crate) fn is_renewed_since(&self, renewals: u64, cause: &Cause) -> bool {
        cause.reason == Reason::CredentialsInvalid && self.renewals() > renewals
    }

    /// Refuses a node that may ignore the namespace, and would then use the default one.
    pub(crate) fn check_level(&self, address: &str, feature_level: u32) -> Result<(), Cause> {
        if self.namespace.is_none() || feature_level >= FeatureLevel::USERS.get() {
            return Ok(());
        }
        let sentence = format!(
            "the cluster at {address} has feature level {feature_level}, and namespaces need level {}; upgrade it, \
             or use the default namespace",
            FeatureLevel::USERS
        );
        Err(Cause::new(Code::FailedPrecondition, Reason::NamespaceNotFound, sentence))
    }
}

impl Timeouts {
    /// How long one node has to answer one call.
    pub(crate) fn attempt(&self) -> Duration {
        self.request / ATTEMPTS_PER_REQUEST_TIMEOUT
    }
}
