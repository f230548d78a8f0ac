//! Counts each node's work at the end of a lifetime: first while clients are idle, and then under load.

use std::{
    alloc::{GlobalAlloc, Layout},
    array,
    cell::Cell,
    time::Duration,
};

use anyhow::Result;
use mimalloc::MiMalloc;
use serde::{Deserialize, Serialize};
use tokio::time;

use crate::{clients::Clients, cluster::roster, network::Host, placement, system, trace, world::World};

/// The names of the measures, in the order of [`Measure`].
pub(crate) const NAMES: [&str; 4] = ["socket writes", "bytes sent", "log writes", "allocations"];

/// The length of each of the two measurements.
const WINDOW: Duration = Duration::from_secs(2);

/// The number of bursts for each queue during the second measurement.
const BURSTS: u32 = 40;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

thread_local! {
    static HOST: Cell<Host> = const { Cell::new(0) };
    /// The counters, indexed by host and measure.
    static COUNTS: [[Cell<usize>; NAMES.len()]; 256] = const { [const { [const { Cell::new(0) }; _] }; _] };
}

#[derive(Clone, Copy)]
pub(crate) enum Measure {
    Sends,
    SentBytes,
    DiskWrites,
    /// A proxy for CPU time, which is not reproducible. tokio counts polls only in unstable builds.
    Allocations,
}

pub(crate) type Work = [Rates; NAMES.len()];

/// One measure, per node and second.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Rates {
    /// The mean without load.
    pub(crate) idle: usize,
    pub(crate) mean: usize,
    pub(crate) busiest: usize,
}

struct Counting;

pub(crate) fn enter(host: Host) {
    HOST.set(host);
}

pub(crate) fn add(measure: Measure, more: usize) {
    COUNTS.with(|counts| counts[usize::from(HOST.get())][measure as usize].update(|count| count + more));
}

pub(crate) fn is_measuring(world: &World) -> bool {
    world.is_metered && (world.healed_at.saturating_sub(2 * WINDOW)..world.healed_at).contains(&system::now())
}

pub(crate) fn draw_bursts(world: &World) -> Vec<Duration> {
    let (start, period) = (world.healed_at.saturating_sub(WINDOW), WINDOW / BURSTS);
    (0..BURSTS).map(|burst| start + period * burst + rand::random_range(Duration::ZERO..period)).collect()
}

pub(crate) async fn run(cx: &Clients) -> Result<()> {
    time::sleep(cx.world.healed_at.saturating_sub(system::now() + 3 * WINDOW)).await;
    // The copying of replicas must not count as steady-state work.
    placement::until_balanced(cx, WINDOW).await?;
    time::sleep(cx.world.healed_at.saturating_sub(system::now() + 2 * WINDOW)).await;
    let (idle, loaded) = (measure(cx).await, measure(cx).await);
    let mean = |rates: &[usize]| rates.iter().sum::<usize>() / rates.len();
    trace::set_work(array::from_fn(|measure| Rates {
        idle: mean(&idle[measure]),
        mean: mean(&loaded[measure]),
        busiest: loaded[measure].iter().copied().max().unwrap_or_default(),
    }));
    Ok(())
}

/// Returns the rates of the next window, by measure and node.
async fn measure(cx: &Clients) -> [Vec<usize>; NAMES.len()] {
    COUNTS.with(|counts| counts.iter().flatten().for_each(|count| count.set(0)));
    time::sleep(WINDOW).await;
    array::from_fn(|measure| {
        let count = |node| COUNTS.with(|counts| counts[usize::from(node)][measure].get());
        roster::live(cx.world.nodes).into_iter().map(|node| count(node) / WINDOW.as_secs() as usize).collect()
    })
}

// SAFETY: every call goes to mimalloc unchanged, and counting does not allocate.
#[expect(unsafe_code, reason = "wraps an allocator")]
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        add(Measure::Allocations, 1);
        // SAFETY: the contract is the same.
        unsafe { MiMalloc.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: the contract is the same.
        unsafe { MiMalloc.dealloc(pointer, layout) }
    }
}
