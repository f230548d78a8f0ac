//! Makes a dying node's connections close before its memory is freed.
//!
//! Peers learn of a death when its connections close. But Linux first frees the memory of a process, page by page, and
//! closes its files afterwards: 20 ms later for a busy node, and later still with a larger cache. Memory that another
//! process shares is not freed. So a second process shares the node's memory, does nothing, and ends a moment after
//! the node. `docs/decisions/0020-deferred-teardown.md` has the measurements.

use std::{
    ffi::{CStr, c_int, c_long, c_void},
    io::{self, PipeWriter},
    os::fd::{AsRawFd as _, RawFd},
    ptr,
};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use skein_node_env::platform::USES_LINUX_CALLS;

/// The name of the second process in `ps` and `top`.
const NAME: &CStr = c"skein-teardown";

/// Its stack, in words that are aligned as any processor wants: 64 KiB for a function that calls only the kernel.
const STACK_WORDS: usize = 4_096;

/// How long it outlives the node. Freeing memory takes a processor, which peers on the same machine need for their
/// elections first.
const OUTLIVES_BY: libc::timespec = libc::timespec { tv_sec: 0, tv_nsec: 200_000_000 };

/// The process that holds on to this one's memory. Dropping this ends it: a node that stops in good order leaves
/// nothing behind.
pub(super) struct DeferredTeardown {
    process: Pid,
    /// Nothing is written here. The other process waits for the kernel to close it.
    _alive: PipeWriter,
}

/// Defers the teardown if that is wanted and possible.
pub(super) fn start_if(is_wanted: bool) -> Option<DeferredTeardown> {
    let warn = |error: &io::Error| {
        tracing::warn!(%error, "runtime.defer_teardown does not work here; peers will notice a crash a little later");
    };
    (is_wanted && USES_LINUX_CALLS).then(DeferredTeardown::start)?.inspect_err(warn).ok()
}

impl DeferredTeardown {
    /// Starts the process. Call it before any socket or file is opened and any signal is handled: the process would
    /// keep the former open, and run the handlers of the latter.
    fn start() -> io::Result<Self> {
        let (reader, writer) = io::pipe()?;
        let pipe: *mut [RawFd; 2] = Box::leak(Box::new([reader.as_raw_fd(), writer.as_raw_fd()]));
        let stack_top = vec![0_u128; STACK_WORDS].leak().as_mut_ptr_range().end;
        #[expect(unsafe_code, reason = "no safe call starts a process that shares memory")]
        // SAFETY: the stack and the argument are never freed, and nothing else refers to them. `outlive` writes to no
        // other memory.
        let process =
            unsafe { libc::clone(outlive, stack_top.cast(), libc::CLONE_VM | libc::SIGCHLD, pipe.cast()) };
        let process = Pid::from_raw(process.max(0)).ok_or_else(io::Error::last_os_error)?;
        Ok(Self { process, _alive: writer })
    }
}

impl Drop for DeferredTeardown {
    fn drop(&mut self) {
        // If this fails, the process ends by itself.
        if kill_process(self.process, Signal::KILL).is_ok() {
            let _ = waitpid(Some(self.process), WaitOptions::empty());
        }
    }
}

/// The whole life of the second process. It shares the heap and the thread-local data of the node's first thread, so it
/// must neither allocate nor lock, and calls the kernel past the C library's bookkeeping.
#[expect(unsafe_code, reason = "the safe calls may touch what belongs to another thread")]
extern "C" fn outlive(pipe: *mut c_void) -> c_int {
    let mut byte = 0_u8;
    // SAFETY: `pipe` is what `start` leaked. The descriptors are this process's own copies, and all are open. Every
    // pointer is valid for the length of its call.
    unsafe {
        let [reader, writer] = *pipe.cast::<[RawFd; 2]>();
        for file in [writer, libc::STDIN_FILENO, libc::STDOUT_FILENO, libc::STDERR_FILENO] {
            libc::syscall(libc::SYS_close, c_long::from(file));
        }
        libc::syscall(libc::SYS_prctl, c_long::from(libc::PR_SET_NAME), NAME.as_ptr());
        libc::syscall(libc::SYS_read, c_long::from(reader), &raw mut byte, 1_usize);
        libc::syscall(libc::SYS_nanosleep, ptr::from_ref(&OUTLIVES_BY), ptr::null_mut::<libc::timespec>());
    }
    0
}
