//! Replaces the C library's clock, randomness and process id on the simulation's thread.
//!
//! This covers the libraries that offer no way to inject them: tokio's timers and `select!`, openraft's jitter, h2, and
//! hash maps.
#![expect(unsafe_code, reason = "overrides functions of the C library")]

use std::{
    cell::{Cell, RefCell},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

/// The time of one step: the resolution of tokio's timers.
pub(crate) const TICK: Duration = Duration::from_millis(1);

/// The Unix time at which a simulation starts.
pub(crate) const EPOCH: Duration = Duration::from_secs(1_800_000_000);

static HAS_TICKED: AtomicBool = AtomicBool::new(false);

thread_local! {
    static NOW: Cell<Option<Duration>> = const { Cell::new(None) };
    static RANDOM: RefCell<Option<SmallRng>> = const { RefCell::new(None) };
}

/// Simulates the system on this thread from now on. The thread must be new, since random generators are seeded once for
/// each thread.
pub(crate) fn take_over(seed: u64) {
    NOW.set(Some(Duration::ZERO));
    RANDOM.set(Some(SmallRng::seed_from_u64(seed)));
}

/// Returns the simulated time since the start.
pub(crate) fn now() -> Duration {
    NOW.get().unwrap_or_default()
}

pub(crate) fn tick() {
    NOW.set(Some(now() + TICK));
    HAS_TICKED.store(true, Ordering::Relaxed);
}

/// Whether simulated time has advanced since the last call. Any thread may call this.
pub(crate) fn has_ticked() -> bool {
    HAS_TICKED.swap(false, Ordering::Relaxed)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> libc::c_int {
    let Some(now) = NOW.get().map(|now| EPOCH + now) else {
        // SAFETY: the system call has this function's contract.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as _;
    };
    // SAFETY: the caller passes a pointer that is valid for writing a `timespec`.
    unsafe { time.write(libc::timespec { tv_sec: now.as_secs() as _, tv_nsec: now.subsec_nanos() as _ }) };
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, flags: libc::c_uint) -> isize {
    RANDOM.with_borrow_mut(|random| {
        let Some(random) = random else {
            // SAFETY: the system call has this function's contract.
            return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) } as _;
        };
        // SAFETY: the caller passes a buffer that is valid for writing `length` bytes.
        (0..length).for_each(|at| unsafe { buffer.add(at).write(random.random()) });
        length.cast_signed()
    })
}

/// Returns a fixed process id during a simulation, because consumers are named after their process.
#[unsafe(no_mangle)]
extern "C" fn getpid() -> libc::pid_t {
    // SAFETY: the system call has no arguments.
    NOW.get().map_or_else(|| unsafe { libc::syscall(libc::SYS_getpid) } as _, |_| libc::pid_t::MAX)
}
