//! Lifetimes of simulated nodes.
//!
//! A simulation runs many nodes on one thread. It can end a node at any point, like `kill -9`, or pause it,
//! like SIGSTOP. Therefore every task belongs to the lifetime of the task that spawned it
//! ([`crate::env::tasks::spawn`]). Tasks have no lifetime in production.

use crate::env::sync::Locked;
use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

tokio::task_local! {
    static LIFE: Lifetime;
}

/// The lifetime of one simulated node. Clones refer to the same lifetime.
#[derive(Debug, Clone, Default)]
pub struct Lifetime {
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    phase: Phase,
    /// Tasks to wake when the phase changes.
    waiting: BTreeMap<u64, Waker>,
    next: u64,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Phase {
    #[default]
    Running,
    Paused,
    Over,
}

impl Lifetime {
    pub fn new() -> Lifetime {
        Lifetime::default()
    }

    pub fn current() -> Option<Lifetime> {
        LIFE.try_with(Lifetime::clone).ok()
    }

    /// Ends the lifetime. After this call none of its tasks runs again.
    pub fn end(&self) {
        self.enter(Phase::Over);
    }

    /// Pauses all tasks of the lifetime, while time continues.
    pub fn pause(&self) {
        self.enter(Phase::Paused);
    }

    /// Continues after a pause.
    pub fn resume(&self) {
        self.enter(Phase::Running);
    }

    /// Whether the lifetime has ended.
    pub fn is_over(&self) -> bool {
        self.state.locked().phase == Phase::Over
    }

    /// Waits for the end of the lifetime. Cancel-safe.
    pub async fn ended(&self) {
        let mut registration = Registration::new(self);
        poll_fn(|context| match registration.take(context) {
            Phase::Over => Poll::Ready(()),
            Phase::Running | Phase::Paused => Poll::Pending,
        })
        .await;
    }

    /// Runs `work` in this lifetime. If the lifetime ends, the work is dropped and this call never returns.
    pub async fn run<T>(self, work: impl Future<Output = T>) -> T {
        let mut registration = Registration::new(&self);
        let result = LIFE.scope(self, async move {
            let mut work = pin!(work);
            poll_fn(|context| poll_work(&mut registration, work.as_mut(), context)).await
        });
        match result.await {
            Some(done) => done,
            None => std::future::pending().await,
        }
    }

    fn enter(&self, phase: Phase) {
        let mut state = self.state.locked();
        if state.phase == Phase::Over {
            return;
        }
        state.phase = phase;
        let waiting: Vec<Waker> = state.waiting.values().cloned().collect();
        drop(state);
        waiting.iter().for_each(Waker::wake_by_ref);
    }
}

/// Polls the work; `None` if the lifetime has ended.
fn poll_work<T>(
    registration: &mut Registration,
    work: Pin<&mut impl Future<Output = T>>,
    context: &mut Context<'_>,
) -> Poll<Option<T>> {
    match registration.take(context) {
        Phase::Running => work.poll(context).map(Some),
        Phase::Paused => Poll::Pending,
        Phase::Over => Poll::Ready(None),
    }
}

/// The registration of one waiting task.
struct Registration {
    lifetime: Lifetime,
    id: u64,
}

impl Registration {
    fn new(lifetime: &Lifetime) -> Registration {
        let mut state = lifetime.state.locked();
        let id = state.next;
        state.next += 1;
        drop(state);
        let lifetime = lifetime.clone();
        Registration { lifetime, id }
    }

    /// Returns the current phase and registers the task to be woken when it changes.
    fn take(&mut self, context: &mut Context<'_>) -> Phase {
        let mut state = self.lifetime.state.locked();
        let known = state.waiting.get(&self.id);
        let is_new = known.is_none_or(|known| !known.will_wake(context.waker()));
        let before = match is_new {
            true => state.waiting.insert(self.id, context.waker().clone()),
            false => None,
        };
        let phase = state.phase;
        // Dropping the last waker of a task drops the task, which may need this lock.
        drop(state);
        drop(before);
        phase
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let waker = self.lifetime.state.locked().waiting.remove(&self.id);
        // Not under the lock, as above.
        drop(waker);
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::yield_now;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::env::tasks::spawn;

    #[tokio::test]
    async fn spawned_tasks_end_with_the_lifetime() {
        let (lifetime, dropped) = (Lifetime::new(), CancellationToken::new());
        let guard = dropped.clone().drop_guard();
        let grandchild = async move {
            let _guard = guard;
            std::future::pending::<()>().await
        };
        let child = spawn(lifetime.clone().run(async move {
            spawn(async move { drop(spawn(grandchild)) }).await.unwrap();
        }));
        child.await.unwrap();
        assert!(!dropped.is_cancelled());
        lifetime.end();
        lifetime.ended().await;
        dropped.cancelled().await;
    }

    #[tokio::test]
    async fn a_paused_lifetime_runs_no_tasks() {
        let (lifetime, token) = (Lifetime::new(), CancellationToken::new());
        let (waited, done) = (token.clone(), CancellationToken::new());
        let told = done.clone();
        let task = spawn(lifetime.clone().run(async move {
            waited.cancelled().await;
            told.cancel();
        }));
        lifetime.pause();
        token.cancel();
        for _ in 0..10 {
            yield_now().await;
        }
        assert!(!done.is_cancelled());
        lifetime.resume();
        task.await.unwrap();
        assert!(done.is_cancelled());
    }
}
