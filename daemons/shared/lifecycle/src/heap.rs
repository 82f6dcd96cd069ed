//! Returns freed memory to the system. By itself, glibc's allocator returns only the end of a heap, so one live
//! allocation keeps all pages below it.
#![expect(unsafe_code, reason = "the controls of the allocator have no safe form")]

use std::time::Duration;

use nix::libc;
use wk_types::Daemon;

const TRIM_INTERVAL: Duration = Duration::from_secs(15);
/// Allocations from this size on get their own mapping. It is above the size of a batch on a link. Unit: bytes.
const MMAP_THRESHOLD_BYTES: libc::c_int = 1 << 20;
/// Free memory that may stay at the end of a heap. Unit: bytes.
const TRIM_THRESHOLD_BYTES: libc::c_int = 2 << 20;

/// Limits the free memory at the end of each thread's heap, which `malloc_trim` does not return. Without this, glibc
/// raises the limit to as much as 64 MiB after a large allocation. Call it before threads start.
pub(crate) fn limit_thread_heaps() {
    // SAFETY: takes only numbers, and no other thread allocates yet.
    unsafe { libc::mallopt(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES) };
    // SAFETY: as above.
    unsafe { libc::mallopt(libc::M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES) };
}

/// Returns the free pages of all heaps periodically, if the daemon holds state of connections. The others are left
/// alone, because a trim locks each heap for a time that grows with its size.
pub(crate) async fn trim_periodically(daemon: Daemon) {
    if !matches!(daemon, Daemon::Gateway | Daemon::Worker(_)) {
        return;
    }
    loop {
        tokio::time::sleep(TRIM_INTERVAL).await;
        // SAFETY: thread-safe, and touches only free memory.
        unsafe { libc::malloc_trim(0) };
    }
}
