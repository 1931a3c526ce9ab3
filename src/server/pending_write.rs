//! What the coordinator of a write to several shards and its callers know of each other.
//!
//! A caller has only the time of one attempt of its client, and a slow write can outlast several. So the write has no deadline
//! of its own. **It commits only while a caller waits, and a caller leaves only while it does not commit.** A caller whose
//! time ends thus gets a refusal instead of an unknown outcome, and its retry continues the same write.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use quorate_api::error::{Error, Result};
use quorate_base::injected::is_injected;
use quorate_base::types::RequestId;
use quorate_base::types::request::{Answered, QueueTime, Write, WriteAnswer};

use crate::entrance::{Place, Round, overloaded};

/// A caller leaves the queue this long before its deadline, or after half of its time. It keeps half of that for the commit.
const RESERVE_MAX: Duration = Duration::from_secs(2);
/// How long a write that is ready to commit waits for a retry. Clients pause for less.
const RETURN_MAX: Duration = Duration::from_millis(500);

pub type WriteResult = Result<(WriteAnswer, Answered)>;

/// A write that is being coordinated.
pub struct PendingWrite {
    pub write: Write,
    progress: watch::Sender<Progress>,
}

/// Counts as waiting until it is dropped.
pub(crate) struct Caller {
    progress: watch::Sender<Progress>,
    until: Instant,
    has_left: bool,
}

struct Progress {
    stage: Stage,
    callers: usize,
    /// The deadline of the last caller.
    until: Instant,
    /// The wait for the first turn. Later ones are caused by busy keys, so they say nothing about the load.
    waited: Duration,
}

enum Stage {
    Queued,
    /// With the last reason why the write has not committed, if there was one.
    Preparing(Option<Error>),
    Committing,
    Answered(WriteResult),
}

impl PendingWrite {
    pub(crate) fn new(write: Write, until: Instant) -> PendingWrite {
        let progress = Progress { stage: Stage::Preparing(None), callers: 0, until, waited: Duration::ZERO };
        PendingWrite { write, progress: watch::Sender::new(progress) }
    }

    pub(crate) fn add_caller(&self, until: Instant) -> Caller {
        self.progress.send_modify(|progress| {
            progress.callers += 1;
            progress.until = until;
        });
        Caller { progress: self.progress.clone(), until, has_left: false }
    }

    pub fn has_caller(&self) -> bool {
        self.progress.borrow().callers > 0
    }

    /// The time that the last caller has left.
    pub fn time_left(&self) -> Duration {
        self.progress.borrow().until.saturating_duration_since(Instant::now())
    }

    /// Waits for the turn of the write, as long as it has a caller.
    pub async fn wait_in_queue(&self, place: &mut Place) -> Result<()> {
        self.set_stage(Stage::Queued);
        let began = Instant::now();
        let mut progress = self.progress.subscribe();
        tokio::select! {
            biased;
            _ = progress.wait_for(|progress| progress.callers == 0) => return Err(overloaded()),
            () = place.wait_for_turn() => {}
        }

        if place.round() == Round::First {
            self.progress.send_modify(|progress| progress.waited += began.elapsed());
        }
        self.set_obstacle(overloaded());
        Ok(())
    }

    /// Records that the write has not committed, and what a caller that leaves is told.
    pub fn set_obstacle(&self, error: Error) {
        self.set_stage(Stage::Preparing(Some(error)));
    }

    /// Keeps the callers until the next answer or obstacle. Fails if there is none, and none returns.
    pub async fn begin_commit(&self) -> Result<()> {
        let mut progress = self.progress.subscribe();
        while !self.maybe_begin_commit() {
            let returned = timeout(RETURN_MAX, progress.wait_for(|progress| progress.callers > 0));
            if returned.await.is_err() {
                return Err(overloaded());
            }
        }
        Ok(())
    }

    /// Gives the result to all callers, also to later ones.
    pub fn answer(&self, mut result: WriteResult) {
        if let Ok((WriteAnswer::Done { waited, .. }, _)) = &mut result {
            *waited = QueueTime(self.progress.borrow().waited);
        }
        self.set_stage(Stage::Answered(result));
    }

    fn maybe_begin_commit(&self) -> bool {
        let mut has_begun = false;
        self.progress.send_if_modified(|progress| {
            has_begun = progress.callers > 0 || is_injected("commit-without-caller");
            if has_begun {
                progress.stage = Stage::Committing;
            }
            // No caller waits for this stage.
            false
        });
        has_begun
    }

    fn set_stage(&self, stage: Stage) {
        self.progress.send_modify(|progress| progress.stage = stage);
    }
}

impl Drop for PendingWrite {
    fn drop(&mut self) {
        if !self.progress.borrow().is_answered() {
            self.answer(Err(stopping(self.write.id)));
        }
    }
}

impl Caller {
    /// Returns the result, or a refusal in time before the deadline. Only a commit can take longer. Cancel-safe, but the write
    /// may have been applied.
    pub(crate) async fn wait(mut self) -> WriteResult {
        let reserve = RESERVE_MAX.min(self.until.saturating_duration_since(Instant::now()) / 2);
        let mut progress = self.progress.subscribe();

        let _ = timeout_at(self.until - reserve, progress.wait_for(Progress::is_answered)).await;
        let is_over = |progress: &Progress| matches!(progress.stage, Stage::Queued | Stage::Answered(_));
        let _ = timeout_at(self.until - reserve / 2, progress.wait_for(is_over)).await;

        loop {
            if let Some(result) = self.maybe_leave() {
                return result;
            }
            progress.changed().await.expect("the caller has a sender");
        }
    }

    /// `None` while the write commits.
    fn maybe_leave(&mut self) -> Option<WriteResult> {
        let mut result = None;
        self.has_left = self.progress.send_if_modified(|progress| {
            result = progress.result();
            progress.callers -= usize::from(result.is_some());
            result.is_some()
        });
        result
    }
}

impl Drop for Caller {
    fn drop(&mut self) {
        if !self.has_left {
            self.progress.send_modify(|progress| progress.callers -= 1);
        }
    }
}

impl Progress {
    fn is_answered(&self) -> bool {
        matches!(self.stage, Stage::Answered(_))
    }

    /// What a caller that leaves now is told.
    fn result(&self) -> Option<WriteResult> {
        match &self.stage {
            Stage::Queued => Some(Err(overloaded())),
            Stage::Preparing(Some(error)) => Some(Err(error.clone())),
            Stage::Preparing(None) => {
                Some(Err(Error::unavailable("a shard or key of the write", "it was not free in time")))
            }
            Stage::Committing => None,
            Stage::Answered(result) => Some(result.clone()),
        }
    }
}

pub(crate) fn stopping(request: RequestId) -> Error {
    Error::Unknown { request, reason: "the node is stopping".to_owned() }
}
