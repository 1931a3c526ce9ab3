//! Lets the answers that are ready at the same time share a write to the socket.
//!
//! tokio runs a task that was just woken before all others. So the task of a connection runs after the first answer, and
//! would write each answer alone. A [`Gathering`] delays the write until the thread has no other task that is ready. In an
//! idle runtime this costs a look at the sockets, and it wakes no other thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::task::AtomicWaker;

use quorate_base::env::turn::wake_after_turn;

/// The delay of the writes of one connection.
#[derive(Debug, Default)]
pub struct Gathering {
    pass: Option<Arc<Pass>>,
}

/// Woken when the other tasks have run. Other reasons to wake the writer do not count.
#[derive(Debug, Default)]
struct Pass {
    is_over: AtomicBool,
    writer: AtomicWaker,
}

impl Wake for Pass {
    fn wake(self: Arc<Self>) {
        self.is_over.store(true, Ordering::Release);
        self.writer.wake();
    }
}

impl Gathering {
    /// Ready when the other tasks have run, and then until [`Gathering::end`].
    pub fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let pass = self.pass.get_or_insert_with(|| {
            let pass = Arc::new(Pass::default());
            wake_after_turn(&Waker::from(Arc::clone(&pass)));
            pass
        });
        pass.writer.register(context.waker());
        match pass.is_over.load(Ordering::Acquire) {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    }

    /// Everything is written. The next write is delayed again.
    pub fn end(&mut self) {
        self.pass = None;
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::atomic::AtomicU64;

    use super::*;

    #[tokio::test]
    async fn a_write_waits_for_all_tasks_that_are_ready() {
        const TASKS: u64 = 5;
        let done = Arc::new(AtomicU64::new(0));
        let writer = Arc::new(AtomicWaker::new());
        for _ in 0..TASKS {
            let (done, writer) = (Arc::clone(&done), Arc::clone(&writer));
            tokio::spawn(async move {
                done.fetch_add(1, Ordering::SeqCst);
                writer.wake();
            });
        }
        let mut gathering = Gathering::default();
        poll_fn(|context| {
            writer.register(context.waker());
            gathering.poll_ready(context)
        })
        .await;
        assert_eq!(done.load(Ordering::SeqCst), TASKS);
    }
}
