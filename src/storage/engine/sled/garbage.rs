//! Frees the pages and the buffers of the log that sled no longer uses.
//!
//! Each thread keeps up to 64 of them until it passes them on, however long it is idle. A buffer has 8 MiB, and a page up to 16
//! values. So the threads for blocking work would together keep several times the cache.

use std::cell::Cell;

/// After a thread has read or written so much, its garbage is passed on.
const BYTES_MAX: usize = 64 * 1024;

thread_local! {
    static BYTES: Cell<usize> = const { Cell::new(0) };
}

/// Call it after this thread has read or written so many bytes.
pub(super) fn count(bytes: usize) {
    BYTES.set(BYTES.get() + bytes);
    if BYTES.get() >= BYTES_MAX {
        pass_on();
    }
}

/// Lets any thread free the garbage of this one, and frees some of that of others.
pub(super) fn pass_on() {
    BYTES.set(0);
    sled::pin().flush();
}
