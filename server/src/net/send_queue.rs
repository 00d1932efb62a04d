//! The length of a socket's send queue. This needs `unsafe`, because no dependency wraps the `SIOCOUTQ` request.
#![expect(unsafe_code, reason = "an ioctl without a safe wrapper")]

use std::os::fd::{AsRawFd, BorrowedFd};

/// Returns the bytes written to a TCP socket that the peer has not acknowledged, or `None` if that is unknown.
pub(super) fn len(socket: BorrowedFd<'_>) -> Option<u64> {
    let mut len: libc::c_int = 0;
    // SAFETY: the descriptor is open while it is borrowed. `TIOCOUTQ`, which is `SIOCOUTQ`, writes one `int` through
    // the pointer and does not keep it.
    let result = unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut len) };
    if result == 0 { len.try_into().ok() } else { None }
}
