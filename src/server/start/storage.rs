//! The fourth stage of a start: opens the engine, which can take a minute, and plans the stores on top of it.

use std::sync::Arc;

use tokio::join;
use tokio::time::Instant;
use tracing::{info, warn};

use quorate_base::env::open_files;
use quorate_base::env::tasks::offload;
use quorate_cluster::node::members::identity::DataDirectory;
use quorate_cluster::node::members::layout::layout;
use quorate_cluster::node::replicas::boot::Boot;
use quorate_cluster::node::routing::round_trips::RoundTrips;
use quorate_cluster::raft;
use quorate_storage::engine::disk::EngineKind;
use quorate_storage::engine::{BufferedEngine, buffer, disk, rewrite};
use quorate_storage::shard::ChangeLimits;
use quorate_storage::wal::{self, Wal};

use crate::health::space::Space;
use crate::rewrite_driver;
use crate::start::membership::Membership;
use crate::start::process::{Process, exit_on_failure};
use crate::start::sizes::Sizes;
use crate::start::start_error::{StartError, internal};
use crate::start::timeouts;

/// The open engine, and what was measured while it was opened.
pub(super) struct Storage {
    pub(super) engine: Arc<BufferedEngine>,
    pub(super) kind: EngineKind,
    /// The distances to other nodes; `None` on a node without a region.
    pub(super) round_trips: Option<Arc<RoundTrips>>,
}

impl Storage {
    pub(super) async fn open(process: &Process, membership: &Membership) -> Result<Storage, StartError> {
        let began = Instant::now();

        // The log is opened after the engine, but read at the same time.
        let files = Arc::clone(&process.machine.files);
        let log = membership.directory.wal();
        let reading = offload(move || Wal::read_ahead(files.as_ref(), &log));
        let opening = open_engine(process, &membership.directory);
        let (opened, (), round_trips) = join!(opening, reading, measure_round_trips(process, membership));
        let (engine, kind) = opened?;
        let round_trips = round_trips?;

        info!(engine = %kind, duration_ms = began.elapsed().as_millis() as u64, "engine opened");
        warn_of_rewrites(kind, &process.sizes, process.memory_limit_bytes);
        Ok(Storage { engine, kind, round_trips })
    }

    /// What is needed to open the log and the replicas.
    pub(super) fn boot(&self, process: &Process, membership: &Membership) -> Boot {
        let Process { options, sizes, machine, .. } = process;
        let raft = raft::Options {
            heartbeat: options.heartbeat_interval,
            election_timeout_min: options.election_timeout_min,
            election_timeout_max: options.election_timeout_max,
            entries_kept: options.log_entries_kept,
            ..Default::default()
        };

        Boot {
            node: membership.identity.node,
            layout: layout(&membership.formed),
            acknowledged: membership.acknowledged.clone(),
            directory: membership.directory.path().to_path_buf(),
            wal_directory: membership.directory.wal(),
            engine: self.engine.clone(),
            checkpoint_interval: options.checkpoint_interval,
            files: Arc::clone(&machine.files),
            clock: machine.clock.clone(),
            channel: Arc::clone(&process.channel),
            wal: wal::Options {
                segment_bytes: options.log_segment_bytes.0,
                spare_segments: options.log_spare_segments as usize,
                segments_max: open_files::shares().log_segments,
                cache_bytes: sizes.log_cache_bytes as usize,
                ..Default::default()
            },
            raft: timeouts::adapt(raft, self.round_trips.as_ref().map(|all| all.longest())),
            changes: ChangeLimits::within(process.memory_limit_bytes.unwrap_or(u64::MAX)),
            collectors: sizes.collectors,
            consensus: process.consensus.handle(),
            fail: exit_on_failure(),
        }
    }
}

async fn open_engine(
    process: &Process,
    directory: &DataDirectory,
) -> Result<(Arc<BufferedEngine>, EngineKind), StartError> {
    let Process { options, sizes, machine, .. } = process;
    let path = directory.engine();
    let reserved_bytes = Space::new(options.free_space_reserve_bytes.0).reserved_file_bytes();
    let buffer = buffer::Options::within(reserved_bytes, sizes.merged_bytes);
    let buffer = buffer::Options { kept_files: open_files::shares().kept_files, ..buffer };
    let wanted = rewrite::Wanted { kind: options.engine, is_rewritten: options.rewrite_engine };
    let options = disk::Options { cache_bytes: sizes.cache_bytes };

    let open = move || {
        let kind = rewrite::prepare(&path, wanted, &options)?;
        BufferedEngine::on_disk(&path, &options, &buffer).map(|engine| (engine, kind))
    };
    let (mut engine, kind) = offload(open).await?;
    if let Some(delay) = machine.read_delay.clone() {
        engine = engine.with_read_delay(delay);
    }

    let fail = exit_on_failure();
    let watched = engine.watch(move |why| fail(why));
    watched.map_err(|error| StartError::Internal(format!("start the engine's watchdog: {error}")))?;
    Ok((Arc::new(engine), kind))
}

async fn measure_round_trips(
    process: &Process,
    membership: &Membership,
) -> Result<Option<Arc<RoundTrips>>, StartError> {
    if !process.options.labels.0.contains_key("region") {
        return Ok(None);
    }

    let files = Arc::clone(&process.machine.files);
    let path = membership.directory.path().to_path_buf();
    let me = membership.identity.node;
    let members = Arc::clone(&membership.members);
    let channel = Arc::clone(&process.channel);
    let opened = offload(move || RoundTrips::open((files, &path), me, members, channel)).await;

    let round_trips = opened.map_err(|error| internal(format!("read the saved round trips: {error}")))?;
    round_trips.measure().await;
    Ok(Some(Arc::new(round_trips)))
}

fn warn_of_rewrites(kind: EngineKind, sizes: &Sizes, limit_bytes: Option<u64>) {
    let needed_bytes = (sizes.rewrite_bytes / rewrite_driver::MEMORY_PERCENT_MAX).saturating_mul(100);
    if kind == EngineKind::Sled && limit_bytes.is_some_and(|limit| needed_bytes > limit) {
        warn!(
            limit_bytes,
            needed_bytes,
            "the node may lack the memory to return disk space; raise its memory limit or lower --cache-bytes"
        );
    }
}
