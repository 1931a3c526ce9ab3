//! The queue of log lines for standard error.
//!
//! Writing to a stopped terminal or an unread pipe blocks, and would block the whole node. Therefore a
//! separate thread writes the lines. If the queue is full, lines are dropped and counted. The crate
//! tracing-appender works in the same way, but it cannot be flushed before the process exits, and it prints
//! to standard output if its queue is full, which is often the same blocked pipe.

use std::io::Write;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{io, thread};

use tracing::warn;
use tracing_subscriber::fmt::MakeWriter;

use crate::telemetry::metrics;
use crate::types::key::REQUEST_BYTES_MAX;

/// Most bytes of waiting lines. Full: further lines are dropped and counted. The audit lines of the largest request
/// must fit, in which a byte of a key can take seven.
const WAITING_BYTES_MAX: usize = 8 * REQUEST_BYTES_MAX;
/// Memory that an empty buffer keeps.
const BUFFER_BYTES_KEPT: usize = 64 * 1024;

/// Accepts log lines without waiting for their reader. Clones share the queue.
#[derive(Clone, Default)]
pub(super) struct Lines(Arc<Queue>);

#[derive(Default)]
struct Queue {
    waiting: Mutex<Waiting>,
    /// Notified when lines are added or have been written.
    changed: Condvar,
}

#[derive(Default)]
struct Waiting {
    bytes: Vec<u8>,
    is_writing: bool,
    /// Lines dropped since the last log message about it.
    dropped: u64,
}

impl Lines {
    /// Starts the thread that writes the lines to `sink`.
    pub(super) fn to(sink: impl Write + Send + 'static) -> io::Result<Lines> {
        let lines = Lines::default();
        let written = lines.clone();
        let thread = thread::Builder::new().name("log".into());
        thread.spawn(move || written.write_to(sink))?;
        Ok(lines)
    }

    /// Waits until all lines are written, but not longer than `timeout`.
    pub(super) fn flush(&self, timeout: Duration) {
        let under_way = |waiting: &mut Waiting| waiting.is_writing || !waiting.bytes.is_empty();
        let waited = self.0.changed.wait_timeout_while(self.lock(), timeout, under_way);
        drop(waited);
    }

    fn push(&self, line: &[u8]) {
        let mut waiting = self.lock();
        if waiting.bytes.len() + line.len() > WAITING_BYTES_MAX {
            waiting.dropped += 1;
            drop(waiting);
            metrics::log_line_dropped();
            return;
        }
        waiting.bytes.extend_from_slice(line);
        drop(waiting);
        self.0.changed.notify_all();
    }

    fn write_to(&self, mut sink: impl Write) {
        let mut taken = Vec::new();
        loop {
            let dropped = self.take(&mut taken);
            if dropped > 0 {
                // The message follows the lines after which others are missing.
                warn!(lines = dropped, "log lines were dropped: standard error was not read");
            }
            // Standard error may be closed. There is no other output for the error.
            let _ = sink.write_all(&taken).and_then(|()| sink.flush());
            taken.clear();
            taken.shrink_to(BUFFER_BYTES_KEPT);
            self.lock().is_writing = false;
            self.0.changed.notify_all();
        }
    }

    /// Waits for lines and takes all of them. Returns the number of lines that were dropped after them.
    fn take(&self, taken: &mut Vec<u8>) -> u64 {
        let nothing = |waiting: &mut Waiting| waiting.bytes.is_empty();
        let waited = self.0.changed.wait_while(self.lock(), nothing);
        let mut waiting = waited.unwrap_or_else(PoisonError::into_inner);
        std::mem::swap(&mut waiting.bytes, taken);
        waiting.is_writing = true;
        std::mem::take(&mut waiting.dropped)
    }

    fn lock(&self) -> MutexGuard<'_, Waiting> {
        let locked = self.0.waiting.lock();
        locked.unwrap_or_else(PoisonError::into_inner)
    }
}

impl Write for Lines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for Lines {
    type Writer = Lines;

    fn make_writer(&'a self) -> Lines {
        self.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// Reports each write and waits for permission to continue.
    struct Reader {
        asked: mpsc::Sender<()>,
        may_read: mpsc::Receiver<()>,
        read: mpsc::Sender<usize>,
    }

    impl Write for Reader {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.asked.send(()).map_err(io::Error::other)?;
            self.may_read.recv().map_err(io::Error::other)?;
            self.read.send(bytes.len()).map_err(io::Error::other)?;
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn lines_are_dropped_only_if_the_queue_is_full() {
        let (asked, is_asked) = mpsc::channel();
        let (allow, may_read) = mpsc::channel();
        let (read, seen) = mpsc::channel();
        let reader = Reader { asked, may_read, read };
        let lines = Lines::to(reader).unwrap();
        lines.push(b"first\n");
        is_asked.recv().unwrap();
        let line = [b'x'; 1024];
        let lines_max = WAITING_BYTES_MAX / line.len();
        for _ in 0..lines_max + 7 {
            lines.push(&line);
        }
        assert_eq!(lines.lock().dropped, 7);
        allow.send(()).unwrap();
        allow.send(()).unwrap();
        lines.flush(Duration::from_secs(60));
        let written: Vec<usize> = seen.try_iter().collect();
        assert_eq!(written, [6, WAITING_BYTES_MAX]);
        assert_eq!(lines.lock().dropped, 0, "the dropped lines were logged");
    }
}
