//! Answers requests for stored keys: finds the shard, asks the local replica or the leader, and retries.
//!
//! The local replica answers reads, after a round trip to its leader for linearizable ones. Writes go to the leader and
//! are forwarded at most once. Each attempt looks up the shard again.
//!
//! A request whose shard has lost its majority fails at once, and so do those that wait at that moment.
//!
//! A batch read sends requests to all its shards, until none of its keys has changed meanwhile. A scan is answered by one
//! shard, and `scan_driver.rs` or the caller continues with the rest of the range.

use std::collections::BTreeMap;
use std::future::{pending, ready};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all, try_join_all};
use tokio::time::{Instant, sleep, timeout_at};

use quorate_api::error::{Error, Result};
use quorate_api::wire::convert::kv::check_batch_answer;
use quorate_api::wire::request::{
    BatchGet, CheckRanges, ConsistentSnapshot, Get, HoldAction, HoldKeys, InternalRequest, KeyRequest,
    KeyResponse, RangeAction, ReadChanges, Scan, ScanMoment, TypedRequest,
};
use quorate_base::env::rng::Randomness;
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::{maybe_preempt, offload};
use quorate_base::injected::is_injected;
use quorate_base::types::keyspace::is_inside_whole;
use quorate_base::types::node::DiskSpace;
use quorate_base::types::report::AFTER_0_11_FEATURE_LEVEL;
use quorate_base::types::request::{Mutation, ReadKind, Write, WriteAnswer};
use quorate_base::types::rights::KeyAccess;
use quorate_base::types::{Key, KeyRange, RequestId, ShardId, Timestamp, number};
use quorate_client::batch_read::BatchRead;
use quorate_cluster::node::replicas::key_waits::HOLD_MAX;
use quorate_cluster::node::replicas::replica::Replica;
use quorate_cluster::node::replicas::reservations::Claim;
use quorate_cluster::node::replicas::writes::Turn;
use quorate_storage::shard::repetition;

use crate::access::rights::AuthorizedRequest;
use crate::admission::growth::Growth;
use crate::host::{Disk, Host};
use crate::keys::transactions::Extent;
use crate::keys::{scan_part, transactions, watch_shard};
use crate::memory::abandoned::Waiting;
use crate::memory::room::{Part, read_part};
use crate::request::context::Context;
use crate::request::forward::Local;
use crate::request::repeat::{Repeatable, repeat};

/// Attempts of a batch read before it delays writes of its keys.
const ATTEMPTS_WITHOUT_DELAY: usize = 2;
/// Nodes report every second.
const FEATURE_LEVEL_WAIT: Duration = Duration::from_secs(5);

/// Answers a request for stored keys if the caller has the right.
pub(crate) fn serve_keys<'a>(
    host: &'a Host,
    request: KeyRequest,
    context: Context<'a>,
) -> BoxFuture<'a, Result<KeyResponse>> {
    match AuthorizedRequest::check(context.subject, request) {
        Ok(request) => serve_authorized(host, request, context),
        Err(error) => ready(Err(error)).boxed(),
    }
}

pub(crate) fn serve_authorized<'a>(
    host: &'a Host,
    request: AuthorizedRequest,
    context: Context<'a>,
) -> BoxFuture<'a, Result<KeyResponse>> {
    let mut request = request.into_inner();
    if let Err(error) = check_available(host, &request) {
        return ready(Err(error)).boxed();
    }

    let repeatable = match &request {
        KeyRequest::BatchGet(get) => return serve_batch(host, get.clone(), context).boxed(),
        // The caller repeats it, maybe at another node.
        KeyRequest::WatchShard(_) => return async move { attempt(host, &request, context).await }.boxed(),
        KeyRequest::Write(write) => Repeatable::Write(write.id),
        KeyRequest::Get(_)
        | KeyRequest::Scan(_)
        | KeyRequest::ReadChanges(_)
        | KeyRequest::CheckRanges(_)
        | KeyRequest::KeyHistory(_)
        | KeyRequest::RaiseTimestamp(_)
        | KeyRequest::HoldHistory(_)
        | KeyRequest::BeginHistory(_) => Repeatable::Read,
    };

    let budget = if context.is_forwarded {
        &host.admission.budgets.forwarded_requests
    } else {
        &host.admission.budgets.requests
    };
    let waiting =
        if let KeyRequest::Write(write) = &mut request { Waiting::for_write(budget, write) } else { None };

    Box::pin(async move {
        // In this order, the request is dropped first, so that a write which has ended does not count.
        let _waiting = waiting;
        let mut request = request;
        if let KeyRequest::Write(write) = &mut request
            && write.operations().iter().any(Mutation::has_ttl_origin)
            && !all_store_ttl_origins(host, context.until).boxed().await
        {
            write.operations_mut().iter_mut().for_each(Mutation::remove_ttl_origin);
        }

        let lost = host.readiness.majority_lost(|| check_majority(host, &request));
        let response = repeat(repeatable, context, lost, || attempt(host, &request, context)).await?;

        if let (KeyRequest::Write(write), KeyResponse::Write(answer, _)) = (&request, &response)
            && !context.is_forwarded
        {
            host.diagnostics.conditions.count_write(write, answer);
        }
        match &request {
            KeyRequest::Write(write) => with_numbers(host, write, response, context).await,
            _ => Ok(response),
        }
    })
}

/// A restore often follows the start of a new cluster, whose nodes learn their feature level only with the first reports.
async fn all_store_ttl_origins(host: &Host, deadline: Instant) -> bool {
    let members = &host.cluster.members;
    let until = Instant::now() + FEATURE_LEVEL_WAIT.min((deadline - Instant::now()) / 2);
    while members.feature_level() == 0 && Instant::now() < until {
        sleep(FEATURE_LEVEL_WAIT / 100).await;
    }
    members.all_support(AFTER_0_11_FEATURE_LEVEL)
}

/// Refuses a request that the cluster cannot answer now.
fn check_available(host: &Host, request: &KeyRequest) -> Result<()> {
    if let KeyRequest::Write(write) = request {
        if write.has_ranges() {
            transactions::check_ranges(&host.cluster, write)?;
        }
        transactions::check_majorities(host, write)?;
    }

    if is_for_any_replica(request) { Ok(()) } else { check_majority(host, request) }
}

async fn serve_batch(host: &Host, get: BatchGet, context: Context<'_>) -> Result<KeyResponse> {
    if get.keys.is_empty() {
        return Err(Error::invalid("keys", "must not be empty"));
    }

    let action = if get.delays_writes {
        Some(HoldAction::DelayWrites(get.delay_id))
    } else {
        get.delay_id.map(HoldAction::EndDelay)
    };
    if let Some(action) = action
        && !is_injected("hot-key-not-delayed")
    {
        change_delay(host, &get.keys, action, context).boxed().await;
    }

    let batch = Mutex::new(BatchRead::new(get.clone()));
    let request = KeyRequest::BatchGet(get);
    let lost = host.readiness.majority_lost(|| check_majority(host, &request));
    repeat(Repeatable::Read, context, lost, || read_together(host, &batch, context).boxed()).await?;

    let (found, answered) = batch.into_inner().expect("nothing panics under this lock").into_results();
    Ok(KeyResponse::BatchGet(found, answered))
}

/// Delays writes for a transaction, or ends that. After a failure, the transaction may need another run, or the delay ends by itself.
async fn change_delay(host: &Host, keys: &[Key], action: HoldAction, context: Context<'_>) {
    // A caller who may only read must not slow down writers.
    let writable = keys.iter().filter(|key| context.subject.rights.has_key(KeyAccess::Write, key));
    let mut parts: BTreeMap<Option<ShardId>, Vec<Key>> = BTreeMap::new();
    for key in writable {
        parts.entry(host.cluster.locate_shard(key).map(|shard| shard.id)).or_default().push(key.clone());
    }
    let parts: Vec<Vec<Key>> = parts.into_values().collect();

    let read = RequestId::new(host.clock.wall_ms(), Randomness.bytes());
    hold_all(host, (read, &parts), action, context).await;
}

/// Like [`serve_keys`], for a caller that needs the answer to one kind of request.
pub(crate) async fn ask_keys<A>(
    host: &Host,
    request: TypedRequest<A, KeyRequest>,
    context: Context<'_>,
) -> Result<A> {
    let (request, answer_of) = request.split();
    answer_of(serve_keys(host, request, context).await?)
}

/// Reads the new numbers of a write that adds to numbers, if its answer lacks them: a leader has release 0.11.0 or earlier, or
/// an earlier attempt has committed. They are the values at the version of the write, so a repeated request gets the same
/// ones. The node that has forwarded a write reads them, since it reaches all shards.
async fn with_numbers(
    host: &Host,
    write: &Write,
    written: KeyResponse,
    context: Context<'_>,
) -> Result<KeyResponse> {
    let mut keys = write.added_keys().peekable();
    if context.is_forwarded || keys.peek().is_none() {
        return Ok(written);
    }

    match written {
        KeyResponse::Write(WriteAnswer::Done { version, deleted, resume, numbers, waited }, answered)
            if numbers.len() != write.added_keys().count() =>
        {
            let numbers = try_join_all(keys.map(|key| number_at(host, key, version, context))).await;
            // The write has been applied, so the error must not say that it had no effect.
            let numbers = numbers.map_err(|error| Error::Unknown {
                request: write.id,
                reason: format!("the new number could not be read: {error}"),
            })?;
            Ok(KeyResponse::Write(WriteAnswer::Done { version, deleted, resume, numbers, waited }, answered))
        }
        other => Ok(other),
    }
}

async fn number_at(host: &Host, key: &Key, version: Timestamp, context: Context<'_>) -> Result<i64> {
    // A forwarded get costs a fraction of a forwarded scan, but finds only the newest value.
    if host.replicas.registry.shard_of(key).is_err() {
        let (request, answer_of) =
            KeyRequest::get(Get { key: key.clone(), read: ReadKind::Linearizable }).split();
        let newest =
            attempt(host, &request, context).await.and_then(answer_of).ok().and_then(|(found, _)| found);
        let written = newest.filter(|newest| newest.version == version);
        if let Some(number) = written.and_then(|written| number::parse(&written.value)) {
            return Ok(number);
        }
    }

    let scan = Scan {
        range: KeyRange::of_key(key),
        keys_max: 1,
        bytes_max: u32::MAX,
        reverse: false,
        keys_only: false,
        read: ReadKind::Linearizable,
        snapshot: Some(ConsistentSnapshot::at(version)),
        moment: ScanMoment::PerShard,
        skips_etcd: false,
    };
    let (request, answer_of) = KeyRequest::scan(scan).split();
    let page = repeat(Repeatable::Read, context, pending(), || attempt(host, &request, context)).await;
    let items = answer_of(page?)?.items;

    // An older value is not the result of this write.
    let written = items.first().filter(|item| item.versioned.version == version);
    let number = written.and_then(|item| number::parse(&item.versioned.value));
    number.ok_or_else(|| Error::Internal(format!("key {} has no number of this write", key.escape_ascii())))
}

/// Whether a replica can answer the request without its leader.
fn is_for_any_replica(request: &KeyRequest) -> bool {
    let continues_snapshot = matches!(request, KeyRequest::Scan(scan) if scan.snapshot.is_some());
    continues_snapshot || request.is_weak_read()
}

fn check_majority(host: &Host, request: &KeyRequest) -> Result<()> {
    match request {
        KeyRequest::BatchGet(get) => get.keys.iter().try_for_each(|key| host.readiness.check_majority(key)),
        request => request.anchor().map_or(Ok(()), |anchor| host.readiness.check_majority(&anchor.key())),
    }
}

/// Makes one attempt of a request for one shard. Looks up the shard and its replica each time, since they may
/// have changed.
pub(super) async fn attempt(host: &Host, request: &KeyRequest, context: Context<'_>) -> Result<KeyResponse> {
    let anchor = request.anchor().ok_or_else(|| Error::Internal("the request has no key".to_string()))?;
    let forwarded = || TypedRequest::from(request.clone());
    let here = |replica: Replica| async move {
        maybe_preempt().await;
        match replica.group().leading() {
            Err(error @ Error::NotLeader { leader: Some(_), .. })
                if !context.is_forwarded && needs_leader(&host.disk, &replica, request) =>
            {
                return Local::OrAtLeader(Err(error));
            }
            Ok(_) | Err(_) => {}
        }

        let answer = answer_here(host, &replica, request, context.until).await;
        if request.read_kind().is_some() {
            Local::of_read(&replica, answer)
        } else {
            Local::OrAtLeader(answer)
        }
    };

    host.answer(&anchor.key(), forwarded, context, here).await
}

/// Whether only the leader can answer. It answers linearizable reads too while the disk here is full: then this replica
/// accepts no entries and might wait forever for the read position. And only a leader can start a lasting consistent
/// snapshot on a shard without recent writes.
fn needs_leader(disk: &Disk, replica: &Replica, request: &KeyRequest) -> bool {
    match request.read_kind() {
        None => true,
        Some(ReadKind::Follower) => {
            matches!(request, KeyRequest::WatchShard(_))
                && (disk.space.disk_space() == DiskSpace::Full || replica.is_lagging())
        }
        Some(ReadKind::Linearizable | ReadKind::MaxStaleness(_) | ReadKind::After(_) | ReadKind::At(_)) => {
            let needs_fresh_timestamp =
                matches!(request, KeyRequest::Scan(scan) if replica.needs_fresh_timestamp(scan));
            needs_fresh_timestamp || disk.space.disk_space() == DiskSpace::Full
        }
    }
}

async fn answer_here(
    host: &Host,
    replica: &Replica,
    request: &KeyRequest,
    until: Instant,
) -> Result<KeyResponse> {
    if let Some(at) = request.read_kind().and_then(ReadKind::at) {
        watch_shard::reach(host, replica, at, until).boxed().await?;
    }

    match request {
        KeyRequest::Get(get) => {
            let (found, answered) = replica.get(get.clone()).await?;
            Ok(KeyResponse::Get(found, answered))
        }
        KeyRequest::BatchGet(get) => read_part(Part::of(request), read_batch(replica, get)).boxed().await,
        KeyRequest::Scan(scan) => read_part(Part::of(request), read_page(replica, scan)).boxed().await,
        KeyRequest::CheckRanges(check) => {
            check_ranges_here(host, replica, check).boxed().await.map(KeyResponse::CheckRanges)
        }
        KeyRequest::Write(write) => {
            // Only the leader's disk space counts.
            if replica.leads() {
                host.check_space(replica, write)?;
                for growth in host.growth(replica, write) {
                    check_growth(host, growth, until).boxed().await?;
                }
                replica.load_counter().sample_write(write);
            }

            if replica.is_expiry_late() {
                replica.wait_for_expiry(write, until).boxed().await?;
            }

            // Before a coordinator takes the write, since delayed writes could occupy them all.
            let claim = replica.has_delays().then(|| Claim::of_write(write));
            if let Some(claim) = &claim {
                replica.wait_for_delays(claim, until).boxed().await;
            }

            let applied = replica.reader().last_timestamp();
            let (mut answer, answered) = match transactions::extent(replica, write) {
                Extent::OneShard(bounds) => replica.write(write, bounds, turn_of(write, until)).await?,
                Extent::SeveralShards => host.transactions.write(write.clone(), until).await?,
                // The shard with the first key may know the result of an earlier attempt.
                Extent::Refused => replica.write(write, None, turn_of(write, until)).await?,
            };
            if let Some(claim) = &claim {
                replica.end_unnamed_delays(claim);
            }

            if is_request_id_reused(replica, write, &answer, applied).await {
                return Err(Error::reused_request_id());
            }

            let lacks_numbers = matches!(&answer, WriteAnswer::Done { numbers, .. } if numbers.is_empty());
            if lacks_numbers && write.operations().iter().any(Mutation::adds) {
                replica.fill_numbers(write, &mut answer, &BTreeMap::new()).boxed().await;
            }
            Ok(KeyResponse::Write(answer, answered))
        }
        KeyRequest::ReadChanges(wanted) => {
            read_part(Part::of(request), read_changes(replica, wanted)).boxed().await
        }
        KeyRequest::KeyHistory(_) => {
            Err(Error::Internal("no replica answers a request for a history".to_owned()))
        }
        KeyRequest::WatchShard(wanted) => {
            watch_shard::watch(host, replica, wanted, until).boxed().await.map(KeyResponse::WatchShard)
        }
        KeyRequest::RaiseTimestamp(raise) => {
            let raised = host.raise_timestamp(replica, raise).boxed().await?;
            scan_part::range_with(raised.shard.clone(), &raise.key)?;
            Ok(KeyResponse::RaiseTimestamp(Box::new(raised)))
        }
        KeyRequest::HoldHistory(hold) => {
            let shard = host.hold_history(replica, hold.from).boxed().await?;
            scan_part::range_with(shard.clone(), &hold.key)?;
            Ok(KeyResponse::HoldHistory(Box::new(shard)))
        }
        KeyRequest::BeginHistory(begin) => {
            let shard = host.begin_history(replica, begin.at).boxed().await?;
            scan_part::range_with(shard.clone(), &begin.key)?;
            Ok(KeyResponse::BeginHistory(Box::new(shard)))
        }
    }
}

/// The writer of an etcd keyspace sends many writes at once, each on condition that the one before was applied.
fn turn_of(write: &Write, until: Instant) -> Turn {
    let is_of_etcd_writer = write.conditions().next().is_some_and(|(_, it)| is_inside_whole(it.key()));
    if is_of_etcd_writer { Turn::InOrder } else { Turn::Until(until) }
}

async fn read_batch(replica: &Replica, get: &BatchGet) -> Result<KeyResponse> {
    let (found, answered) = replica.batch_get(get.clone()).await?;
    Ok(KeyResponse::BatchGet(found, vec![answered]))
}

async fn read_page(replica: &Replica, scan: &Scan) -> Result<KeyResponse> {
    let shard = scan_part::range_with(replica.reader().descriptor(), &scan.anchor().key())?;
    let part = scan_part::part_in_shard(scan, &shard);
    let page = replica.scan(part.clone()).await?;
    Ok(KeyResponse::Scan(scan_part::combined_page(scan, &part, page)))
}

async fn check_ranges_here(host: &Host, replica: &Replica, check: &CheckRanges) -> Result<Option<usize>> {
    match check.action {
        RangeAction::Check => return replica.find_changed(check.ranges.clone()).await,
        RangeAction::BeginDelay(id) => {
            replica.group().leading()?;
            let request = RequestId::new(host.clock.wall_ms(), Randomness.bytes());
            let ranges = check.ranges.iter().map(|read| read.range.clone()).collect();
            replica.delay_ranges(request, ranges, id).await;
        }
        RangeAction::EndDelay(id) => {
            replica.group().leading()?;
            replica.end_range_delay(id);
        }
    }
    Ok(None)
}

async fn read_changes(replica: &Replica, wanted: &ReadChanges) -> Result<KeyResponse> {
    let shard = scan_part::range_with(replica.reader().descriptor(), &wanted.range.start)?;
    let part = ReadChanges { range: wanted.range.intersect(&shard), ..wanted.clone() };
    let mut tagged = replica.changes(part).await?;
    tagged.page = scan_part::combined_changes(&wanted.range, &shard, tagged.page);
    Ok(KeyResponse::ReadChanges(tagged))
}

/// Whether the answer belongs to another write with the same id. `applied` is the shard's last timestamp before this
/// attempt. The versions of a new write are above it, so only repetitions cost a read.
async fn is_request_id_reused(
    replica: &Replica,
    write: &Write,
    answer: &WriteAnswer,
    applied: Timestamp,
) -> bool {
    match *answer {
        _ if repetition::is_impossible(write, answer) => true,
        WriteAnswer::Done { version, .. } if version != Timestamp::ZERO && version <= applied => {
            let reader = replica.reader().clone();
            let write = write.clone();
            offload(move || reader.contradicts(&write, version)).boxed().await
        }
        WriteAnswer::Done { .. } | WriteAnswer::ConditionFailed { .. } => false,
    }
}

/// Reads all keys. A linearizable read of several shards then checks with each shard that no key has changed since it was
/// read. If none has, all values existed together between the end of the last read and the start of the first check.
///
/// Keys that change all the time would never pass. So after a few attempts their leaders delay writes until the read ends.
/// A read at one timestamp needs no delay, but is not linearizable: with clocks that differ, it can include a write and
/// miss one that was acknowledged earlier in another shard.
async fn read_together(host: &Host, batch: &Mutex<BatchRead>, context: Context<'_>) -> Result<()> {
    let mut changed = None;
    for _ in 0..ATTEMPTS_WITHOUT_DELAY {
        changed = read_once(host, batch, context).await?;
        if changed.is_none() {
            return Ok(());
        }
    }

    // The keys keep changing: delay their writes until an attempt passes.
    let read = RequestId::new(host.clock.wall_ms(), Randomness.bytes());
    while let Some(parts) = changed {
        hold_all(host, (read, &parts), HoldAction::Hold, context).await;
        let outcome = read_once(host, batch, context).await;
        if !matches!(outcome, Ok(Some(_))) {
            hold_all(host, (read, &parts), HoldAction::Release, context).await;
        }
        changed = outcome?;
    }
    Ok(())
}

/// Makes one attempt. If a key may have changed, forgets the results and returns the keys by shard.
async fn read_once(
    host: &Host,
    batch: &Mutex<BatchRead>,
    context: Context<'_>,
) -> Result<Option<Vec<Vec<Key>>>> {
    read_missing(host, batch, context).await?;

    // The forwarding node does the check itself. If its routes are stale, a check of keys in several shards fails and
    // corrects them.
    if context.is_forwarded || !batch.locked().needs_check() {
        return Ok(None);
    }

    let parts = batch.locked().parts();
    let changed = parts.iter().map(|(keys, since)| has_changed(host, keys.clone(), *since, context));
    // A failed check counts as a change.
    if !join_all(changed).await.into_iter().any(|changed| changed.unwrap_or(true)) {
        return Ok(None);
    }

    batch.locked().forget();
    Ok(Some(parts.into_iter().map(|(keys, _)| keys).collect()))
}

/// Holds or releases the keys of a read. After a failure, the read needs another attempt, or the hold ends by itself.
async fn hold_all(
    host: &Host,
    (read, parts): (RequestId, &[Vec<Key>]),
    action: HoldAction,
    context: Context<'_>,
) {
    // Only a delay waits for the writes in progress.
    let wait_max = if matches!(action, HoldAction::DelayWrites(_)) { HOLD_MAX } else { HOLD_MAX / 2 };
    let until = Instant::now() + wait_max.min(context.left() / 2);
    let context = Context::of_node(&host.cluster.access, until);
    let holds = parts.iter().map(|keys| HoldKeys { read, keys: keys.clone(), action });
    let _ = timeout_at(until, join_all(holds.map(|hold| transactions::hold(host, hold, context)))).await;
}

/// Whether any of these keys of one shard may have changed.
pub(crate) async fn has_changed(
    host: &Host,
    keys: Vec<Key>,
    since: Timestamp,
    context: Context<'_>,
) -> Result<bool> {
    let keys = &keys;
    let first = keys.first().ok_or_else(|| Error::invalid("keys", "must not be empty"))?;
    let forwarded = || InternalRequest::has_changed(keys.clone(), since);
    let here = |replica: Replica| async move {
        Local::of_read(&replica, replica.has_changed(keys.clone(), since).await)
    };
    host.answer(first, forwarded, context, here).await
}

/// Reads the keys that have no result yet from all their shards concurrently.
async fn read_missing(host: &Host, batch: &Mutex<BatchRead>, context: Context<'_>) -> Result<()> {
    let groups = batch.locked().groups(|key| {
        let shard = host.cluster.locate_shard(key);
        Some(shard.map_or_else(|| KeyRange::of_key(key), |shard| shard.range))
    });

    let bytes = AtomicUsize::new(0);
    let answers = groups.iter().map(|group| async {
        let (request, answer_of) = KeyRequest::batch_get(group.get.clone()).split();
        let answer = attempt(host, &request, context).await.and_then(answer_of);

        // Each shard can return as much as the whole answer may have, so the other reads end now.
        let values = answer.iter().flat_map(|(found, _)| found).flatten();
        let more: usize = values.map(|found| found.value.len()).sum();
        check_batch_answer(bytes.fetch_add(more, Ordering::Relaxed) + more).map(|()| answer)
    });

    // Keep the results that follow the first error too, so that a retry reads only the missing keys.
    let mut outcome = Ok(());
    for (group, answer) in groups.iter().zip(try_join_all(answers).await?) {
        match answer {
            Ok((found, answered)) => batch.locked().take(group, found, answered)?,
            Err(error) => outcome = outcome.and(Err(error)),
        }
    }
    outcome
}

/// Rejects a write that needs more space in a full keyspace, after reading the values that it replaces in other shards.
async fn check_growth(host: &Host, mut growth: Growth<'_>, until: Instant) -> Result<()> {
    /// Values can be large, and the first ones are often enough.
    const READ_AT_ONCE: usize = 16;

    for operations in growth.take_unread().chunks(READ_AT_ONCE) {
        let mut reads = Vec::new();
        for operation in operations {
            let get = KeyRequest::get(Get { key: operation.key().clone(), read: ReadKind::Linearizable });
            reads.push(ask_keys(host, get, Context::of_node(&host.cluster.access, until)));
        }
        let present = try_join_all(reads).await?;

        for (operation, (found, _)) in operations.iter().zip(present) {
            growth.subtract(operation, found.map(|found| found.value));
        }
        if growth.fits() {
            return Ok(());
        }
    }

    Err(growth.into_refusal())
}
