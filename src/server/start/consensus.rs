//! The threads for Raft groups and for the connections between nodes.

use tokio::runtime::{Handle, Runtime};

use crate::start::start_error::StartError;

/// Most threads of the runtime for Raft groups and for the connections between nodes. No blocking work runs on them, so that
/// a slow disk or a large scan does not delay heartbeats.
const CONSENSUS_THREADS_MAX: usize = 8;
/// Tasks in one pass (`env/turn.rs`). A log entry needs dozens, so tokio's default of 61 would gather only one or two.
const PASS_TASKS_MAX: u32 = 1_021;

/// Shuts down in the background, because tokio does not allow dropping a runtime inside a task.
pub(crate) struct Consensus(Option<Runtime>);

impl Consensus {
    pub(crate) fn handle(&self) -> Handle {
        self.0.as_ref().expect("taken only when it is dropped").handle().clone()
    }

    /// Runs `start`, whose tasks and connections then belong to this runtime.
    pub(crate) fn enter<T>(&self, start: impl FnOnce() -> T) -> T {
        let handle = self.handle();
        let _entered = handle.enter();
        start()
    }
}

impl Drop for Consensus {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

pub(crate) fn consensus_runtime() -> Result<Consensus, StartError> {
    // A write takes many short steps there. With a thread for every processor, they would wake each other more often.
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let threads = (processors / 2).clamp(1, CONSENSUS_THREADS_MAX);
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.event_interval(PASS_TASKS_MAX);
    let built = builder.worker_threads(threads).thread_name("consensus").enable_all().build();
    let built = built.map(|runtime| Consensus(Some(runtime)));
    built.map_err(|error| StartError::Internal(format!("start the Raft runtime: {error}")))
}
