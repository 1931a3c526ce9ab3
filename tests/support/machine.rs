//! Shares the machine among the tests of all test programs.
//!
//! Three clusters keep two cores busy, so the machine has three permits. A test with a limit of time or memory takes all of
//! them. Each permit is the lock of a file, which the system releases when a test program is killed. `tests/all` takes
//! one for each part that is not written in Rust.

use std::cell::RefCell;
use std::fs::File;
use std::sync::{Arc, Weak};
use std::time::Duration;

const PERMITS: usize = 3;
const POLL: Duration = Duration::from_millis(50);

thread_local! {
    /// The permits of the test that runs on this thread.
    static HELD: RefCell<Weak<Vec<File>>> = const { RefCell::new(Weak::new()) };
}

/// Dropping the last value of a test frees its permits.
#[must_use]
pub struct Permits(#[expect(dead_code, reason = "the open files are the locks")] Arc<Vec<File>>);

/// Waits for one permit, unless the test has one already.
pub fn take_permit() -> Permits {
    HELD.with_borrow(Weak::upgrade).map_or_else(|| take(1), Permits)
}

/// Waits until no other test runs a cluster. Call it before the test starts its own one.
pub fn take_all_permits() -> Permits {
    assert!(HELD.with_borrow(Weak::upgrade).is_none(), "the test would wait for its own permit");
    take(PERMITS)
}

/// Waits until no other test has the lock with this name. Dropping the file frees it.
pub fn lock(name: &str) -> File {
    let file = open(name);
    file.lock().unwrap();
    file
}

fn take(count: usize) -> Permits {
    // Only one test collects permits at a time. Otherwise two could each wait for those of the other.
    let _queue = lock("queue");
    let mut taken = Vec::new();
    loop {
        let permits = (0..PERMITS).map(|index| open(&format!("permit-{index}")));
        taken.extend(permits.filter(|permit| permit.try_lock().is_ok()).take(count - taken.len()));
        if taken.len() == count {
            break;
        }
        std::thread::park_timeout(POLL);
    }
    let taken = Arc::new(taken);
    HELD.set(Arc::downgrade(&taken));
    Permits(taken)
}

fn open(name: &str) -> File {
    File::create(crate::program().with_file_name(format!("machine-{name}"))).unwrap()
}
