//! Checks disk space regularly, and applies the limits of `server/health/space.rs`.

use std::collections::BTreeMap;
use std::future::ready;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use tokio::sync::oneshot;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{AppendRequest, AppendResponse, Channel, Route, SnapshotHeader};
use quorate_base::env::files::Files;
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::{TaskResult, TaskSet, offload};
use quorate_base::telemetry::metrics;
use quorate_base::types::log::{LogEntry, Payload, Vote};
use quorate_base::types::node::DiskSpace;
use quorate_base::types::{GroupId, NodeId};
use quorate_cluster::node::members::member_list::Members;
use quorate_cluster::node::replicas::boot::Stores;
use quorate_cluster::node::replicas::registry::Registry;
use quorate_cluster::raft::Group;
use quorate_storage::machine::Membership;

use crate::health::copies::{IncomingCopy, Need};
use crate::health::space::{Space, transfer_order};

/// How often disk space is checked. Writes between two checks must fit in a quarter of the reserve.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long a node has to take over leadership before the next one is asked.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(1);

/// Checks the disk space of this node and the others ten times a second, maintains the reserved file, and
/// transfers leadership while this node is low on space. Returns after the first check, since the space counts as unlimited
/// until then.
pub(crate) async fn watch(
    stores: &Stores,
    (files, path): (Arc<dyn Files>, PathBuf),
    space: Arc<Space>,
    (members, channel): (&Arc<Members>, &Arc<dyn Channel>),
    this_node: NodeId,
    tasks: &mut TaskSet,
) {
    let (engine, wal, checkpoints) = (stores.engine(), stores.wal(), stores.checkpoints.clone());
    let registry = Arc::clone(&stores.registry);
    let (members, channel) = (Arc::clone(members), Arc::clone(channel));
    let (checked, first_check) = oneshot::channel();
    tasks.spawn("space", move |stop: CancellationToken| async move {
        let mut checked = Some(checked);
        let mut ticks = interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut last_asked, mut next) = (BTreeMap::new(), Instant::now());
        while stop.run_until_cancelled(ticks.tick()).await.is_some() {
            let (checked_path, engine, reserved_bytes) =
                (path.clone(), engine.clone(), space.reserved_file_bytes());
            let files = Arc::clone(&files);
            let read_disk = move || {
                let set_aside = engine.set_aside(reserved_bytes);
                let free = files.free_bytes(&checked_path)?;
                let merge = engine.tables().map_or(0, |tables| tables.overdue_merge_bytes());
                std::io::Result::Ok((free, set_aside, merge, files.capacity_bytes(&checked_path)?))
            };
            let (free, set_aside, merge, capacity) = offload(read_disk).await?;
            let before = space.disk_space();
            space.set_overdue_merge(merge);
            space.update(free, space.usable(set_aside, wal.can_grow(free)));
            log_change(before, &space);
            space.set_capacity(capacity);
            checkpoints.set_spare_disk_bytes(space.spare_bytes());
            metrics::free_space(space.free_bytes());
            if let Some(checked) = checked.take() {
                let _ = checked.send(());
            }

            let other_nodes = members.list().into_iter().map(|member| member.id);
            let other_nodes: Vec<_> = other_nodes.filter(|node| *node != this_node).collect();
            let lacks = |node: &NodeId| {
                channel.disk_space(*node).is_some_and(|disk_space| disk_space != DiskSpace::Enough)
            };
            space.set_others_low(other_nodes.iter().any(lacks));
            match space.disk_space() {
                DiskSpace::Enough => last_asked.clear(),
                DiskSpace::Low | DiskSpace::Full if Instant::now() < next => {}
                DiskSpace::Low | DiskSpace::Full => {
                    next = Instant::now() + TRANSFER_INTERVAL;
                    transfer_leaders(&registry, &channel, this_node, &mut last_asked).await;
                }
            }
        }
        TaskResult::Ok(())
    });

    // If the check fails, its task ends the node.
    let _ = first_check.await;
}

fn log_change(before: DiskSpace, space: &Space) {
    let has_enough = space.disk_space() == DiskSpace::Enough;
    if has_enough == (before == DiskSpace::Enough) {
        return;
    }

    let free_bytes = space.free_bytes();
    let reserve_bytes = space.reserve_bytes();
    if has_enough {
        info!(free_bytes, reserve_bytes, "free disk space is above the reserve again; accepting puts");
    } else if free_bytes >= reserve_bytes {
        let needed_bytes = space.needed_bytes();
        warn!(
            free_bytes,
            needed_bytes, "too little free disk space to merge the engine's files; refusing puts"
        );
    } else {
        warn!(free_bytes, reserve_bytes, "free disk space is below the reserve; refusing puts");
    }
}

/// Transfers leadership of all shards led here to replicas with enough disk space, where there are any.
/// `last_asked` contains the node asked last for each group.
async fn transfer_leaders(
    registry: &Registry,
    channel: &Arc<dyn Channel>,
    this_node: NodeId,
    last_asked: &mut BTreeMap<GroupId, NodeId>,
) {
    for group in registry.groups() {
        if group.leading().is_err() || group.id() == GroupId::Placement {
            continue;
        }
        let mut candidates: Vec<NodeId> = group.membership().nodes.into_values().collect();
        candidates.retain(|node| *node != this_node && channel.disk_space(*node) == Some(DiskSpace::Enough));
        // A node that cannot take over is rejected at once, and the next one is tried. If a node does not
        // become leader after all, the next check finds out.
        for node in transfer_order(candidates, last_asked.get(&group.id()).copied()) {
            if group.transfer_leader(Some(node)).await.is_ok() {
                info!(group = %group.id(), to = %node, "low disk space, leadership transferred");
                last_asked.insert(group.id(), node);
                break;
            }
        }
    }
}

/// Rejects a request if this node has less disk space than needed.
pub(crate) fn check_disk_space(space: &Space, needed: DiskSpace) -> Result<()> {
    match space.disk_space() >= needed {
        true => Ok(()),
        false => Err(Error::NoSpace { free_bytes: space.free_bytes() }),
    }
}

/// Passes entries to a shard's replica until the disk is full. Then the stream ends with an error and the
/// leader retries later. Entries of the placement group are always accepted, since they are small.
pub(crate) fn while_disk_is_not_full(
    space: Arc<Space>,
    route: Route,
    requests: BoxStream<'static, AppendRequest>,
    take: impl FnOnce(BoxStream<'static, AppendRequest>) -> BoxStream<'static, Result<AppendResponse>>,
) -> BoxStream<'static, Result<AppendResponse>> {
    if route.group == GroupId::Placement {
        return take(requests);
    }
    let rejection = Arc::new(OnceLock::new());
    let rejection_sink = Arc::clone(&rejection);
    let requests = requests.take_while(move |request| {
        // Blank and membership entries are small, and no shard could elect a leader without them.
        let is_command = |entry: &LogEntry| matches!(entry.payload, Payload::Command(_));
        let disk_space = match request.entries.iter().any(is_command) {
            true => check_disk_space(&space, DiskSpace::Low),
            false => Ok(()),
        };
        ready(disk_space.map_err(|error| rejection_sink.set(error)).is_ok())
    });
    let end = stream::iter([()]).filter_map(move |()| ready(rejection.get().cloned().map(Err)));
    take(requests.boxed()).chain(end).boxed()
}

/// Receives and installs a snapshot within the limits of `copies.rs`. `started` is the start of the node.
pub(crate) async fn install_if_it_fits(
    space: Arc<Space>,
    group: Group,
    header: SnapshotHeader,
    started: Instant,
    chunks: BoxStream<'static, Result<Bytes>>,
) -> Result<Vote> {
    check_disk_space(&space, DiskSpace::Enough)?;
    let copy = IncomingCopy {
        group: group.id(),
        need: need_of(&group, &header),
        first_spare_bytes: space.spare_bytes(),
        received_bytes: 0,
    };
    if !space.aborted_copies.locked().may_begin(copy, started.elapsed()) {
        return Err(Error::NoSpace { free_bytes: space.free_bytes() });
    }

    let copy = Arc::new(Mutex::new(copy));
    let chunks = while_copy_fits(Arc::clone(&space), Arc::clone(&copy), chunks);
    let installed = group.install(header, chunks).await;

    // fjall cannot use the reserved file for a copy, so it can find the disk full while the chunks still seem to fit.
    let copy = *copy.locked();
    let IncomingCopy { group, received_bytes, .. } = copy;
    if matches!(installed, Err(Error::NoSpace { .. })) {
        warn!(%group, received_bytes, "too little disk space for the copy of a shard; it is removed, and waits for more space");
        space.aborted_copies.locked().add(copy, started.elapsed());
    } else if installed.is_ok() {
        info!(%group, received_bytes, "received a copy from the leader");
    }
    installed
}

/// Counts the chunks, and replaces them by an error when the copy has too little space.
fn while_copy_fits(
    space: Arc<Space>,
    copy: Arc<Mutex<IncomingCopy>>,
    chunks: BoxStream<'static, Result<Bytes>>,
) -> BoxStream<'static, Result<Bytes>> {
    let check = move |chunk: Result<Bytes>| {
        let mut copy = copy.locked();
        copy.received_bytes += chunk.as_ref().map_or(0, Bytes::len) as u64;
        if copy.fits(space.spare_bytes(), space.disk_space()) {
            chunk
        } else {
            Err(Error::NoSpace { free_bytes: space.free_bytes() })
        }
    };
    chunks.map(check).boxed()
}

/// A membership that cannot be decoded fails later, when the snapshot is installed.
fn need_of(group: &Group, header: &SnapshotHeader) -> Need {
    if group.applied().borrow().is_some() {
        return Need::Behind;
    }

    let voters =
        Membership::decode(&header.membership).map(|membership| membership.voters).unwrap_or_default();
    if voters.iter().any(|set| set.contains(&header.route.to)) { Need::Voter } else { Need::Optional }
}
