//! Replaces two functions of the C library, so that sled's writes call the [hooks](super::hooks).
//!
//! The replacements affect the whole process. So this file is a module of the program `skein-node`, and of the unit
//! tests of storage and raft, but of no library.

use std::io;

use super::hooks;

/// Reports that the call is unknown, after which sled fsyncs its file.
#[expect(unsafe_code, reason = "no other function here has this name, and it has the C library's signature")]
#[unsafe(no_mangle)]
extern "C" fn sync_file_range(
    file: libc::c_int,
    _offset: i64,
    _length: i64,
    _flags: libc::c_uint,
) -> libc::c_int {
    let error = hooks::before_sync(file).err();
    set_errno(&error.unwrap_or_else(|| io::Error::from_raw_os_error(libc::ENOSYS)));
    -1
}

/// Only sled writes with this function: the log makes the system call itself.
///
/// # Safety
/// As for the C library's function: `bytes` must point to `count` readable bytes.
#[expect(unsafe_code, reason = "no other function here has this name, and it has the C library's signature")]
#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite64(
    file: libc::c_int,
    bytes: *const libc::c_void,
    count: libc::size_t,
    offset: libc::off64_t,
) -> libc::ssize_t {
    if let Err(error) = hooks::before_write() {
        set_errno(&error);
        return -1;
    }
    let part = libc::iovec { iov_base: bytes.cast_mut(), iov_len: count };
    // SAFETY: the only part is the caller's buffer, which the caller guarantees is valid, and it is only read.
    unsafe { libc::pwritev64(file, &raw const part, 1, offset) }
}

fn set_errno(error: &io::Error) {
    errno::set_errno(errno::Errno(error.raw_os_error().unwrap_or(libc::EIO)));
}
