//! Keeps long reads from using up the processor limit of a small container.
//!
//! The kernel stops all threads of a container that has reached its limit. Beside a thread that never waits, a node misses its
//! heartbeats and loses its leaders. A single call of the engine can read many files, so the pauses are within such calls.

use std::cell::Cell;
use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use quorate_base::env::rng;
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::processor_time;
use quorate_base::telemetry::control_groups::{ControlGroups, read_file};

/// The share of the limit that long reads get.
const SHARE_OF_LIMIT: f64 = 0.35;
/// Records between two pauses. Reading them takes less than a millisecond.
const SLICE_RECORDS: usize = 256;

type Scan<'a, T> = Box<dyn Iterator<Item = T> + Send + 'a>;

thread_local! {
    static SLICE: Cell<Option<Slice>> = const { Cell::new(None) };
}

/// The work of a long read since its last pause.
#[derive(Clone, Copy)]
struct Slice {
    /// The share of a core that the read may use.
    share: f64,
    /// The processor time of the thread at the start.
    began: Duration,
    records: usize,
}

/// Runs a long read on this thread. With a low processor limit, it waits for other such reads and makes pauses. Blocks.
pub fn run<T>(read: impl FnOnce() -> T) -> T {
    static GROUPS: LazyLock<ControlGroups> = LazyLock::new(|| ControlGroups::find(&read_file));
    if rng::is_seeded() {
        return read();
    }

    let limits = GROUPS.processor_limits(&read_file);
    let share = limits.iter().map(|limit| limit.processors * SHARE_OF_LIMIT).fold(1.0, f64::min);
    if share < 1.0 { run_with_share(share, read) } else { read() }
}

fn run_with_share<T>(share: f64, read: impl FnOnce() -> T) -> T {
    static RUNNING: Mutex<()> = Mutex::new(());
    let _running = RUNNING.locked();

    SLICE.set(Some(Slice { share, began: processor_time(), records: 0 }));
    let result = read();
    count_records(SLICE_RECORDS);
    SLICE.set(None);
    result
}

/// Lets a scan pause if it is part of a long read.
pub(super) fn with_pauses<'a, T: 'a>(scan: Scan<'a, T>) -> Scan<'a, T> {
    if SLICE.get().is_some() { Box::new(scan.inspect(|_| count_records(1))) } else { scan }
}

/// May pause if this thread runs a long read. The caller must hold no lock.
pub(super) fn count_records(records: usize) {
    let Some(mut slice) = SLICE.get() else {
        return;
    };

    slice.records += records;
    if slice.records >= SLICE_RECORDS {
        let now = processor_time();
        std::thread::park_timeout((now - slice.began).mul_f64(1.0 / slice.share - 1.0));
        slice = Slice { began: now, records: 0, ..slice };
    }
    SLICE.set(Some(slice));
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[test]
    fn a_long_read_pauses_in_proportion_to_its_processor_time() {
        let work = Duration::from_millis(2);
        let began = Instant::now();
        run_with_share(0.02, || {
            let end = processor_time() + work;
            while processor_time() < end {
                count_records(8);
            }
            assert!(began.elapsed() >= 10 * work, "it has not paused");
        });
    }
}
