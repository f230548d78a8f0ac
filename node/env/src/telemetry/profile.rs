//! Measures the CPU time of tasks and of held locks, with `SKEIN_PROFILE=1`. Each runs on one core at a time, so the
//! busiest limits what more cores can add.

use std::{
    cell::Cell,
    collections::BTreeMap,
    fmt::Write as _,
    future::poll_fn,
    ops::{Deref, DerefMut},
    panic::Location,
    sync::{
        MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
};

use futures::{FutureExt as _, future::BoxFuture};
use rustix::time::{ClockId, clock_gettime};

use crate::lock::Mutex;

/// Reading a thread's CPU time is a system call, so only one run in this many is timed. A prime, so that the samples do
/// not fall in step with the work.
const SAMPLE_ONE_IN: u8 = 17;

static IS_ON: AtomicBool = AtomicBool::new(false);

/// The estimated runs and nanoseconds of each part.
static TOTALS: Mutex<BTreeMap<Part, (i64, i64)>> = Mutex::new(BTreeMap::new());

thread_local! {
    static RUNS_SINCE_SAMPLE: Cell<u8> = const { Cell::new(0) };
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    /// All tasks that one line of code starts.
    Task(&'static Location<'static>),
    Lock(&'static str),
}

/// Adds the thread's CPU time to a part when it is dropped.
struct Sample {
    part: Part,
    began_ns: i64,
}

/// The guard of a mutex whose hold time is measured.
pub struct Held<'a, T> {
    guard: MutexGuard<'a, T>,
    _sample: Option<Sample>,
}

pub(super) fn switch_on() {
    IS_ON.store(true, Ordering::Relaxed);
}

/// Measures the polls of a task, under the name of the calling line.
#[track_caller]
pub fn task<T: 'static>(mut future: BoxFuture<'static, T>) -> BoxFuture<'static, T> {
    if !IS_ON.load(Ordering::Relaxed) {
        return future;
    }
    let part = Part::Task(Location::caller());
    Box::pin(poll_fn(move |cx| {
        let _sample = Sample::begin(part);
        future.poll_unpin(cx)
    }))
}

/// Returns the totals in the Prometheus text format; nothing unless the profile is on.
pub fn to_text() -> String {
    let totals = TOTALS.lock().clone();
    let (mut counts, mut times) = (String::new(), String::new());
    for (part, (runs, nanos)) in totals {
        let label = match part {
            Part::Task(started) => format!("task=\"{}:{}\"", started.file(), started.line()),
            Part::Lock(name) => format!("lock=\"{name}\""),
        };
        let _ = writeln!(counts, "skein_profile_runs{{{label}}} {runs}");
        let _ = writeln!(times, "skein_profile_cpu_seconds{{{label}}} {nanos}e-9");
    }
    counts + &times
}

impl Sample {
    #[cold]
    fn begin(part: Part) -> Option<Self> {
        let runs = RUNS_SINCE_SAMPLE.replace((RUNS_SINCE_SAMPLE.get() + 1) % SAMPLE_ONE_IN);
        (runs == 0).then(|| {
            // The cost of one reading is left out: many locks are held for less.
            let (first, second) = (thread_cpu_ns(), thread_cpu_ns());
            Self { part, began_ns: second + (second - first) }
        })
    }
}

impl Drop for Sample {
    fn drop(&mut self) {
        let (used_ns, weight) = (thread_cpu_ns() - self.began_ns, i64::from(SAMPLE_ONE_IN));
        let mut totals = TOTALS.lock();
        let (runs, nanos) = totals.entry(self.part).or_default();
        *runs += weight;
        *nanos += weight * used_ns;
    }
}

impl<'a, T> Held<'a, T> {
    /// Measures from now until the lock is released.
    #[inline]
    pub fn new(name: &'static str, guard: MutexGuard<'a, T>) -> Self {
        let sample = if IS_ON.load(Ordering::Relaxed) { Sample::begin(Part::Lock(name)) } else { None };
        Self { guard, _sample: sample }
    }

    /// Ends the measurement, for a wait on a condition variable.
    pub fn into_guard(self) -> MutexGuard<'a, T> {
        self.guard
    }
}

impl<T> Deref for Held<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.guard
    }
}

impl<T> DerefMut for Held<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.guard
    }
}

fn thread_cpu_ns() -> i64 {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    time.tv_sec * 1_000_000_000 + time.tv_nsec
}
