//! The channel and connection context shared by the parts of a channel.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use skein_node_env::{Env, lock::Mutex};
use skein_node_service::{ListedConnection, RequestContext, Service, channel_stats::ChannelStats};
use skein_proto::{names, schema::node::ClientProtocol};

use super::{counters::Stripe, output::Output};

/// One channel, or one session of AMQP 1.0. Clones share everything.
#[derive(Clone)]
pub(super) struct ChannelContext {
    pub(super) number: u16,
    pub(super) service: Arc<Service>,
    /// The same for all calls of the connection. It has no deadline.
    pub(super) request: Arc<RequestContext>,
    pub(super) client: Arc<Client>,
    pub(super) output: Output,
    pub(super) env: Env,
    pub(super) stats: Arc<ChannelStats>,
    pub(super) counters: Arc<Stripe>,
    reply_address: Arc<Mutex<Option<Bytes>>>,
}

/// A client's properties and negotiated parameters from the handshake, and the node's limits for it.
#[derive(Debug, Clone, Default)]
pub(super) struct Client {
    /// The name under which it has logged in, also if that is `guest`.
    pub(super) user: String,
    /// The name of its library, such as `py-amqp`.
    pub(super) product: String,
    /// The `connection_name` that the application has chosen, or nothing.
    pub(super) name: String,
    pub(super) capabilities: Capabilities,
    /// The most bytes of a frame, with its header and its end. Never 0.
    pub(super) frame_max: u32,
    /// The most bytes of a message's body.
    pub(super) message_bytes_max: usize,
    /// How long a delivery may stay unacked. `None`: for ever.
    pub(super) consumer_timeout: Option<Duration>,
}

/// The notices that a client understands.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Capabilities {
    pub(super) consumer_cancel_notify: bool,
    pub(super) connection_blocked: bool,
    pub(super) authentication_failure_close: bool,
}

impl ChannelContext {
    /// Shows its connection in the list of connections, until the result is dropped.
    pub(super) fn add_to_list(&self, protocol: ClientProtocol, is_tls: bool) -> ListedConnection {
        let listed = self.service.list_connection(&self.request, protocol, is_tls);
        let Client { name, product, .. } = &*self.client;
        listed.set_client_name(if name.is_empty() { product } else { name });
        listed
    }

    /// Returns the context of channel 0, which stands for the connection.
    pub(super) fn new(
        service: Arc<Service>,
        request: RequestContext,
        client: Client,
        output: Output,
        env: Env,
        counters: Arc<Stripe>,
    ) -> Self {
        let (request, client) = (Arc::new(request), Arc::new(client));
        Self {
            number: 0,
            service,
            request,
            client,
            output,
            env,
            stats: Arc::default(),
            counters,
            reply_address: Arc::default(),
        }
    }

    /// Returns the context of another channel of the same connection.
    pub(super) fn for_channel(&self, number: u16) -> Self {
        let stats = self.request.stats.as_ref().map(|all| all.open_channel(number)).unwrap_or_default();
        Self { number, stats, reply_address: Arc::default(), ..self.clone() }
    }

    /// Returns the namespace as AMQP's texts name it.
    pub(super) fn vhost(&self) -> &str {
        names::vhost(&self.request.namespace)
    }

    /// Returns where direct replies reach this channel, while it consumes them.
    pub(super) fn reply_address(&self) -> Option<Bytes> {
        self.reply_address.lock().clone()
    }

    pub(super) fn set_reply_address(&self, address: Option<Bytes>) {
        *self.reply_address.lock() = address;
    }
}
