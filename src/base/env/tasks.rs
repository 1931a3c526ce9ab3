//! Supervised tasks. The failure of a spawned task is lost if its handle is dropped. In a [`TaskSet`], each
//! task has a name, a failure ends the whole set, and the tasks are stopped in order.
//!
//! All tasks are started by [`spawn`], so that a simulation can end a node: a task belongs to the
//! [`Lifetime`] of the task that spawned it.

use std::any::Any;
use std::fmt;
use std::future::Future;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::thread;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use rustix::process::nice;
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use tokio::task::{JoinError, JoinHandle, yield_now};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::env::lifetime::Lifetime;
use crate::env::rng;
use crate::env::rng::Randomness;

/// In a simulation, other tasks run at most this many times before and after offloaded work.
const SIMULATED_YIELDS: u64 = 3;
/// Background work pauses for this multiple of the time that it had to wait, up to the maximum below.
const PAUSE_FACTOR: u32 = 3;
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// Such a thread gets a tenth of the share of others. With less, it would hold its locks for too long.
const LOW_PRIORITY_NICE: i32 = 10;
/// It starves if it has worked for less than a sixth of this time. The work then has the usual priority for a while.
const LOW_PRIORITY_TIME: Duration = Duration::from_millis(400);
const STARVED_PART: u32 = 6;
const USUAL_PRIORITY_TIME: Duration = Duration::from_millis(1_600);

/// Spawns a task. It belongs to the lifetime of the current task, if that has one.
pub fn spawn<F>(work: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    spawn_on(&Handle::current(), work)
}

/// Like [`spawn`], but on another runtime.
pub fn spawn_on<F>(runtime: &Handle, work: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    // Boxed, so that tokio's code for tasks is compiled once for each output instead of twice for each future.
    let work = work.boxed();
    match Lifetime::current() {
        Some(life) => runtime.spawn(life.run(work)),
        None => runtime.spawn(work),
    }
}

/// Runs work in a task of its own, so that it can use another core. Dropping the future ends the task.
pub async fn in_parallel<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> T {
    output_of(AbortOnDropHandle::new(spawn(work)).await).await
}

/// Continues the panic of a task.
async fn output_of<T>(joined: Result<T, JoinError>) -> T {
    match joined.map_err(JoinError::try_into_panic) {
        Ok(done) => done,
        Err(Ok(panic)) => resume_unwind(panic),
        // The runtime is shutting down. No caller is left.
        Err(Err(_)) => std::future::pending().await,
    }
}

pub type TaskResult = Result<(), Box<dyn std::error::Error + Send + Sync>>;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("task {task} {how}: {reason}")]
pub struct TaskFailure {
    pub task: String,
    pub how: Ending,
    /// The error or the message of the panic.
    pub reason: String,
}

/// How a task failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    /// It returned an error.
    Failed,
    Panicked,
}

impl fmt::Display for Ending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Ending::Failed => "failed",
            Ending::Panicked => "panicked",
        })
    }
}

/// Named tasks that are stopped together. Dropping the set aborts them.
#[derive(Debug)]
pub struct TaskSet {
    tasks: Vec<Task>,
    failures: mpsc::Receiver<TaskFailure>,
    // Full: a failure is already waiting, and only the first one is reported.
    report: mpsc::Sender<TaskFailure>,
}

#[derive(Debug)]
struct Task {
    name: String,
    stop: CancellationToken,
    handle: JoinHandle<()>,
}

impl Default for TaskSet {
    fn default() -> TaskSet {
        let (report, failures) = mpsc::channel(1);
        TaskSet { tasks: Vec::new(), failures, report }
    }
}

impl TaskSet {
    /// An empty set.
    pub fn new() -> TaskSet {
        TaskSet::default()
    }

    /// A set that can be stopped separately. Its failures are reported to this set.
    pub fn branch(&self) -> TaskSet {
        let (_, failures) = mpsc::channel(1);
        TaskSet { tasks: Vec::new(), failures, report: self.report.clone() }
    }

    /// Starts a task. It must end soon after its token is cancelled. A task that ignores the token is
    /// aborted.
    pub fn spawn<F>(&mut self, name: impl Into<String>, task: impl FnOnce(CancellationToken) -> F)
    where
        F: Future<Output = TaskResult> + Send + 'static,
    {
        let stop = CancellationToken::new();
        let work = task(stop.clone()).boxed();
        self.spawn_boxed(name.into(), stop, work);
    }

    fn spawn_boxed(&mut self, name: String, stop: CancellationToken, work: BoxFuture<'static, TaskResult>) {
        let work = AssertUnwindSafe(work).catch_unwind();
        let report = self.report.clone();
        let named = name.clone();
        let handle = spawn(async move {
            let (how, reason) = match work.await {
                Ok(Ok(())) => return,
                Ok(Err(error)) => (Ending::Failed, error.to_string()),
                Err(panic) => (Ending::Panicked, panic_message(&*panic)),
            };
            let task = named;
            let _ = report.try_send(TaskFailure { task, how, reason });
        });
        self.tasks.retain(|task| !task.handle.is_finished());
        self.tasks.push(Task { name, stop, handle });
    }

    /// Waits for the first failure. In a branch it waits forever. Cancel-safe.
    pub async fn failed(&mut self) -> TaskFailure {
        match self.failures.recv().await {
            Some(failure) => failure,
            None => std::future::pending().await,
        }
    }

    /// Waits until `until` is ready or a task has failed, then stops all tasks in reverse order. Each task
    /// has `grace` to end.
    pub async fn run_until(
        mut self,
        until: impl Future<Output = ()>,
        grace: Duration,
    ) -> Result<(), TaskFailure> {
        let failure = tokio::select! {
            biased;
            failure = self.failed() => Some(failure),
            () = until => None,
        };
        let stopped = self.stop(grace).await;
        failure.map_or(stopped, Err)
    }

    /// Stops all tasks in reverse order, one after another. A task that does not end within `grace` is
    /// aborted. Returns the first failure that has not been reported yet.
    pub async fn stop(mut self, grace: Duration) -> Result<(), TaskFailure> {
        while let Some(mut task) = self.tasks.pop() {
            task.stop.cancel();
            if tokio::time::timeout(grace, &mut task.handle).await.is_err() {
                tracing::warn!(task = task.name, "task did not stop in time; aborted");
                task.handle.abort();
                let _ = (&mut task.handle).await;
            }
        }
        self.failures.try_recv().map_or(Ok(()), Err)
    }
}

impl Drop for TaskSet {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.handle.abort();
        }
    }
}

/// Runs blocking work, such as engine or file operations, on a thread for blocking work. A panic is
/// propagated to the caller. If the call is dropped, the work continues.
///
/// In a simulation, the work runs on the single thread.
pub async fn offload<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    offload_boxed(Box::new(work)).await
}

async fn offload_boxed<T: Send + 'static>(work: Box<dyn FnOnce() -> T + Send>) -> T {
    if rng::is_seeded() {
        let_other_tasks_run().await;
        let done = work();
        let_other_tasks_run().await;
        return done;
    }
    output_of(tokio::task::spawn_blocking(work).await).await
}

/// Like [`offload`], for work that can wait. Afterwards it pauses for three times as long as the work had to
/// wait for a lock, the disk or the processor. So it hardly pauses on an idle node, and leaves a busy node to
/// its clients. The pause is limited, so that the work completes there too. There is no pause in a
/// simulation.
pub async fn background<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    if rng::is_seeded() {
        return offload(work).await;
    }
    let began = Instant::now();
    let (done, worked) = offload(move || {
        let before = processor_time();
        let done = work();
        (done, processor_time().saturating_sub(before))
    })
    .await;
    let pause = pause_after(began.elapsed().saturating_sub(worked));
    if !pause.is_zero() {
        sleep(pause).await;
    }
    done
}

/// Like [`offload`], for long work that should take only the processor time that requests leave. Repeats `step` until it has
/// a result. While other programs leave too little time, most steps have the usual priority.
pub async fn repeat_at_low_priority<T: Send + 'static>(
    mut step: impl FnMut() -> Option<T> + Send + 'static,
) -> T {
    let is_simulated = rng::is_seeded();
    offload(move || {
        loop {
            let lowered = if is_simulated { None } else { repeat_lowered(&mut step) };
            if let Some(done) = lowered.or_else(|| repeat_for(USUAL_PRIORITY_TIME, &mut step)) {
                return done;
            }
        }
    })
    .await
}

/// Uses a new thread, since a thread cannot raise its priority again. `None`: that thread has starved, or has not started.
fn repeat_lowered<T: Send>(step: &mut (impl FnMut() -> Option<T> + Send)) -> Option<T> {
    let lowered = || {
        // On Linux this changes only the thread. After a failure, the work has the usual priority.
        let _ = nice(LOW_PRIORITY_NICE);
        loop {
            let (began, worked_before) = (Instant::now(), processor_time());
            let done = repeat_for(LOW_PRIORITY_TIME, step);
            if done.is_some() || (processor_time() - worked_before) * STARVED_PART < began.elapsed() {
                return done;
            }
        }
    };
    thread::scope(|scope| {
        let thread = thread::Builder::new().spawn_scoped(scope, lowered).ok()?;
        thread.join().unwrap_or_else(|panic| resume_unwind(panic))
    })
}

fn repeat_for<T>(time: Duration, step: &mut impl FnMut() -> Option<T>) -> Option<T> {
    let end = Instant::now() + time;
    loop {
        let done = step();
        if done.is_some() || Instant::now() >= end {
            return done;
        }
    }
}

fn pause_after(waited: Duration) -> Duration {
    (waited * PAUSE_FACTOR).min(PAUSE_MAX)
}

/// Processor time of this thread.
pub fn processor_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Marks a place at which other threads can change what the task has just looked up. A simulation has only one thread, so
/// it sometimes pauses the task here, as the operating system can. Does nothing otherwise.
pub async fn maybe_preempt() {
    const ONE_IN: u64 = 6;
    const PAUSE_MS_MAX: u64 = 20;
    if rng::is_seeded() && Randomness.below(ONE_IN) == 0 {
        Box::pin(sleep(Duration::from_millis(Randomness.below(PAUSE_MS_MAX)))).await;
    }
}

async fn let_other_tasks_run() {
    for _ in 0..Randomness.below(SIMULATED_YIELDS) {
        yield_now().await;
    }
}

/// Sends a value from a blocking thread. Waits while the queue is full.
///
/// # Panics
/// In a simulation, if the queue is full: the receiver runs on the same thread.
pub fn send_blocking<T>(queue: &mpsc::Sender<T>, value: T) {
    match queue.try_send(value) {
        // A closed queue means that the node is stopping.
        Ok(()) | Err(TrySendError::Closed(_)) => {}
        Err(TrySendError::Full(value)) => drop(queue.blocking_send(value)),
    }
}

pub fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_string());
    text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_else(|| "no message".to_string())
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;

    const GRACE: Duration = Duration::from_secs(1);

    #[tokio::test]
    async fn work_that_gets_no_processor_leaves_its_low_priority() {
        let usual = nice(0).unwrap();
        let mut priorities = Vec::new();
        let step = move || {
            priorities.push(nice(0).unwrap());
            thread::park_timeout(LOW_PRIORITY_TIME * 2);
            (priorities.len() == 2).then(|| priorities.clone())
        };
        assert_eq!(repeat_at_low_priority(step).await, [(usual + LOW_PRIORITY_NICE).min(19), usual]);
    }

    #[tokio::test]
    async fn the_first_failure_stops_all_tasks_in_reverse_order() {
        let stopped = Arc::new(Mutex::new(Vec::new()));
        let mut set = TaskSet::new();
        for name in ["a", "b"] {
            let stopped = stopped.clone();
            set.spawn(name, |stop| async move {
                stop.cancelled().await;
                stopped.lock().unwrap().push(name);
                Ok(())
            });
        }
        set.spawn("c", |_| async { Err("disk failure".into()) });
        let failure = set.run_until(std::future::pending(), GRACE).await.unwrap_err();
        assert_eq!(failure.to_string(), "task c failed: disk failure");
        assert_eq!(*stopped.lock().unwrap(), ["b", "a"]);
    }

    #[tokio::test]
    async fn a_failure_in_a_branch_is_reported_to_the_parent_set() {
        let mut set = TaskSet::new();
        let mut branch = set.branch().branch();
        branch.spawn("twig", |_| async { Err("snapped".into()) });
        assert_eq!(set.failed().await.to_string(), "task twig failed: snapped");
        assert_eq!(branch.stop(GRACE).await, Ok(()));
    }

    #[tokio::test]
    async fn a_panic_is_a_failure() {
        let mut set = TaskSet::new();
        set.spawn("p", |_| async { panic!("at {}", 7) });
        assert_eq!(set.failed().await.to_string(), "task p panicked: at 7");
    }

    #[tokio::test]
    async fn a_task_that_ignores_its_token_is_aborted() {
        let mut set = TaskSet::new();
        set.spawn("deaf", |_| std::future::pending());
        let grace = Duration::from_millis(1);
        assert_eq!(set.run_until(async {}, grace).await, Ok(()));
    }

    #[tokio::test]
    #[should_panic(expected = "in the work")]
    async fn a_panic_in_offloaded_work_is_propagated() {
        assert_eq!(offload(|| 7).await, 7);
        offload(|| panic!("in the work")).await
    }

    #[tokio::test]
    async fn background_work_pauses_after_it_had_to_wait() {
        const WAIT: Duration = Duration::from_millis(30);
        let (_sender, held) = std::sync::mpsc::channel::<()>();
        let began = Instant::now();
        assert!(background(move || held.recv_timeout(WAIT)).await.is_err());
        // The thread used hardly any processor time while it waited.
        assert!(began.elapsed() >= WAIT + pause_after(WAIT) / 2);
        assert_eq!(pause_after(Duration::ZERO), Duration::ZERO);
        assert_eq!(pause_after(Duration::from_secs(60)), PAUSE_MAX);
    }
}
