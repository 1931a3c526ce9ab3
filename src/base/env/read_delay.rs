//! Makes reads of files slower, for tests. The engines open their files themselves, so the delay follows the kernel's count
//! of the calls with which a thread has read.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

/// The additional duration of each read of a file. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct ReadDelay {
    milliseconds: Arc<AtomicU64>,
}

impl ReadDelay {
    pub fn set_ms(&self, milliseconds: u64) {
        self.milliseconds.store(milliseconds, Ordering::Relaxed);
    }

    /// Runs `work`, and then sleeps for each file read that it has made. There is no delay if the kernel does not count.
    #[expect(clippy::disallowed_methods, reason = "simulates a disk; callers expect to block")]
    pub fn around<T>(&self, work: impl FnOnce() -> T) -> T {
        let milliseconds = self.milliseconds.load(Ordering::Relaxed);
        if milliseconds == 0 {
            return work();
        }
        let (done, reads) = counting_reads(work);
        if reads > 0 {
            thread::sleep(Duration::from_millis(milliseconds.saturating_mul(reads)));
        }
        done
    }
}

fn counting_reads<T>(work: impl FnOnce() -> T) -> (T, u64) {
    let before = reads_of_thread();
    let done = work();
    // Reading the count is a read too.
    let reads = before.zip(reads_of_thread()).map(|(before, after)| after.saturating_sub(before + 1));
    (done, reads.unwrap_or(0))
}

fn reads_of_thread() -> Option<u64> {
    thread_local! {
        static COUNTS: Option<File> = File::open("/proc/thread-self/io").ok();
    }
    let mut text = [0; 128];
    let length = COUNTS.with(|counts| counts.as_ref()?.read_at(&mut text, 0).ok())?;
    let mut lines = str::from_utf8(&text[..length]).ok()?.lines();
    lines.find_map(|line| line.strip_prefix("syscr: "))?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_reads_of_the_work_count() {
        let file = tempfile::tempfile().unwrap();
        let is_counted = u64::from(reads_of_thread().is_some_and(|_| reads_of_thread() > Some(0)));
        for reads in [0, 1, 3] {
            let work = || (0..reads).for_each(|_| assert_eq!(file.read_at(&mut [0], 0).unwrap(), 0));
            assert_eq!(counting_reads(work).1, reads * is_counted);
        }
    }
}
