//! Pages of blocks that memory has no room for. The newest checkpoint has them, and they are read again when needed.
//!
//! Where a page is never changes a decision, only how long it takes.

use std::{cell::OnceCell, fmt, sync::Arc};

use skein_proto::ids::{Offset, QueueId};

use super::{Block, PageRecord, packed::Packed};

/// The source from which saved pages are read again.
pub trait SavedPages: fmt::Debug + Send + Sync {
    /// Returns the page as it was last saved.
    ///
    /// # Panics
    /// When it cannot be read. It is then unknown what the queue keeps, and the node must not go on.
    fn read(&self, queue: QueueId, page: u64) -> PageRecord;

    /// Brings a page, if it still exists, into the caches from which [`read`](Self::read) takes it. Blocks.
    fn prefetch(&self, _queue: QueueId, _page: u64) {}
}

/// A page that is not in memory.
#[derive(Debug)]
pub struct SpilledPage {
    pages: Arc<dyn SavedPages>,
    queue: QueueId,
    page: u64,
}

impl SpilledPage {
    /// Waits for the disk now, without the state, so that the next look at the page does not have to.
    pub fn prefetch(&self) {
        self.pages.prefetch(self.queue, self.page);
    }
}

/// How much memory a shard's pages may take, and from where the others are read again.
#[derive(Debug, Clone)]
pub struct Spill {
    /// Reads the pages that are not in memory.
    pub pages: Arc<dyn SavedPages>,
    /// The most bytes that the pages in memory may take.
    pub keep_bytes: u64,
}

/// The rows of a page, which are not in memory unless they have been needed since.
#[derive(Debug)]
pub(super) struct Spilled {
    pages: Arc<dyn SavedPages>,
    queue: QueueId,
    page: u64,
    /// The first offset to keep: the page may have been saved with blocks before it.
    first: Offset,
    row_count: u16,
    rows: OnceCell<Packed>,
}

impl Spilled {
    pub(super) fn new(
        pages: Arc<dyn SavedPages>,
        queue: QueueId,
        page: u64,
        first: Offset,
        row_count: usize,
    ) -> Self {
        let row_count = u16::try_from(row_count).expect("a page has far fewer blocks");
        Self { pages, queue, page, first, row_count, rows: OnceCell::new() }
    }

    pub(super) fn len(&self) -> usize {
        self.row_count.into()
    }

    pub(super) fn rows(&self) -> &Packed {
        self.rows.get_or_init(|| Packed::new(&self.read()))
    }

    pub(super) fn is_read(&self) -> bool {
        self.rows.get().is_some()
    }

    pub(super) fn unread(&self) -> Option<SpilledPage> {
        (!self.is_read()).then(|| SpilledPage {
            pages: Arc::clone(&self.pages),
            queue: self.queue,
            page: self.page,
        })
    }

    /// Reads all rows, and does not keep them in memory; `None` if they are there already.
    pub(super) fn read_past(&self) -> Option<Vec<Block>> {
        self.rows.get().is_none().then(|| self.read())
    }

    fn read(&self) -> Vec<Block> {
        let Self { queue, page, .. } = *self;
        let mut blocks = self.pages.read(queue, page).blocks;
        blocks.retain(|block| block.first >= self.first);
        let found = (blocks.len(), blocks.first().map(|block| block.first));
        assert_eq!(
            found,
            (self.len(), Some(self.first)),
            "page {page} of queue {queue} is not in the checkpoint as it was saved"
        );
        blocks
    }

    /// Returns the heap memory that it takes, in bytes.
    pub(super) fn heap_bytes(&self) -> usize {
        self.rows.get().map_or(0, Packed::heap_bytes)
    }
}
