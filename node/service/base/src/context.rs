//! The principal, origin and deadline of a call. Listeners fill this in; nothing in a request can change it.

use std::{borrow::Cow, net::SocketAddr, sync::Arc, time::Duration};

use skein_node_auth::{Credentials, Login};
use skein_node_config::{ListenerPolicy, ListenerProtocol, Logins};
use skein_proto::{names::DEFAULT_NAMESPACE, schema::node::UseKind};
use tokio::time::{self, Instant};
use tokio_util::sync::CancellationToken;

use super::{
    Error,
    connection_stats::{ConnectionStats, Use},
    errors,
};

/// The circumstances of one call. They follow it to partitions, to the queues of a topic, and to other nodes.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct RequestContext {
    /// On whose behalf the call is made.
    pub principal: Principal,
    /// How the principal authenticated. Only the node that the client is connected to knows.
    pub login: Option<Login>,
    /// The certificate that the client has logged in with. Other nodes learn of it only if an ACL denies it something.
    pub(crate) certificate: Option<Arc<Certificate>>,
    /// Whether the client has presented credentials, even if they were not looked at.
    pub(crate) has_credentials: bool,
    /// The namespace of the names in a client's request. Behind the guard, names are qualified.
    pub namespace: Cow<'static, str>,
    /// Whether the client speaks Kafka's protocol, in which ACLs can grant rights. Only its own node knows.
    #[doc(hidden)]
    pub is_kafka: bool,
    /// Whether this node repeats a `Send`, `Receive` or `Settle` that a change of leader interrupts.
    #[doc(hidden)]
    pub fails_over: bool,
    /// The listener that the client has connected to. Only its own node knows.
    #[doc(hidden)]
    pub listener: Option<Arc<ListenerPolicy>>,
    /// How it reached this node.
    pub origin: Origin,
    /// Where the client connects from. Identifies its connection for limits.
    pub remote_addr: Option<SocketAddr>,
    /// When a unary call is abandoned. Streams have no deadline.
    pub deadline: Option<Instant>,
    /// When a request arrived that may be refused for each of many names.
    pub(crate) received_at: Option<Instant>,
    /// Cancelled to evict the client. The listener must then drop all that it holds for the client.
    pub evict: Option<CancellationToken>,
    /// The counters of the client's connection. Only the node that the client is connected to has them.
    #[doc(hidden)]
    pub stats: Option<Arc<ConnectionStats>>,
}

/// A client's identity.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Principal {
    /// It has not authenticated.
    Anonymous,
    /// It has authenticated under this name.
    User(Arc<str>),
}

/// The names in a verified client certificate.
#[derive(Debug)]
pub(crate) struct Certificate {
    pub(crate) common_name: String,
    /// Its distinguished name, in the canonical form.
    pub(crate) subject: String,
    /// Whether an ACL denied that subject anything when the caller authenticated.
    has_denials: bool,
}

/// How a call reached this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Origin {
    /// Through a listener.
    Client,
    /// Another node forwarded it. It is not forwarded again, so two nodes cannot pass it back and forth.
    Peer,
    /// This node makes it: for a topic, or to move dead letters.
    Internal,
}

impl Principal {
    #[doc(hidden)]
    pub const fn user(&self) -> Option<&Arc<str>> {
        match self {
            Self::Anonymous => None,
            Self::User(name) => Some(name),
        }
    }
}

impl Certificate {
    pub(crate) fn of(credentials: &Credentials, has_denials: impl FnOnce(&str) -> bool) -> Option<Arc<Self>> {
        let (subject, common_name) = (credentials.subject()?, credentials.claimed_user()?.to_owned());
        Some(Arc::new(Self { common_name, subject: subject.to_owned(), has_denials: has_denials(subject) }))
    }
}

impl RequestContext {
    /// Returns the context of a client's call, without a deadline.
    pub const fn client(principal: Principal, remote_addr: Option<SocketAddr>) -> Self {
        let (origin, namespace) = (Origin::Client, Cow::Borrowed(DEFAULT_NAMESPACE));
        Self {
            principal,
            login: None,
            certificate: None,
            has_credentials: false,
            namespace,
            is_kafka: false,
            fails_over: false,
            listener: None,
            origin,
            remote_addr,
            deadline: None,
            received_at: None,
            evict: None,
            stats: None,
        }
    }

    /// Returns the context of a client of a listener, before its login.
    #[doc(hidden)]
    pub fn anonymous(listener: Option<&Arc<ListenerPolicy>>, remote_addr: Option<SocketAddr>) -> Self {
        Self { listener: listener.cloned(), ..Self::client(Principal::Anonymous, remote_addr) }
    }

    /// Returns the ways to log in that the client's listener accepts.
    #[doc(hidden)]
    pub fn logins(&self) -> Logins {
        self.listener.as_ref().map(|listener| listener.logins).unwrap_or_default()
    }

    /// Returns the id of the listener of a protocol that has the name of the client's, if that has one.
    #[doc(hidden)]
    pub fn listener_id(&self, protocol: ListenerProtocol) -> Option<String> {
        Some(protocol.listener_id(self.listener.as_ref()?.name.as_ref()?))
    }

    /// Returns the context of a call that another node has forwarded under [`Self::forwarded_principal`].
    #[doc(hidden)]
    pub fn forwarded(principal: Option<&str>, remote_addr: Option<SocketAddr>) -> Self {
        let names = principal.map(|names| Credentials::Certificate(names.into()));
        let user = names.as_ref().and_then(Credentials::claimed_user);
        let certificate = names.as_ref().and_then(|names| Certificate::of(names, |_| true));
        let principal = user.map_or(Principal::Anonymous, |name| Principal::User(name.into()));
        Self { origin: Origin::Peer, certificate, ..Self::client(principal, remote_addr) }
    }

    /// Returns the user's name, and its subject where denials need it. An older node gives such a caller no rights.
    pub(crate) fn forwarded_principal(&self) -> Option<String> {
        let user = self.principal.user()?;
        Some(match self.certificate.as_ref().filter(|certificate| certificate.has_denials) {
            Some(certificate) => Credentials::certificate_names(user, &certificate.subject).to_string(),
            None => user.to_string(),
        })
    }

    /// Returns the canonical distinguished name of the certificate that the client has logged in with.
    #[doc(hidden)]
    pub fn subject(&self) -> Option<&str> {
        self.certificate.as_ref().map(|certificate| certificate.subject.as_str())
    }

    #[doc(hidden)]
    pub fn internal() -> Self {
        Self { origin: Origin::Internal, ..Self::client(Principal::Anonymous, None) }
    }

    /// Returns the context of a request that has just arrived on this connection.
    #[doc(hidden)]
    pub fn for_request(&self) -> Self {
        Self { received_at: Some(Instant::now()), ..self.clone() }
    }

    /// Returns the context of the calls that this node makes in order to serve this one.
    #[doc(hidden)]
    pub fn delegated(&self) -> Self {
        Self { origin: Origin::Internal, stats: None, fails_over: false, ..self.clone() }
    }

    /// Adds where a consumer connects from to its name, which people see in their terminals.
    #[doc(hidden)]
    pub fn consumer_name(&self, given: &str) -> String {
        let mut name = given.replace(char::is_control, "");
        name.truncate(name.floor_char_boundary(skein_proto::limits::NAME_BYTES_MAX));
        match self.remote_addr {
            Some(from) if name.is_empty() => from.to_string(),
            Some(from) => format!("{name}@{}", from.ip()),
            None => name,
        }
    }

    /// Notes that the client's connection uses a queue or topic of its namespace.
    #[doc(hidden)]
    pub fn note_use(&self, kind: UseKind, name: &str) {
        if let Some(stats) = &self.stats {
            stats.note(Use { kind, namespace: &self.namespace, name, ..Use::default() });
        }
    }

    /// Counts messages that the client has published.
    #[doc(hidden)]
    pub fn count_inbound(&self, messages: u64) {
        if let Some(stats) = &self.stats {
            stats.inbound.add_messages(messages);
        }
    }

    /// Counts messages that go to the client.
    #[doc(hidden)]
    pub fn count_outbound(&self, messages: u64) {
        if let Some(stats) = &self.stats {
            stats.outbound.add_messages(messages);
        }
    }

    /// Sets the deadline to `timeout` from now.
    #[must_use]
    pub fn with_timeout(self, timeout: Option<Duration>) -> Self {
        Self { deadline: timeout.and_then(|timeout| Instant::now().checked_add(timeout)), ..self }
    }

    /// Runs a unary call until its deadline.
    #[doc(hidden)]
    pub async fn until_deadline<T>(&self, call: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        let Some(deadline) = self.deadline else { return call.await };
        time::timeout_at(deadline, call).await.unwrap_or_else(|_| Err(errors::deadline_passed()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Effect, ErrorKind};

    #[tokio::test(start_paused = true)]
    async fn a_call_that_passes_its_deadline_has_an_unknown_outcome() {
        let context = RequestContext::internal().with_timeout(Some(Duration::from_secs(3)));
        let taking = async |seconds| {
            time::sleep(Duration::from_secs(seconds)).await;
            Ok(())
        };
        assert_eq!(context.until_deadline(taking(2)).await, Ok(()));
        let error = context.until_deadline(taking(2)).await.unwrap_err();
        assert_eq!((error.kind(), error.effect()), (ErrorKind::DeadlineExceeded, Effect::Unknown));
    }
}
