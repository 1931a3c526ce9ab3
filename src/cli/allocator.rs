//! Makes the allocator return its free pages while a node is close to its memory limit.
//!
//! jemalloc keeps them for ten seconds. After a burst of large writes, they can be a third of a small node's memory, and no budget
//! counts them. Returning them at once all the time would slow down large reads.

use std::ptr::null_mut;
use std::time::Duration;
use std::{io, thread};

use quorate_base::telemetry::process::memory_bytes;

/// Above this share of the limit, free pages are returned.
const PERCENT_MAX: u64 = 65;
/// The node grows no faster, so it needs few checks while it is far below that.
const GROWTH_BYTES_PER_MS: u64 = 1024 * 1024;
const INTERVAL_MS_MIN: u64 = 20;
const INTERVAL_MS_MAX: u64 = 1_000;

/// Returns free pages to the system whenever the process comes near the limit.
///
/// The check has its own thread until the process ends, because an overloaded runtime would run it too late.
pub(super) fn keep_within(limit_bytes: u64) -> io::Result<()> {
    let bytes_max = limit_bytes / 100 * PERCENT_MAX;
    let watch = move || {
        loop {
            // The read fails while the process has no free file descriptor.
            let bytes = memory_bytes().unwrap_or(0);
            if bytes > bytes_max {
                return_free_pages();
            }

            let interval_ms = bytes_max.saturating_sub(bytes) / GROWTH_BYTES_PER_MS;
            thread::park_timeout(Duration::from_millis(interval_ms.clamp(INTERVAL_MS_MIN, INTERVAL_MS_MAX)));
        }
    };
    thread::Builder::new().name("allocator".to_owned()).spawn(watch).map(drop)
}

#[allow(unsafe_code)]
fn return_free_pages() {
    // 4096 stands for all arenas.
    let command = c"arena.4096.purge";
    // SAFETY: the name ends with a zero, and this command neither reads nor writes a value.
    unsafe { tikv_jemalloc_sys::mallctl(command.as_ptr(), null_mut(), null_mut(), null_mut(), 0) };
}
