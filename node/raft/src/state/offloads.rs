//! Keeps a snapshot from lacking blocks that went cold after its checkpoint.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use skein_node_core::broker::Command;
use tokio::sync::RwLock;

/// Orders one replica's offloads and snapshots.
#[derive(Debug, Default)]
pub(crate) struct OffloadGate {
    /// Snapshots share it, and a registration takes it alone. It is fair, so neither starves.
    pub turn: RwLock<()>,
    last_index: AtomicU64,
    wants_checkpoint: AtomicBool,
}

impl OffloadGate {
    /// Called under the state's lock, so that a snapshot sender that misses a block also sees the index.
    pub(super) fn note_commands(&self, index: u64, commands: &[Command]) {
        if commands.iter().any(|command| matches!(command, Command::Offload(_))) {
            self.last_index.store(index, Ordering::Release);
        }
    }

    pub(super) fn reset(&self) {
        self.last_index.store(0, Ordering::Release);
    }

    /// Returns the index of the newest offload; 0 if there was none since the state was loaded.
    pub(crate) fn last_index(&self) -> u64 {
        self.last_index.load(Ordering::Acquire)
    }

    pub(crate) fn request_checkpoint(&self) {
        self.wants_checkpoint.store(true, Ordering::Release);
    }

    pub(crate) fn take_checkpoint_request(&self) -> bool {
        self.wants_checkpoint.swap(false, Ordering::AcqRel)
    }
}
