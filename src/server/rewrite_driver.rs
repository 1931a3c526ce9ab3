//! Returns the disk space of deleted and replaced values, by the rules of `health/rewrites.rs`.
//!
//! The sizes of the shards give a free lower bound for what the engine stores. Only if that bound promises a gain, the node lets
//! idle shards collect their old versions, empties its buffer, and counts the engine's pairs. A request always empties the
//! buffer, whose files can be much larger than the engine.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use quorate_base::env::files::{DiskFiles, Files as _};
use quorate_base::env::tasks::{TaskResult, background, offload};
use quorate_base::telemetry::process::memory_bytes;
use quorate_base::types::defrag::DefragAnswer;
use quorate_base::types::node::DiskSpace;
use quorate_base::types::shard::Size;
use quorate_cluster::node::members::identity::ENGINE;
use quorate_cluster::node::replicas::barrier::catch_up;
use quorate_cluster::node::replicas::checkpoint::Checkpoints;
use quorate_cluster::node::replicas::replica::Replica;
use quorate_storage::engine::disk::{DiskEngine, EngineKind, RewriteError};
use quorate_storage::engine::{BufferedEngine, Engine as _, EngineError};

use crate::health::disk_parts;
use crate::health::idle_shards::IdleShards;
use crate::health::rewrites::{Footprint, LastCopy, Obstacle, Occasion, Verdict, current_bytes};
use crate::health::space::Outlook;
use crate::host::Host;
use crate::host_cell::HostCell;
use crate::keys::watch_shard::reach;

const TICK: Duration = Duration::from_secs(1);
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The same while any disk of the cluster is low.
const LOW_CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Emptying the buffer costs a busy node some seconds, so periodic checks do it only this often.
const EMPTYING_INTERVAL: Duration = Duration::from_secs(240);
/// The same while the disk is nearly low. The count misses the collection of old versions until the buffer is emptied.
const LOW_EMPTYING_INTERVAL: Duration = Duration::from_secs(15);
/// Nodes delay a rewrite by different numbers of minutes, so that the voters of a shard rarely begin together.
const DELAYS: u64 = 5;
/// Collection begins within this time after the floors of a shard have risen.
const COLLECTION_WAIT: Duration = Duration::from_secs(2);
/// Ten minutes of history, and the time until its collection.
const RECOVERY_TIME: Duration = Duration::from_secs(14 * 60);
/// The pause after a copy has failed for another reason than its size.
const FAILURE_PAUSE: Duration = Duration::from_secs(600);
/// The copy has a cache of its own. It is given up when the node uses this much of its memory limit.
pub(crate) const MEMORY_PERCENT_MAX: u64 = 90;
/// A request raises the floors of the shards that have had no entry for this time.
const IDLE_TIME: Duration = Duration::from_secs(10);
const RAISED_AT_ONCE: usize = 64;
const RAISE_TIME_MAX: Duration = Duration::from_secs(3);
/// A checkpoint never ends if the disk has filled meanwhile.
const CHECKPOINT_WAIT_MAX: Duration = Duration::from_secs(30);

/// The engine of a node, and its surroundings.
pub(crate) struct RewriteTarget {
    pub(crate) buffer: Arc<BufferedEngine>,
    pub(crate) kind: EngineKind,
    pub(crate) directory: PathBuf,
    pub(crate) memory_limit_bytes: Option<u64>,
    pub(crate) checkpoints: Checkpoints,
}

struct Rewriter<'a> {
    host: &'a Host,
    target: RewriteTarget,
    engine: Arc<dyn DiskEngine>,
    stop: CancellationToken,
    last_copy: Option<LastCopy>,
    failed_copy: Option<LastCopy>,
    idle_shards: IdleShards,
    emptied_at: Option<Instant>,
    failed_at: Option<Instant>,
    /// The stored bytes while a rewrite is wanted.
    wanted: Option<Plateau>,
    /// The current bytes while the disk is low.
    shortage: Option<Plateau>,
    has_logged_obstacle: bool,
}

/// A number of bytes, and since when it has hardly fallen.
#[derive(Clone, Copy)]
struct Plateau {
    bytes: u64,
    since: Instant,
}

impl Plateau {
    /// Records a measurement, and returns the time since the last clear fall.
    fn update(plateau: &mut Option<Plateau>, bytes: u64) -> Duration {
        plateau.take_if(|plateau| bytes < plateau.bytes - plateau.bytes / 16);
        plateau.get_or_insert(Plateau { bytes, since: Instant::now() }).since.elapsed()
    }
}

/// Why a check has ended early.
enum Interruption {
    Obstacle(Obstacle),
    Stop,
    Engine(EngineError),
}

impl From<EngineError> for Interruption {
    fn from(error: EngineError) -> Interruption {
        Interruption::Engine(error)
    }
}

/// Runs until `stop`, or until the engine fails, which ends the node.
pub(crate) async fn run(node: HostCell, target: RewriteTarget, stop: CancellationToken) -> TaskResult {
    let host = node.get()?;
    let mut rewriter = Rewriter::new(host, target, stop.clone());
    host.disk.space.set_outlook(Outlook::Unknown);

    let mut checked_at = Instant::now();
    while stop.run_until_cancelled(sleep(TICK)).await.is_some() {
        let request = host.disk.defrags.waiting();
        let is_any_low =
            host.disk.space.is_nearly_low() || host.disk.space.others_low() || rewriter.shortage.is_some();
        let interval = if is_any_low { LOW_CHECK_INTERVAL } else { CHECK_INTERVAL };
        if request.is_none() && checked_at.elapsed() < interval {
            continue;
        }

        let mut answer = DefragAnswer::default();
        match rewriter.check(request.map_or(Occasion::Periodic, |request| request.occasion)).await {
            Ok(returned_bytes) => answer.returned_bytes = returned_bytes,
            Err(Interruption::Obstacle(obstacle)) => answer.obstacle = Some(obstacle.to_string()),
            Err(Interruption::Stop) => break,
            Err(Interruption::Engine(error)) => return Err(error.into()),
        }
        checked_at = Instant::now();

        if let Some(request) = request {
            answer.engine_bytes = rewriter.footprint().await.engine_bytes;
            let directory = rewriter.target.directory.clone();
            host.disk.space.set_parts(offload(move || disk_parts::measure(&directory)).await);
            host.disk.defrags.answer(request.last_ticket, answer);
        }
    }
    Ok(())
}

/// Lets an idle shard give up its old versions, also if another node leads it. After a failure, it keeps them.
async fn raise_floors(host: &Host, replica: Replica) {
    let until = Instant::now() + RAISE_TIME_MAX;
    let raising = async {
        reach(host, &replica, replica.time_ago(IDLE_TIME), until).await?;
        catch_up(replica.group(), &host.cluster.channel).await
    };
    let _ = timeout_at(until, raising).await;
}

impl<'a> Rewriter<'a> {
    fn new(host: &'a Host, target: RewriteTarget, stop: CancellationToken) -> Rewriter<'a> {
        Rewriter {
            host,
            engine: target.buffer.disk_engine().expect("the engine of a real node is on a disk"),
            target,
            stop,
            last_copy: None,
            failed_copy: None,
            idle_shards: IdleShards::default(),
            emptied_at: None,
            failed_at: None,
            wanted: None,
            shortage: None,
            has_logged_obstacle: false,
        }
    }

    /// Returns the gained bytes, or `None` if no rewrite is due.
    async fn check(&mut self, occasion: Occasion) -> Result<Option<u64>, Interruption> {
        // On a low disk, the buffer empties itself, and the leaders raise their floors.
        if occasion != Occasion::Periodic && !self.host.disk.space.is_low() {
            self.shrink_buffer().await?;
        }

        let footprint = self.footprint().await;
        let sizes =
            self.host.replicas.registry.shards().into_iter().map(|replica| replica.reader().row().size);
        let current_bytes = current_bytes(sizes.fold(Size::default(), Size::with));
        let on_data_disk = self.on_data_disk(footprint).await;
        self.update_outlook(&on_data_disk, current_bytes);

        let at_best = footprint.verdict(current_bytes, occasion);
        self.maybe_lend_reserve(&footprint, at_best).await?;
        if at_best != Verdict::NotWorthwhile || footprint.is_low || self.host.disk.space.others_low() {
            self.raise_idle_shards().await;
        }
        if at_best != Verdict::Rewrite {
            return self.decline(at_best);
        }

        let stored_bytes = self.stored_bytes(&footprint, occasion).await?;
        let footprint = self.footprint().await;
        let verdict = footprint.verdict(stored_bytes, occasion);
        if verdict != Verdict::Rewrite {
            self.wanted = None;
            let has_old_versions = stored_bytes > current_bytes / 2 * 3;
            let old_versions = Obstacle::OldVersions(self.host.disk.space.recovers_within());
            return if has_old_versions {
                Err(Interruption::Obstacle(old_versions))
            } else {
                self.decline(verdict)
            };
        }

        if occasion == Occasion::Periodic && !self.is_due(stored_bytes) {
            return Ok(None);
        }
        self.rewrite(&footprint, stored_bytes).await.map(Some)
    }

    /// With the free space of the engine's disk, which gets the copy.
    async fn footprint(&self) -> Footprint {
        let engine = Arc::clone(&self.engine);
        let directory = self.target.directory.join(ENGINE);
        Footprint {
            kind: self.target.kind,
            engine_bytes: offload(move || engine.file_bytes()).await,
            free_bytes: offload(move || DiskFiles.free_bytes(&directory).unwrap_or(0)).await,
            reserve_bytes: self.host.disk.space.reserve_bytes(),
            is_low: self.host.disk.space.is_low(),
            last_copy: self.last_copy,
            failed_copy: self.failed_copy,
            has_shards: !self.host.replicas.registry.shards().is_empty(),
        }
    }

    /// An engine that is linked to another disk returns no space to that of the data directory.
    async fn on_data_disk(&self, footprint: Footprint) -> Footprint {
        let directory = self.target.directory.clone();
        offload(move || {
            if disk_parts::is_same_disk(&directory, &directory.join(ENGINE)) {
                return footprint;
            }
            Footprint {
                engine_bytes: 0,
                free_bytes: DiskFiles.free_bytes(&directory).unwrap_or(0),
                ..footprint
            }
        })
        .await
    }

    fn update_outlook(&mut self, footprint: &Footprint, current_bytes: u64) {
        let space = &self.host.disk.space;
        if !footprint.is_low {
            self.shortage = None;
            return space.set_outlook(Outlook::Unknown);
        }

        let wait = RECOVERY_TIME.saturating_sub(Plateau::update(&mut self.shortage, current_bytes));
        let can_recover =
            footprint.can_recover(current_bytes, space.parts().map_or(0, |parts| parts.versions));
        // A full node takes no entries, so its versions never become old.
        let recovers = can_recover
            && !self.has_failed_recently()
            && !wait.is_zero()
            && space.disk_space() != DiskSpace::Full;
        space.set_outlook(if recovers { Outlook::RecoversWithin(wait) } else { Outlook::StaysLow });
    }

    async fn raise_idle_shards(&mut self) {
        let mut led = self.host.replicas.registry.shards_where(|replica| replica.leads());
        led.retain(|replica| self.host.check_space_of(replica, DiskSpace::Low).is_ok());
        self.idle_shards.raise(led).await;
    }

    /// A follower can fill its disk completely before its replicas have left.
    async fn maybe_lend_reserve(&self, footprint: &Footprint, at_best: Verdict) -> Result<(), EngineError> {
        if !footprint.is_low || footprint.has_shards || at_best == Verdict::NotWorthwhile {
            self.host.disk.space.lend_reserve(false);
        } else if matches!(at_best, Verdict::NoSpace { .. }) {
            self.host.disk.space.lend_reserve(true);
            let engine = Arc::clone(&self.engine);
            offload(move || engine.release_reserve()).await?;
        }
        Ok(())
    }

    /// Ends a check without a rewrite. That is an obstacle, unless none is needed.
    fn decline(&mut self, verdict: Verdict) -> Result<Option<u64>, Interruption> {
        self.wanted = None;
        let obstacle = match (self.host.disk.space.recovers_within(), verdict) {
            (Some(wait), _) => Some(Obstacle::OldVersions(Some(wait))),
            (None, Verdict::TooLarge) => Some(Obstacle::TooLarge),
            (None, Verdict::NoSpace { missing_bytes }) => Some(Obstacle::NoSpace { missing_bytes }),
            (None, Verdict::NotWorthwhile | Verdict::Rewrite) => {
                self.shortage.map(|_| Obstacle::NothingUnused)
            }
        };

        if let Some(reason) = obstacle.as_ref().filter(|_| !self.has_logged_obstacle) {
            warn!(%reason, "cannot return disk space now");
        }
        self.has_logged_obstacle = obstacle.is_some();
        obstacle.map_or(Ok(None), |obstacle| Err(Interruption::Obstacle(obstacle)))
    }

    /// The bytes of the engine's pairs, or a lower number that is already too high for a rewrite.
    async fn stored_bytes(&mut self, footprint: &Footprint, occasion: Occasion) -> Result<u64, Interruption> {
        let bytes_max = footprint.room();
        let is_nearly_low = self.host.disk.space.is_nearly_low();
        let interval = if is_nearly_low { LOW_EMPTYING_INTERVAL } else { EMPTYING_INTERVAL };
        let mut plateau = None;
        loop {
            if occasion != Occasion::Periodic || self.emptied_at.is_none_or(|at| at.elapsed() >= interval) {
                self.empty_buffer().await?;
            }
            let engine = Arc::clone(&self.engine);
            let bytes = self.in_steps(move || engine.count_some(bytes_max)).await??;

            // An administrator waits for a collection that the request has begun.
            if occasion != Occasion::Requested || Plateau::update(&mut plateau, bytes) >= COLLECTION_WAIT {
                return Ok(bytes);
            }
            sleep(COLLECTION_WAIT).await;
        }
    }

    /// Removes the files of the buffer, except those with versions that are still kept.
    async fn shrink_buffer(&mut self) -> Result<(), Interruption> {
        let host = self.host;
        let shards = host.replicas.registry.shards();
        for some in shards.chunks(RAISED_AT_ONCE) {
            let raising: Vec<_> = some.iter().map(|replica| raise_floors(host, replica.clone())).collect();
            self.stop.run_until_cancelled(join_all(raising)).await.ok_or(Interruption::Stop)?;
        }
        self.empty_buffer().await?;

        // A checkpoint removes files only after its answer, so wait for the next one too.
        let flush = self.target.checkpoints.as_flush();
        for _ in 0..2 {
            let _ = self.stop.run_until_cancelled(timeout(CHECKPOINT_WAIT_MAX, flush())).await;
        }
        Ok(())
    }

    async fn empty_buffer(&mut self) -> Result<(), Interruption> {
        let buffer = Arc::clone(&self.target.buffer);
        match offload(move || buffer.flush()).await {
            Ok(()) | Err(EngineError::NoSpace) => {}
            Err(error) => return Err(error.into()),
        }

        let buffer = Arc::clone(&self.target.buffer);
        let last = buffer.last_file();
        self.in_steps(move || buffer.insert_some_up_to(last).map(|is_done| is_done.then_some(()))).await??;
        self.emptied_at = Some(Instant::now());
        Ok(())
    }

    /// With enough space, a rewrite waits for the end of a collection. Otherwise a second one would have to follow.
    fn is_due(&mut self, stored_bytes: u64) -> bool {
        let delay = CHECK_INTERVAL * (1 + self.host.identity.node.0 % DELAYS) as u32;
        let has_waited = Plateau::update(&mut self.wanted, stored_bytes) >= delay;
        (self.host.disk.space.is_nearly_low() || has_waited) && !self.has_failed_recently()
    }

    fn has_failed_recently(&self) -> bool {
        self.failed_at.is_some_and(|at| at.elapsed() < FAILURE_PAUSE)
    }

    async fn rewrite(&mut self, before: &Footprint, stored_bytes: u64) -> Result<u64, Interruption> {
        info!(engine_bytes = before.engine_bytes, stored_bytes, "rewriting the engine");
        let began = Instant::now();
        self.wanted = None;
        if let Err(error) = self.copy(before.free_bytes_min()).await? {
            return Err(self.record_failure(error, stored_bytes).await);
        }

        let engine_bytes = self.footprint().await.engine_bytes;
        self.last_copy = Some(LastCopy { stored_bytes, file_bytes: engine_bytes });
        self.failed_copy = None;
        self.failed_at = None;
        info!(engine_bytes, duration_ms = began.elapsed().as_millis() as u64, "engine rewritten");
        Ok(before.engine_bytes.saturating_sub(engine_bytes))
    }

    async fn copy(&self, free_bytes_min: u64) -> Result<Result<(), RewriteError>, Interruption> {
        let engine = Arc::clone(&self.engine);
        let memory_limit = self.target.memory_limit_bytes;
        let step = move || {
            if engine.has_copy()
                && memory_limit.is_some_and(|limit| memory_bytes() > Some(limit / 100 * MEMORY_PERCENT_MAX))
            {
                return Err(RewriteError::Copy("the node is near its memory limit".to_owned()));
            }
            engine.rewrite_some(free_bytes_min).map(|is_done| is_done.then_some(()))
        };

        self.host.disk.space.set_rewriting(true);
        let copied = self.in_steps(step).await;
        let engine = Arc::clone(&self.engine);
        offload(move || engine.cancel_rewrite()).await;
        self.host.disk.space.set_rewriting(false);
        copied
    }

    async fn record_failure(&mut self, error: RewriteError, stored_bytes: u64) -> Interruption {
        let obstacle = match error {
            RewriteError::Engine(error) => return error.into(),
            RewriteError::Copy(_) => {
                self.failed_at = Some(Instant::now());
                Obstacle::Failed(error.to_string())
            }
            RewriteError::NoSpace => {
                // Measured again, since another program may have taken the space.
                let mut footprint = self.footprint().await;
                self.failed_copy = Some(LastCopy::failed(stored_bytes, footprint.room()));
                footprint.failed_copy = self.failed_copy;
                match footprint.verdict(stored_bytes, Occasion::Forced) {
                    Verdict::NoSpace { missing_bytes } => Obstacle::NoSpace { missing_bytes },
                    Verdict::Rewrite | Verdict::NotWorthwhile | Verdict::TooLarge => {
                        Obstacle::Failed(error.to_string())
                    }
                }
            }
        };
        warn!(reason = %obstacle, "rewrite of the engine given up");
        Interruption::Obstacle(obstacle)
    }

    /// Repeats a blocking step until it has a result. A step always completes, since the engine is closed after this task.
    async fn in_steps<T: Send + 'static, E: Send + 'static>(
        &self,
        step: impl Fn() -> Result<Option<T>, E> + Clone + Send + 'static,
    ) -> Result<Result<T, E>, Interruption> {
        while !self.stop.is_cancelled() {
            let step = step.clone();
            let result =
                if self.host.disk.space.is_low() { offload(step).await } else { background(step).await };
            if let Some(result) = result.transpose() {
                return Ok(result);
            }
        }
        Err(Interruption::Stop)
    }
}
