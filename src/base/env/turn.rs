//! Lets the tasks of one pass of the scheduler share a wake-up of another task or thread.
//!
//! A **pass** of a runtime's thread ends when no task is ready, or after a fixed number of tasks. If each task woke the
//! next stage at once, that stage would send, sync or apply one item at a time. No timer is involved, so a single request
//! is not delayed.
//!
//! The names of this module and of [`wake_after_turn`] are released, so they keep the earlier word for a pass.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;

use tokio::sync::oneshot;
use tokio::task::yield_now;

use crate::env::sync::Locked;
use crate::env::tasks::{offload, spawn};

/// Pieces of work that share a thread. More get another one.
const SHARED_WORK_MAX: usize = 64;

/// Wakes at the end of this thread's pass; at once outside of a runtime.
pub fn wake_after_turn(waker: &Waker) {
    // Its first poll hands the waker to the runtime.
    let _ = pin!(yield_now()).poll(&mut Context::from_waker(waker));
}

/// Blocks this thread until `poll` is ready. A task that wakes the thread does so at the end of its pass.
pub fn block_until<T>(mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>) -> T {
    let waker = Waker::from(Arc::new(Parked(std::thread::current())));
    loop {
        match poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(done) => return done,
            Poll::Pending => std::thread::park(),
        }
    }
}

struct Parked(Thread);

impl Wake for Parked {
    fn wake(self: Arc<Self>) {
        wake_after_turn(&Waker::from(Arc::new(Unparking(self.0.clone()))));
    }
}

/// Acts when it is dropped, because a runtime that shuts down drops its wakers without using them.
struct Unparking(Thread);

impl Wake for Unparking {
    fn wake(self: Arc<Self>) {
        drop(self);
    }
}

impl Drop for Unparking {
    fn drop(&mut self) {
        self.0.unpark();
    }
}

/// Runs on a thread for blocking work. Returns what hands its result to the caller.
type Work = Box<dyn FnOnce() -> Box<dyn FnOnce() + Send> + Send>;

/// Short blocking work of many tasks, which shares the way to another thread and back. Each caller waits for its work, so
/// their number limits the list.
#[derive(Default)]
pub struct SharedOffload {
    waiting: Mutex<Vec<Work>>,
}

impl SharedOffload {
    /// Like [`offload`]. The work must not wait for a lock, since that would delay the other work of its pass.
    pub async fn run<T: Send + 'static>(self: &Arc<Self>, work: impl FnOnce() -> T + Send + 'static) -> T {
        let (sender, result) = oneshot::channel();
        self.add(Box::new(move || {
            let done = catch_unwind(AssertUnwindSafe(work));
            Box::new(move || drop(sender.send(done)))
        }));
        match result.await {
            Ok(Ok(done)) => done,
            Ok(Err(panic)) => resume_unwind(panic),
            // The runtime is shutting down.
            Err(_) => std::future::pending().await,
        }
    }

    fn add(self: &Arc<Self>, work: Work) {
        let mut waiting = self.waiting.locked();
        waiting.push(work);
        let begins_group = waiting.len() % SHARED_WORK_MAX == 1;
        drop(waiting);
        if begins_group {
            spawn(Arc::clone(self).run_after_pass());
        }
    }

    async fn run_after_pass(self: Arc<Self>) {
        yield_now().await;
        let group: Vec<Work> = {
            let mut waiting = self.waiting.locked();
            let count = waiting.len().min(SHARED_WORK_MAX);
            waiting.drain(..count).collect()
        };
        let done: Vec<_> = offload(move || group.into_iter().map(|work| work()).collect()).await;
        done.into_iter().for_each(|hand_over| hand_over());
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn all_work_of_a_pass_is_done_and_a_group_shares_a_thread() {
        let shared = Arc::new(SharedOffload::default());
        for count in [1, SHARED_WORK_MAX, SHARED_WORK_MAX + 1, 3 * SHARED_WORK_MAX] {
            let work = (0..count).map(|number| shared.run(move || (number, std::thread::current().id())));
            let (numbers, threads): (Vec<_>, Vec<_>) = join_all(work).await.into_iter().unzip();
            assert_eq!(numbers, Vec::from_iter(0..count));
            assert!(threads.iter().take(SHARED_WORK_MAX.min(30)).all(|thread| *thread == threads[0]));
        }
    }

    #[test]
    fn a_blocked_thread_is_woken_even_if_the_runtime_ends_within_the_pass() {
        let (sender, mut receiver) = mpsc::channel(1);
        let (waits, waiting) = std::sync::mpsc::channel();
        let blocked = std::thread::spawn(move || {
            block_until(|context| {
                let polled = receiver.poll_recv(context);
                let _ = waits.send(());
                polled
            })
        });
        waiting.recv().unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async { sender.try_send(7).unwrap() });
        drop(runtime);
        assert_eq!(blocked.join().unwrap(), Some(7));
    }
}
