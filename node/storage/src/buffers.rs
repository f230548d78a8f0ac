//! A pool of buffers for reads from disk. A new buffer has to be zeroed, and often costs a fault for each page.

use std::{collections::BTreeMap, mem, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use skein_node_env::{lock::Mutex, tasks};
use tokio::time;

/// The largest buffer that is kept: more than an extent that ends with a batch of Kafka's default limit.
const POOLED_BYTES_MAX: usize = 2 << 20;

/// A buffer is freed once it has been idle for a whole such period. Consumers that catch up fetch far more often.
const TRIM_EVERY: Duration = Duration::from_secs(5);

/// Keeps buffers between reads. Cheap to clone. The default one keeps none.
#[derive(Clone, Default)]
pub struct BufferPool(Arc<Mutex<PoolState>>);

/// Bytes that keep a whole buffer in memory, and know which.
#[derive(Clone)]
pub struct BufferSlice {
    /// The slice.
    pub bytes: Bytes,
    buffer_address: usize,
    buffer_bytes: usize,
}

#[derive(Default)]
struct PoolState {
    /// A stack for each size. Each buffer has the period in which it came back.
    idle: BTreeMap<usize, Vec<(u64, Vec<u8>)>>,
    idle_bytes: usize,
    idle_bytes_max: usize,
    /// Counts the trims. `None` while no task trims, so that nothing may be kept.
    period: Option<u64>,
    /// Whether a read has begun in this period.
    is_used: bool,
    #[cfg(test)]
    allocation_count: usize,
}

/// Returns to its pool when it is dropped. Its bytes beyond `length` are stale, and never shown.
struct PooledBuffer {
    buffer: Vec<u8>,
    length: usize,
    pool: BufferPool,
}

impl BufferPool {
    /// Creates a pool that keeps at most so many bytes of buffers that are not in use.
    pub fn new(idle_bytes_max: usize) -> Self {
        Self(Arc::new(Mutex::new(PoolState { idle_bytes_max, ..PoolState::default() })))
    }

    /// Announces a read, from within the runtime. Without reads, the pool has neither buffers nor a timer.
    pub fn keep_alive(&self) {
        let mut state = self.0.lock();
        state.is_used = true;
        if state.period.is_some() || state.idle_bytes_max == 0 {
            return;
        }
        state.period = Some(0);
        drop(state);
        let pool = self.clone();
        tasks::spawn(async move {
            loop {
                time::sleep(TRIM_EVERY).await;
                if !pool.trim() {
                    break;
                }
            }
        });
    }

    /// Returns `length` bytes, if `fill` reports that it has overwritten them all.
    pub(crate) fn read(&self, length: usize, fill: impl FnOnce(&mut [u8]) -> bool) -> Option<BufferSlice> {
        let buffer_bytes = size_class(length);
        let reused = self.0.lock().take(buffer_bytes);
        let buffer = reused.unwrap_or_else(|| vec![0; buffer_bytes]);
        let mut pooled = PooledBuffer { buffer, length, pool: self.clone() };
        fill(&mut pooled.buffer[..length])
            .then(|| BufferSlice::whole(Bytes::from_owner(pooled), buffer_bytes))
    }

    /// Frees the buffers that were not needed in this period. Returns whether another period follows.
    fn trim(&self) -> bool {
        let mut state = self.0.lock();
        let kept = if mem::take(&mut state.is_used) { state.period } else { None };
        for stack in state.idle.values_mut() {
            stack.retain(|(period, _)| Some(*period) == kept);
        }
        state.idle_bytes = state.idle.iter().map(|(bytes, stack)| bytes * stack.len()).sum();
        state.period = kept.map(|period| period + 1);
        kept.is_some()
    }

    #[cfg(test)]
    pub(crate) fn allocation_count(&self) -> usize {
        self.0.lock().allocation_count
    }
}

impl BufferSlice {
    /// Copies bytes into a buffer of their own.
    pub(crate) fn copy_of(bytes: &[u8]) -> Self {
        Self::whole(Bytes::copy_from_slice(bytes), bytes.len())
    }

    /// Returns the memory that these slices keep together, in bytes.
    pub fn pinned_bytes<'a>(slices: impl IntoIterator<Item = &'a Self>) -> usize {
        let mut buffers = BTreeMap::new();
        buffers.extend(slices.into_iter().map(|slice| (slice.buffer_address, slice.buffer_bytes)));
        buffers.values().sum()
    }

    pub(crate) const fn buffer_bytes(&self) -> usize {
        self.buffer_bytes
    }

    pub(crate) fn slice(&self, range: Range<usize>) -> Self {
        Self { bytes: self.bytes.slice(range), ..*self }
    }

    fn whole(bytes: Bytes, buffer_bytes: usize) -> Self {
        Self { buffer_address: bytes.as_ptr().addr(), bytes, buffer_bytes }
    }
}

impl PoolState {
    fn take(&mut self, bytes: usize) -> Option<Vec<u8>> {
        let found = self.idle.get_mut(&bytes).and_then(Vec::pop);
        #[cfg(test)]
        {
            self.allocation_count += usize::from(found.is_none());
        }
        let (_, buffer) = found?;
        self.idle_bytes -= bytes;
        Some(buffer)
    }
}

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.buffer[..self.length]
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        let (mut state, bytes) = (self.pool.0.lock(), self.buffer.len());
        if let Some(period) = state.period
            && bytes <= POOLED_BYTES_MAX
            && state.idle_bytes + bytes <= state.idle_bytes_max
        {
            state.idle_bytes += bytes;
            state.idle.entry(bytes).or_default().push((period, mem::take(&mut self.buffer)));
        }
    }
}

/// Rounds up to one of four sizes for each doubling, so that less than a fifth of a buffer is unused.
fn size_class(bytes: usize) -> usize {
    if bytes > POOLED_BYTES_MAX {
        bytes
    } else {
        bytes.next_multiple_of((bytes.next_power_of_two() / 8).max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(pool: &BufferPool, length: usize, byte: u8) -> BufferSlice {
        pool.keep_alive();
        let fill = |buffer: &mut [u8]| {
            buffer.fill(byte);
            true
        };
        pool.read(length, fill).unwrap()
    }

    #[tokio::test]
    async fn a_buffer_is_reused_after_its_last_slice_and_shows_no_stale_bytes() {
        let pool = BufferPool::new(1 << 20);
        let (first, second) = (read(&pool, 1_024, 1).slice(5..9), read(&pool, 1_000, 2));
        assert_eq!(first.bytes, vec![1_u8; 4]);
        assert_eq!(BufferSlice::pinned_bytes([&first, &second, &first.slice(1..2)]), 2_048);
        drop(first);
        assert!(pool.read(1_024, |_| false).is_none());
        assert_eq!(read(&pool, 900, 3).bytes, vec![3_u8; 900]);
        assert_eq!(pool.allocation_count(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn the_pool_is_bounded_and_frees_what_reads_no_longer_need() {
        let pool = BufferPool::new(3_072);
        let idle_bytes = || pool.0.lock().idle.values().flatten().map(|(_, it)| it.len()).sum::<usize>();
        let late = read(&pool, 1_024, 0);
        drop([0; 5].map(|byte| read(&pool, 1_024, byte)));
        assert_eq!(idle_bytes(), 3_072);
        for _ in 0..5 {
            time::sleep(TRIM_EVERY / 2).await;
            drop(read(&pool, 1_024, 0));
        }
        assert_eq!(idle_bytes(), 1_024);
        time::sleep(2 * TRIM_EVERY).await;
        drop(late);
        assert_eq!((idle_bytes(), Arc::strong_count(&pool.0)), (0, 1), "the task has ended too");
        drop([0; 5].map(|byte| read(&pool, 1_024, byte)));
        assert_eq!(idle_bytes(), 3_072);
    }
}
