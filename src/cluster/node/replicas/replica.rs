//! One replica of a shard, for requests. Writes go to its proposer, linearizable reads through its barrier,
//! and follower reads directly to the applied state.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{Semaphore, oneshot};
use tokio::time::sleep;
use tracing::debug;

use quorate_api::error::{Error, Result};
use quorate_api::wire::allowance::Allowance;
use quorate_api::wire::request::{
    BatchGet, Channel, Confirmation, ConsistentSnapshot, Get, Page, ReadChanges, ReadRange, ReadableShard,
    Scan,
};
use quorate_api::wire::trace::{Kind, Span};
use quorate_base::env::disk_reads::DiskReads;
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::{TaskSet, offload};
use quorate_base::hlc::OBSERVE_AHEAD_MS_MAX;
use quorate_base::injected::is_injected;
use quorate_base::types::job::TaggedPage;
use quorate_base::types::key::REQUEST_BYTES_MAX;
use quorate_base::types::node::DiskSpace;
use quorate_base::types::request::{Answered, KeyVersion, ReadKind, StoredValue, Write, WriteAnswer};
use quorate_base::types::shard::{Epoch, ShardDescriptor};
use quorate_base::types::standby::OWN_STATE;
use quorate_base::types::transaction::Attempt;
use quorate_base::types::{Key, NodeId, Position, Timestamp, number};
use quorate_storage::mvcc::Seen;
use quorate_storage::mvcc::read::ScanPage;
use quorate_storage::shard::command::{Answer, Body, SizeCorrection, Split, SplitOutcome};
use quorate_storage::shard::merge_command::{MergeOutcome, MergeStep};
use quorate_storage::shard::read::Scope;
use quorate_storage::shard::{ReadAt, ReadError, ShardReader};

use crate::node::replicas::barrier::Barrier;
use crate::node::replicas::catch_up::CatchUpDriver;
use crate::node::replicas::cluster_clock::ClusterClock;
use crate::node::replicas::expiry_brake::ExpiryBrake;
use crate::node::replicas::freshness::Freshness;
use crate::node::replicas::load_counter::LoadCounter;
use crate::node::replicas::pending::PendingChange;
use crate::node::replicas::proposer::{Proposer, ProposerInputs};
use crate::node::replicas::read_error::read_failed;
use crate::node::replicas::reservations::Reservations;
use crate::node::replicas::unapplied::Unapplied;
use crate::node::replicas::watchers::Watchers;
use crate::node::replicas::write_delays::WriteDelays;
use crate::raft::Group;

/// Clones share the replica; a clone costs one reference count.
#[derive(Clone)]
pub struct Replica {
    inner: Arc<Inner>,
}

struct Inner {
    group: Group,
    reader: ShardReader,
    clock: ClusterClock,
    proposer: ProposerInputs,
    channel: Arc<dyn Channel>,
    barrier: Barrier,
    load_counter: LoadCounter,
    reservations: Arc<Reservations>,
    write_delays: WriteDelays,
    watchers: Watchers,
    freshness: Freshness,
    unapplied: Mutex<Unapplied>,
    catch_ups: CatchUpDriver,
    disk_reads: DiskReads,
    expiring_keys: Mutex<ExpiringKeys>,
    expiry_brake: Mutex<ExpiryBrake>,
}

/// The number of keys with a time to live, as the leader's expiry task has counted them.
#[derive(Debug, Clone, Copy, Default)]
pub struct ExpiringKeys {
    /// The epoch of the shard's bounds at that time.
    pub bounds: u64,
    pub keys: u64,
}

impl Replica {
    /// Starts the replica's tasks in `tasks`.
    pub fn start(
        group: Group,
        reader: ShardReader,
        clock: ClusterClock,
        channel: Arc<dyn Channel>,
        disk_reads: DiskReads,
        catch_up_turns: Arc<Semaphore>,
        tasks: &mut TaskSet,
    ) -> Replica {
        let (proposer, inputs) = Proposer::new(group.clone(), reader.clone(), clock.clone());
        let (barrier, rounds) = Barrier::new(group.clone(), Arc::clone(&channel));
        tasks.spawn(format!("proposer of {}", group.id()), |stop| async move {
            stop.run_until_cancelled(proposer.run()).await;
            Ok(())
        });
        tasks.spawn(format!("barrier of {}", group.id()), |stop| async move {
            stop.run_until_cancelled(rounds).await;
            Ok(())
        });
        let inner = Inner {
            group,
            reader,
            clock,
            proposer: inputs,
            channel,
            barrier,
            load_counter: LoadCounter::default(),
            reservations: Arc::default(),
            write_delays: WriteDelays::default(),
            watchers: Watchers::default(),
            freshness: Freshness::default(),
            unapplied: Mutex::default(),
            catch_ups: CatchUpDriver::new(catch_up_turns),
            disk_reads,
            expiring_keys: Mutex::default(),
            expiry_brake: Mutex::new(ExpiryBrake::new()),
        };
        let replica = Replica { inner: Arc::new(inner) };
        if replica.is_read_replica() {
            let keeping = replica.clone().keep_fresh();
            tasks.spawn(format!("freshness of {}", replica.group().id()), |stop| async move {
                stop.run_until_cancelled(keeping).await;
                Ok(())
            });
        }
        replica
    }

    pub fn is_read_replica(&self) -> bool {
        self.group().replica().is_read_replica()
    }

    /// The replica's group.
    pub fn group(&self) -> &Group {
        &self.inner.group
    }

    /// Whether the replica has applied anything. A new replica that has not received any entry has incomplete
    /// state.
    pub fn is_filled(&self) -> bool {
        self.reader().row().applied.position.is_some()
    }

    /// The replica's load.
    pub fn load_counter(&self) -> &LoadCounter {
        &self.inner.load_counter
    }

    /// The number of keys with a time to live; 0 unless they were counted with this epoch of the bounds.
    pub fn expiring_keys(&self, bounds: u64) -> u64 {
        let counted = *self.inner.expiring_keys.locked();
        if counted.bounds == bounds { counted.keys } else { 0 }
    }

    pub fn set_expiring_keys(&self, counted: ExpiringKeys) {
        *self.inner.expiring_keys.locked() = counted;
    }

    pub(super) fn expiry_brake(&self) -> &Mutex<ExpiryBrake> {
        &self.inner.expiry_brake
    }

    pub(super) fn clock(&self) -> &ClusterClock {
        &self.inner.clock
    }

    pub(super) fn proposer(&self) -> &ProposerInputs {
        &self.inner.proposer
    }

    pub(super) fn reservations(&self) -> &Arc<Reservations> {
        &self.inner.reservations
    }

    pub(super) fn write_delays(&self) -> &WriteDelays {
        &self.inner.write_delays
    }

    pub(super) fn watchers(&self) -> &Watchers {
        &self.inner.watchers
    }

    pub(super) fn freshness(&self) -> &Freshness {
        &self.inner.freshness
    }

    pub(super) fn unapplied(&self) -> &Mutex<Unapplied> {
        &self.inner.unapplied
    }

    pub(super) fn catch_ups(&self) -> &CatchUpDriver {
        &self.inner.catch_ups
    }

    /// Reads the applied state.
    pub fn reader(&self) -> &ShardReader {
        &self.inner.reader
    }

    /// Splits the shard, if this replica is the leader and the shard's epoch is still `planned`. Not
    /// cancel-safe: a dropped call may have taken effect.
    pub async fn split(&self, planned: Epoch, split: Split) -> Result<SplitOutcome> {
        let outcome = |answer| if let Answer::Split(outcome) = answer { Some(outcome) } else { None };
        self.change(planned, Body::Split(split), outcome).await
    }

    /// Corrects the size, if this replica is the leader and the shard still has the range of `measured_at`. Not cancel-safe:
    /// a dropped call may have taken effect.
    pub async fn correct_size(&self, measured_at: Epoch, correction: SizeCorrection) -> Result<()> {
        self.change(measured_at, Body::CorrectSize(correction), |_no_writes| Some(())).await
    }

    /// Records that the size is exact, under the conditions of [`Replica::correct_size`]. All nodes must have the feature
    /// level after 0.11.0. Not cancel-safe: a dropped call may have taken effect.
    pub async fn confirm_size(&self, measured_at: Epoch) -> Result<()> {
        self.change(measured_at, Body::ConfirmSize, |_no_writes| Some(())).await
    }

    /// Performs a step of a merge, if this replica is the leader and the shard's epoch is still `planned`.
    /// Not cancel-safe: a dropped call may have taken effect.
    pub async fn merge(&self, planned: Epoch, step: MergeStep) -> Result<MergeOutcome> {
        let row = self.reader().row();
        let begins = matches!(step, MergeStep::Prepare(_) | MergeStep::Freeze(_)) && row.frozen().is_none();
        // The merged shard has the shorter history of the two, and an undecided write needs the longer one.
        let old = self.time_ago(Duration::from_millis(row.retry_window_ms / 2));
        if begins && row.undecided.history_needed() < old {
            return Err(undecided(self.group()));
        }
        let held = row.holds.oldest(self.time_ago(Duration::ZERO));
        if begins && held < self.time_ago(Duration::from_millis(row.hold_ms())) {
            return Err(Error::unavailable(
                self.group().id(),
                "it keeps its history for a backup, an export or a standby; retry afterwards",
            ));
        }
        let outcome = |answer| if let Answer::Merge(outcome) = answer { Some(outcome) } else { None };
        self.change(planned, Body::Merge(step), outcome).await
    }

    /// `outcome` finds the outcome in the answer to this kind of command.
    async fn change<T>(&self, planned: Epoch, body: Body, outcome: fn(Answer) -> Option<T>) -> Result<T> {
        let answer = self.commit(planned, body, Timestamp::ZERO).await?;
        outcome(answer).ok_or_else(|| Error::Internal("the answer belongs to another command".to_owned()))
    }

    /// Proposes a command in an entry of its own, and waits for its answer.
    pub(super) async fn commit(&self, planned: Epoch, body: Body, ceiling: Timestamp) -> Result<Answer> {
        let (outcome, answer) = oneshot::channel();
        self.send_change(PendingChange { planned, body, ceiling, outcome })?;
        let answer = answer.await.map_err(|_| Error::unavailable("the node", "it is stopping"))??;

        // The other nodes act on the change when they apply it. Send them the commit position now and not
        // with the next heartbeat. If that fails, the change is done all the same.
        let _ = self.group().announce().await;
        Ok(answer)
    }

    pub(super) fn send_change(&self, pending: PendingChange) -> Result<()> {
        self.check_serves()?;
        self.proposer().changes.try_send(pending).map_err(|_| Error::Overloaded {
            queue: "changes of a shard waiting to be proposed".to_string(),
            retry_after: Duration::from_millis(100),
        })
    }

    /// The newest version of a key.
    pub async fn get(&self, get: Get) -> Result<(Option<StoredValue>, Answered)> {
        let valid_at = self.ready_for(get.read, std::slice::from_ref(&get.key)).await?;
        self.check_begun(get.read.at())?;
        let read = match self.read_key(&get.key, get.read.at()).await {
            Err(ReadError::Undecided) => {
                let at = Box::pin(self.decided_at(get.read, Scope::Key(&get.key))).await?;
                self.read_key(&get.key, Some(at)).await
            }
            read => read,
        };
        let read = read.map_err(|error| self.read_error(error))?;
        let found = read.value.into_stored();
        let bytes = found.as_ref().map_or(0, |found| found.value.len());
        self.load_counter().count(&get.key, get.key.len() + bytes);
        Ok((found, self.answered(read.as_of.max(valid_at))))
    }

    /// Reads on this thread, unless that would wait for a slow disk.
    async fn read_key(&self, key: &Key, at: Option<Timestamp>) -> Result<ReadAt<Seen>, ReadError> {
        if let Some(read) = self.reader().try_get(key, at) {
            return read;
        }
        let (reader, key) = (self.reader().clone(), key.clone());
        Box::pin(self.inner.disk_reads.run(move || reader.get(&key, at))).await
    }

    /// The numbers that these keys get if the attempt commits. Empty if one of them cannot be read. Cancel-safe.
    pub async fn intended_sums(&self, keys: Vec<Key>, attempt: Attempt) -> Vec<i64> {
        if let Some(sums) = self.reader().try_intended_sums(&keys, attempt) {
            return sums;
        }
        let reader = self.reader().clone();
        self.inner.disk_reads.run(move || reader.intended_sums(&keys, attempt)).await
    }

    /// Puts the new numbers into the answer to a write that this replica has applied, if it finds them all. `elsewhere` has
    /// those of other shards. Versions never change, so the reads need no barrier. Cancel-safe.
    pub async fn fill_numbers(
        &self,
        write: &Write,
        answer: &mut WriteAnswer,
        elsewhere: &BTreeMap<Key, i64>,
    ) {
        let WriteAnswer::Done { version, numbers, .. } = answer else {
            return;
        };

        let keys: Vec<&Key> = write.added_keys().collect();
        let mut found = Vec::with_capacity(keys.len());
        for key in keys {
            let number = match elsewhere.get(key) {
                Some(sum) => Some(*sum),
                None => self.number_of_version(key, *version).await,
            };
            let Some(number) = number else {
                return;
            };
            found.push(number);
        }
        *numbers = found;
    }

    async fn number_of_version(&self, key: &Key, version: Timestamp) -> Option<i64> {
        let stored = self.read_key(key, Some(version)).await.ok()?.value.into_option()?;
        number::parse(&stored.value).filter(|_| stored.version == version)
    }

    /// If the disk is slow, brings these keys into the cache of the engine, many at once. Cancel-safe.
    pub async fn read_early(&self, keys: &[Key]) {
        self.inner.disk_reads.run_all(self.reader().early_reads(keys.iter())).await;
    }

    /// The newest versions of several keys at one timestamp.
    pub async fn batch_get(&self, get: BatchGet) -> Result<(Vec<Option<StoredValue>>, Answered)> {
        let valid_at = self.ready_for(get.read, &get.keys).await?;
        self.check_begun(get.read.at())?;
        self.read_early(&get.keys).await;
        let bytes_max = REQUEST_BYTES_MAX.min(Allowance::current().0);
        let read_at = async |at| {
            let (reader, keys) = (self.reader().clone(), get.keys.clone());
            self.offload_read(move || reader.get_many(&keys, at, bytes_max)).await
        };
        let read = match read_at(get.read.at()).await {
            Err(ReadError::Undecided) => {
                read_at(Some(self.decided_at(get.read, Scope::Keys(&get.keys)).await?)).await
            }
            read => read,
        };
        let read = read.map_err(|error| self.read_error(error))?;
        for (key, found) in get.keys.iter().zip(&read.value) {
            let bytes = found.as_ref().map_or(0, |found| found.value.len());
            self.load_counter().count(key, key.len() + bytes);
        }
        Ok((read.value, self.answered(read.as_of.max(valid_at))))
    }

    /// Whether any of these keys may have changed after a timestamp at which it was read.
    pub async fn has_changed(&self, keys: Vec<Key>, since: Timestamp) -> Result<bool> {
        self.ready_for(ReadKind::Linearizable, &keys).await?;
        let reader = self.reader().clone();
        offload(move || reader.has_changed(&keys, since)).await.map_err(|error| self.read_error(error))
    }

    /// The index of a range that may have changed after the timestamp at which it was read.
    pub async fn find_changed(&self, ranges: Vec<ReadRange>) -> Result<Option<usize>> {
        self.ready(ReadKind::Linearizable).await?;
        let reader = self.reader().clone();
        offload(move || reader.find_changed(&ranges)).await.map_err(|error| self.read_error(error))
    }

    /// A page of a range. The first page begins a new consistent snapshot.
    pub async fn scan(&self, mut scan: Scan) -> Result<Page> {
        scan.snapshot = scan.snapshot.or(scan.read.at().map(ConsistentSnapshot::at));
        match &scan.snapshot {
            // Any replica that has applied the snapshot's timestamp can read the snapshot.
            Some(snapshot) if self.reader().last_timestamp() >= snapshot.as_of => {}
            Some(snapshot) => {
                self.ready(scan.read).await?;
                // The version of a write to several shards reaches this one only with the decision.
                if !is_injected("scan-ignores-pending-decision") {
                    self.wait_decided(Scope::Range(&scan.range), snapshot.as_of).await?;
                }
            }
            None => self.ready(scan.read).await?,
        }
        self.check_begun(scan.snapshot.as_ref().map(|snapshot| snapshot.as_of))?;

        let mut read = self.read_page(&scan).await?;
        if read.value.rest.is_some() && self.needs_fresh_timestamp(&scan) && self.leads() {
            // If this fails, the snapshot is as usable as one that began when its timestamp was new.
            match self.raise_timestamp().await {
                Ok(()) => read = self.read_page(&scan).await?,
                Err(error) => {
                    debug!(group = %self.group().id(), %error, "timestamp not raised; the scan uses an older timestamp")
                }
            }
        }
        let answered = self.answered(read.as_of);
        let bytes = read.value.items.iter();
        let bytes = bytes.map(|item| item.key.len() + item.versioned.value.len());
        self.load_counter().count(&scan.range.start, bytes.sum());
        let rest = read.value.rest;
        Ok(Page {
            items: read.value.items,
            ttls: read.value.ttls,
            rest_snapshot: rest.as_ref().map(|_| scan.snapshot_at(read.as_of)),
            rest,
            as_of: read.as_of,
            answered,
            unordered: None,
        })
    }

    /// A page of versions. The range must be within the shard's range.
    pub async fn changes(&self, wanted: ReadChanges) -> Result<TaggedPage> {
        self.wait_decided(Scope::Range(&wanted.range), wanted.up_to).await?;
        let (reader, start) = (self.reader().clone(), wanted.range.start.clone());
        let allowance = Allowance::current();
        let page = self.offload_read(move || reader.changes_within(&wanted, allowance.0)).await;
        let tagged = page.map_err(|error| self.read_error(error))?;
        let bytes = tagged.page.versions.iter().map(KeyVersion::bytes);
        self.load_counter().count(&start, bytes.sum());
        Ok(tagged)
    }

    /// Reads a page. If a write to its range is not decided, waits for it.
    async fn read_page(&self, scan: &Scan) -> Result<ReadAt<ScanPage>> {
        let read = match self.try_read_page(scan).await {
            Err(ReadError::Undecided) => {
                let range = Scope::Range(&scan.range);
                let at = match &scan.snapshot {
                    Some(snapshot) => {
                        self.wait_decided(range, snapshot.as_of).await?;
                        snapshot.as_of
                    }
                    None => self.decided_at(scan.read, range).await?,
                };
                let snapshot = Some(ConsistentSnapshot::at(at));
                self.try_read_page(&Scan { snapshot, ..scan.clone() }).await
            }
            read => read,
        };
        read.map_err(|error| self.read_error(error))
    }

    /// Reads a page on a thread for blocking work, unless it has only one key that is found at once.
    async fn try_read_page(&self, scan: &Scan) -> Result<ReadAt<ScanPage>, ReadError> {
        if let Some(read) = self.reader().try_scan(scan) {
            return read;
        }
        let (reader, asked) = (self.reader().clone(), scan.clone());
        let allowance = Allowance::current();
        self.offload_read(move || reader.scan_within(&asked, allowance.0)).await
    }

    /// Reads values on a thread for blocking work. Few reads run at once that have only an allowance, and no claim on memory.
    async fn offload_read<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> T {
        if Allowance::current() == Allowance::UNLIMITED {
            offload(read).await
        } else {
            self.inner.disk_reads.run_unclaimed(read).await
        }
    }

    /// Whether a consistent snapshot that begins here would have an old timestamp. History is kept relative
    /// to the newest timestamp, so the next write could leave the scan too little time. A leader therefore
    /// raises the timestamp before it begins such a snapshot: at most once in a tenth of the history kept,
    /// and once for each scan that begins at the same moment.
    pub fn needs_fresh_timestamp(&self, scan: &Scan) -> bool {
        let row = self.reader().row();
        let age_ms = self.inner.clock.wall_ms().saturating_sub(row.last_timestamp.wall_ms());
        scan.snapshot.is_none()
            && matches!(scan.read, ReadKind::Linearizable | OWN_STATE)
            && age_ms > row.history_retention_ms / 10
    }

    /// The timestamp that the clock had this long ago.
    pub fn time_ago(&self, age: Duration) -> Timestamp {
        let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        Timestamp::from_wall(self.inner.clock.wall_ms().saturating_sub(age_ms))
    }

    /// Proposes an entry without writes, unless full disks would keep it from committing. The next leader would then serve no read.
    pub async fn raise_timestamp(&self) -> Result<()> {
        if self.has_too_many_full_disks() {
            return Err(Error::unavailable(self.group().id(), "too many of its replicas have full disks"));
        }

        let planned = self.reader().descriptor().epoch;
        self.change(planned, Body::Writes(Vec::new()), |_no_writes| Some(())).await
    }

    fn has_too_many_full_disks(&self) -> bool {
        let membership = self.group().membership();
        let is_full = |node: &&NodeId| self.inner.channel.disk_space(**node) == Some(DiskSpace::Full);
        membership.voters.iter().any(|voters| {
            let full = voters.iter().filter_map(|voter| membership.nodes.get(voter)).filter(is_full).count();
            2 * full >= voters.len()
        })
    }

    /// The timestamps at which the shard can be read. Fails unless this replica is the leader. The last one
    /// includes every write acknowledged before this call; with `skip_undecided`, except those that are undecided here.
    pub async fn readable(&self, skip_undecided: bool) -> Result<ReadableShard> {
        let position = self.read_position().await?;
        self.group().wait_applied(position).await?;
        if !skip_undecided {
            let range = self.reader().descriptor().range;
            self.wait_decided(Scope::Range(&range), self.reader().last_timestamp()).await?;
        }

        let row = self.reader().row();
        // The left neighbour may have absorbed a frozen shard and acknowledged newer writes to its keys.
        if row.frozen().is_some() {
            return Err(merge_in_progress(self.group()));
        }
        Ok(ReadableShard {
            shard: row.descriptor.clone(),
            last: row.last_timestamp,
            oldest: row.floors.history.max(row.beginning_of_reads()),
            history_ms: row.history_retention_ms,
            clock_ms: self.inner.clock.wall_ms(),
        })
    }

    /// Raises the last timestamp to `at_least`, after the clock has passed it. Adopting the timestamp instead
    /// would advance the shard's timestamps ahead of the clock, and delay writes at other leaders. Cancel-safe.
    pub async fn raise_to(&self, at_least: Timestamp, skip_undecided: bool) -> Result<ReadableShard> {
        loop {
            let ahead_ms = at_least.plus(0xffff).wall_ms().saturating_sub(self.inner.clock.wall_ms());
            if ahead_ms > OBSERVE_AHEAD_MS_MAX {
                let reason =
                    format!("is {ahead_ms} ms ahead of the clock of the leader of {}", self.group().id());
                return Err(Error::invalid("at_least", reason));
            }
            if ahead_ms == 0 {
                break;
            }
            sleep(Duration::from_millis(ahead_ms)).await;
        }
        self.raise_timestamp().await?;
        match self.readable(skip_undecided).await? {
            readable if readable.last >= at_least => Ok(readable),
            _ => Err(Error::unavailable(self.group().id(), "its range or its leader has changed")),
        }
    }

    /// Keeps the history from a timestamp on for [`hold_ms`](quorate_storage::shard::Row::hold_ms), if this replica is the leader.
    /// Cancel-safe.
    pub async fn hold_history(&self, from: Timestamp) -> Result<ShardDescriptor> {
        let before = self.reader().row();
        // A new hold must not open the time before the beginning.
        let from = from.max(before.beginning_of_reads());
        self.change(before.descriptor.epoch, Body::HoldHistory(from), |_no_writes| Some(())).await?;
        let row = self.reader().row();
        // A frozen shard ignores the command.
        let is_applied =
            row.holds.oldest(row.last_timestamp) <= from && row.last_timestamp > before.last_timestamp;
        match is_applied && row.frozen().is_none() {
            true => Ok(row.descriptor.clone()),
            false => Err(Error::unavailable(self.group().id(), "its range or its leader has changed")),
        }
    }

    /// Whether this replica is the leader according to its own state. Another replica may already lead.
    pub fn leads(&self) -> bool {
        self.group().leading().is_ok()
    }

    /// The position from which reads are linearizable. Fails unless this replica is the leader.
    pub async fn read_position(&self) -> Result<Position> {
        self.check_serves()?;
        self.group().leading()?;
        self.inner.barrier.position().await
    }

    /// As [`Replica::read_position`], for the readers of a follower.
    pub async fn read_position_for(&self, confirmation: Option<Confirmation>) -> Result<Position> {
        self.check_serves()?;
        self.group().read_position_for(confirmation).await
    }

    /// The same, if that needs no message.
    pub fn read_position_at_once(&self, confirmation: Confirmation) -> Option<Position> {
        self.check_serves().ok()?;
        self.group().read_position_at_once(confirmation)
    }

    pub(super) async fn ready(&self, read: ReadKind) -> Result<()> {
        match read {
            ReadKind::Follower => Ok(()),
            ReadKind::MaxStaleness(bound) => self.wait_fresh(bound).await,
            ReadKind::After(at) | ReadKind::At(at) if self.reader().last_timestamp() >= at => Ok(()),
            ReadKind::Linearizable | ReadKind::After(_) | ReadKind::At(_) => self.wait_current().await,
        }
    }

    /// Returns when the replica has applied every write that was acknowledged before this call. A follower that
    /// lags returns `NotLeader` instead.
    pub(super) async fn wait_current(&self) -> Result<()> {
        let position = self.current_position().await?;
        self.wait_for_position(position).await
    }

    /// The position that [`Replica::wait_current`] waits for.
    pub(super) async fn current_position(&self) -> Result<Position> {
        if self.is_lagging() {
            return Err(self.group().not_leading());
        }

        let _span = Span::child("confirm with a majority", Kind::Internal);
        self.inner.barrier.quickest_position(self.group()).await
    }

    pub(super) async fn wait_for_position(&self, position: Position) -> Result<()> {
        if !self.has_applied(position) && !self.leads() {
            return Box::pin(self.wait_unless_lagging(position)).await;
        }
        self.group().wait_applied(position).await
    }

    pub(super) fn has_applied(&self, position: Position) -> bool {
        *self.group().applied().borrow() >= Some(position)
    }

    pub(super) fn check_serves(&self) -> Result<()> {
        match self.reader().is_quarantined() {
            false => Ok(()),
            true => Err(self.read_error(ReadError::Quarantined)),
        }
    }

    pub(super) fn read_error(&self, error: ReadError) -> Error {
        read_failed(error, self.group().id())
    }

    /// This replica and the time of its state.
    pub fn answered(&self, as_of: Timestamp) -> Answered {
        let row = self.reader().row();
        let wall = Timestamp::from_wall(self.inner.clock.wall_ms());
        Answered {
            shard: row.descriptor.id,
            replica: self.group().replica(),
            leader: self.leads(),
            timestamp: wall.max(row.last_timestamp).max(as_of),
            as_of,
        }
    }
}

/// The error for a request to a shard that is being merged. The request had no effect.
pub fn merge_in_progress(group: &Group) -> Error {
    Error::unavailable(group.id(), "it is being merged; retry")
}

/// The error for a key of another write that is not decided yet. The request had no effect.
pub(super) fn undecided(group: &Group) -> Error {
    Error::unavailable(group.id(), super::key_waits::UNDECIDED)
}
