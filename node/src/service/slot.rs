//! Lets listeners start before the node can serve.

use std::sync::{Arc, OnceLock};

use super::{Error, NodeHandles, Service, ServiceLimits, errors};

/// The service, once the node has started. Until then, calls are told to retry.
#[derive(Clone, Default)]
pub struct ServiceSlot(Arc<OnceLock<Arc<Service>>>);

impl ServiceSlot {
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
        assert!(self.0.set(service).is_ok(), "a node opens to clients once");
    }

    /// Whether the node answers clients.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.0.get().is_some()
    }

    /// Returns the service.
    ///
    /// # Errors
    /// While the node is starting.
    pub fn service(&self) -> Result<&Service, Error> {
        self.0.get().map(Arc::as_ref).ok_or_else(errors::starting)
    }
}
