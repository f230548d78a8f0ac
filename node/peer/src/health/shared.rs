//! The model as the tasks of a node share it.

use std::sync::{Mutex, PoisonError};

use tokio::sync::watch;

use super::{model::Model, view::ClusterHealth};

/// A node's model of health, and its published results.
#[derive(Default)]
pub(crate) struct SharedHealth {
    model: Mutex<Option<Model>>,
    pub view: watch::Sender<ClusterHealth>,
    /// Changes at each tick, when heartbeats are due.
    pub ticks: watch::Sender<()>,
}

impl SharedHealth {
    pub(crate) fn start(&self, model: Model) {
        *self.model.lock().unwrap_or_else(PoisonError::into_inner) = Some(model);
    }

    /// Calls `use_model`, unless the node is still starting.
    pub(crate) fn with<T>(&self, use_model: impl FnOnce(&mut Model) -> T) -> Option<T> {
        self.model.lock().unwrap_or_else(PoisonError::into_inner).as_mut().map(use_model)
    }
}
