//! Lets listeners start before the node can serve.

use std::sync::{Arc, OnceLock};

use skein_node_config::AuthConfig;
use skein_node_env::tasks;
use skein_node_peer::forward::{ForwardHandler, IncomingCall};
use skein_node_service_base::{Error, NodeHandles, errors};
use skein_node_service_native::serve_forwarded;

use super::{Service, ServiceLimits};

/// The service, once the node has started. Until then, calls are told to retry.
#[derive(Clone, Default)]
pub struct ServiceSlot {
    service: Arc<OnceLock<Arc<Service>>>,
    is_authentication_required: bool,
}

impl ServiceSlot {
    /// Returns an empty slot for a node with these settings.
    pub fn new(auth: &AuthConfig) -> Self {
        Self { service: Arc::default(), is_authentication_required: auth.required }
    }

    /// Whether anonymous clients are refused. Until the slot is open, only the node's settings can tell.
    pub fn requires_authentication(&self) -> bool {
        self.is_authentication_required
            || self.service.get().is_some_and(|service| service.parts.guard.requires_authentication())
    }

    /// Opens the node to clients, with the default limits.
    ///
    /// # Panics
    /// When the slot is open already.
    pub fn open(&self, handles: Arc<NodeHandles>) {
        self.open_with(Arc::new(Service::new(handles, ServiceLimits::default())));
    }

    /// Opens the node to clients.
    ///
    /// # Panics
    /// When the slot is open already.
    pub fn open_with(&self, service: Arc<Service>) {
        assert!(self.service.set(service).is_ok(), "a node opens to clients once");
    }

    /// Whether the node answers clients.
    pub fn is_open(&self) -> bool {
        self.service.get().is_some()
    }

    /// Returns the service.
    ///
    /// # Errors
    /// While the node is starting.
    pub fn service(&self) -> Result<&Service, Error> {
        self.service.get().map(Arc::as_ref).ok_or_else(errors::starting)
    }

    /// Returns the service, for a listener whose connections keep it.
    ///
    /// # Errors
    /// While the node is starting.
    pub fn shared(&self) -> Result<Arc<Service>, Error> {
        self.service.get().cloned().ok_or_else(errors::starting)
    }
}

impl ForwardHandler for ServiceSlot {
    fn serve(&self, call: IncomingCall) {
        let slot = self.clone();
        tasks::spawn(
            async move { serve_forwarded(slot.service().map(|service| &*service.parts), call).await },
        );
    }
}
