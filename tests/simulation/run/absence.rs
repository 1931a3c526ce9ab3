//! A short run with two recoveries, whose survivor was down while the cluster changed.
//!
//! The seed chooses whether other nodes have joined and taken over a shard meanwhile, and how the survivor's clock is wrong.
//! No key may have two shards. Epochs and revisions must rise. Versions may fall only if the survivor cannot know its
//! clock, and watches and backups must notice the recovery then too.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;
use quorate::backup::recovery::Recovery;
use quorate::client::Kv;
use quorate::client::kv::{Outcome, WriteOptions};
use quorate::client::watch::WatchOptions;
use quorate::env::rng::Seeded;
use quorate::error::Error;
use quorate::types::keyspace::{ETCD_KEYSPACE, Keyspace};
use quorate::types::node::Member;
use quorate::types::overview::Arrangement;
use quorate::types::placement::PlacementCommand;
use quorate::types::request::Versioned;
use quorate::types::shard::ShardDescriptor;
use quorate::types::{Key, KeyRange, NodeId, RequestId, Timestamp};
use quorate::wire::proto::etcd::PutRequest;
use quorate::wire::request::{Call, EtcdCommand, EtcdRequest, EtcdResponse, InternalRequest};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::super::cluster::{FOREVER, member};
use super::super::copies;
use super::super::fault::{Absence, Crash, Joins, WrongClock};
use super::super::net::CLIENTS;
use super::{FIRST, OBSERVE_INTERVAL, PATIENCE, Run};

const SURVIVOR: NodeId = NodeId(1);
const LOST: [NodeId; 2] = [NodeId(2), NodeId(3)];
const KILL: Crash = Crash::Kill { kept: u64::MAX };
/// A key of the shard that stays on the initial nodes.
const STAYING: Key = Key::from_static(b"a");
/// The first key of the shard that joined nodes take over.
const MOVING: Key = Key::from_static(b"m");
/// Time in which a node notices its clock, and in which placement and the routes receive a change.
const NOTICED: Duration = Duration::from_secs(3);
/// The lost writes are at least this much later than all that the survivor has.
const ABSENCE: Duration = Duration::from_secs(15);

/// The keys of a backup, and what the next one needs to continue it.
#[derive(Clone)]
struct Backup {
    recovery: Recovery,
    at: Timestamp,
    keys: BTreeMap<Key, Versioned>,
}

/// What clients have seen before the loss.
struct Seen {
    version: Timestamp,
    revision: i64,
    backup: Backup,
    shards: Vec<ShardDescriptor>,
}

impl Run {
    /// Ends at the first step that fails, which has reported its violation.
    pub(super) async fn play_absence(&mut self, absence: Absence) -> Option<()> {
        let mut randomness = Seeded::new(self.seed);
        self.cluster.introduce_nodes();
        self.cluster.ids().into_iter().for_each(|id| self.cluster.start(id));
        self.wait_for("a first leader", FIRST, Run::settled).await.then_some(())?;
        self.split_now(MOVING).await?;
        if absence.knows_keyspace {
            self.put_as_etcd().await?;
        }
        let watch = self.watch_until_refused();
        self.stop_survivor(absence.clock).await;
        let seen = self.change_cluster(absence).await?;

        let mut missed = self.cluster.ids();
        missed.retain(|node| absence.joins == Joins::Missed && *node != SURVIVOR && !LOST.contains(node));
        LOST.iter().chain(&missed).for_each(|node| self.cluster.lose(*node, KILL));
        self.cluster.start(SURVIVOR);
        self.recover(&LOST, Some(SURVIVOR), &mut randomness).await?;
        let until = Instant::now() + NOTICED;
        self.observe_until(|_| Instant::now() >= until).await;
        self.check_clients(absence, &seen).await?;
        let has_ended = |_: &Run| watch.is_finished().then_some(()).ok_or_else(|| "it continues".to_owned());
        self.wait_for("a watch of recovered keys ends", PATIENCE, has_ended).await;
        self.check_missed_nodes_stop(&missed).await;
        self.check_shards(&seen.shards).await?;
        self.lose_all_keys(&mut randomness).await
    }

    async fn stop_survivor(&mut self, clock: WrongClock) {
        if let WrongClock::Noticed { by_ms } = clock {
            self.set_survivor_clock(by_ms);
        }
        self.let_pass(NOTICED).await;
        self.cluster.crash(&[SURVIVOR], KILL, None, FOREVER);
        self.let_pass(ABSENCE).await;
        if let WrongClock::WhileDown { by_ms } = clock {
            self.set_survivor_clock(by_ms);
        }
    }

    async fn change_cluster(&mut self, absence: Absence) -> Option<Seen> {
        let revision = self.put_as_etcd().await?;
        self.set_paused(true).await?;
        if absence.joins != Joins::None {
            let joined = [self.join().await?, self.join().await?];
            self.place(MOVING, &[LOST[0], joined[0], joined[1]]).await?;
        }
        self.split_now(Key::from("c")).await?;
        let version = self.put_now("lost").await?;
        let backup = self.back_up(LOST[0], None).await?;
        Some(Seen { version, revision, backup, shards: self.serving() })
    }

    async fn check_clients(&mut self, absence: Absence, seen: &Seen) -> Option<()> {
        let version = self.put_now("recovered").await?;
        let can_know_clock =
            absence.joins == Joins::Running || matches!(absence.clock, WrongClock::Noticed { .. });
        if can_know_clock && version <= seen.version {
            self.watch.report(format!("the versions have fallen from {} to {version}", seen.version));
        }
        self.check_timestamps();
        let revision = self.put_as_etcd().await?;
        if revision <= seen.revision {
            self.watch.report(format!("the revision has fallen from {} to {revision}", seen.revision));
        }
        self.set_survivor_clock(0);
        self.let_pass(NOTICED).await;
        let backup = self.back_up(SURVIVOR, Some(&seen.backup)).await?;
        let saved = backup.keys.get(&STAYING);
        if saved.map(|saved| saved.version) != Some(version) {
            self.watch
                .report(format!("the backup after the recovery has {saved:?}, not the version {version}"));
        }
        Some(())
    }

    /// Together they have the majority of a shard whose keys the recovery has given to another one.
    async fn check_missed_nodes_stop(&mut self, missed: &[NodeId]) {
        missed.iter().for_each(|node| self.cluster.start_lost(*node));
        let have_stopped = |run: &Run| {
            for (node, _) in run.cluster.open().into_iter().filter(|(node, _)| missed.contains(node)) {
                run.watch
                    .report(format!("{node} has opened its replicas, although the recovery has missed it"));
            }
            match missed.iter().find(|node| run.cluster.runs(**node)) {
                Some(node) => Err(format!("{node} runs")),
                None => Ok(()),
            }
        };
        self.wait_for("the nodes that the recovery has missed stop", 3 * NOTICED, have_stopped).await;
    }

    /// Waits for the repair. New shards must have higher epochs than those that had their keys `before`.
    async fn check_shards(&mut self, before: &[ShardDescriptor]) -> Option<()> {
        self.set_paused(false).await?;
        self.put_now("repaired").await?;
        self.wait_for("every key has one shard with all replicas", PATIENCE, Run::replicated).await;
        for shard in self.serving().iter().filter(|shard| before.iter().all(|old| old.id != shard.id)) {
            let mut replaced = before.iter().filter(|old| old.range.overlaps(&shard.range));
            if let Some(old) = replaced.find(|old| old.epoch.bounds >= shard.epoch.bounds) {
                self.watch.report(format!("{shard:?} has no higher epoch than {old:?}"));
            }
        }
        Some(())
    }

    /// Only placement and the routes know the epochs of the first recovery then.
    async fn lose_all_keys(&mut self, randomness: &mut Seeded) -> Option<()> {
        self.set_paused(true).await?;
        let node = self.join().await?;
        for shard in self.serving() {
            self.place(shard.range.start, &[node]).await?;
        }
        self.split_now(Key::from("t")).await?;
        let has_none = |run: &Run| match run
            .cluster
            .open()
            .iter()
            .find(|(id, it)| *id != node && !it.registry.shards().is_empty())
        {
            Some((other, _)) => Err(format!("{other} has one")),
            None => Ok(()),
        };
        self.wait_for("the removed replicas end", PATIENCE, has_none).await;
        self.let_pass(NOTICED).await;
        let before = self.serving();
        self.cluster.lose(node, KILL);
        self.recover(&[node], None, randomness).await?;
        self.check_shards(&before).await
    }

    /// Repeats an attempt until it succeeds, and observes the cluster meanwhile.
    async fn persist<T>(
        &mut self,
        what: &str,
        mut attempt: impl AsyncFnMut() -> Result<T, Error>,
    ) -> Option<T> {
        let until = Instant::now() + PATIENCE;
        let attempts = async {
            loop {
                match attempt().await {
                    Err(_) if Instant::now() < until => sleep(4 * OBSERVE_INTERVAL).await,
                    last => return last,
                }
            }
        };
        let result = tokio::select! {
            biased;
            result = attempts => result,
            () = self.let_pass(FOREVER) => unreachable!("requests have deadlines"),
        };
        result.map_err(|error| self.watch.report(format!("not within {PATIENCE:?}: {what}: {error}"))).ok()
    }

    async fn let_pass(&mut self, time: Duration) {
        let until = Instant::now() + time;
        while Instant::now() < until {
            self.observe();
            sleep(OBSERVE_INTERVAL).await;
        }
    }

    fn set_survivor_clock(&mut self, by_ms: i64) {
        self.clock_steps.insert(SURVIVOR, by_ms);
        self.apply_active_faults();
    }

    async fn set_paused(&mut self, is_paused: bool) -> Option<()> {
        let admin = self.admin();
        self.persist("placement is paused or resumed", async || {
            admin.arrange(Arrangement::SetPaused(is_paused), None).await
        })
        .await
    }

    /// Starts a new node. Its address follows from its id, so it is recorded with one that is allocated before.
    async fn join(&mut self) -> Option<NodeId> {
        let (_, through) = self.cluster.open().pop()?;
        let record = async || {
            let id = NodeId(through.placement.take_ids(1).await?);
            through.placement.propose(PlacementCommand::RecordMember(member(id))).await.map(|_| id)
        };
        let id = self.persist("a node joins", record).await?;
        let known: Vec<Member> = through.members.with_removed();
        self.cluster.add(id, known);
        self.let_pass(NOTICED).await;
        Some(id)
    }

    /// Gives the shard of a key replicas on exactly these nodes.
    async fn place(&mut self, key: Key, nodes: &[NodeId]) -> Option<()> {
        let admin = self.admin();
        let change = async || {
            let mut shard = admin.raise_timestamp(key.clone(), Timestamp::ZERO, None).await?.shard;
            for node in nodes {
                if shard.replicas.iter().all(|replica| replica.node != *node) {
                    shard = admin.add_replica(shard.id, *node, None).await?;
                }
            }
            for replica in shard.replicas.iter().filter(|replica| !nodes.contains(&replica.node)) {
                admin.remove_replica(shard.id, replica.id, None).await?;
            }
            Ok(())
        };
        self.persist("a shard moves", change).await
    }

    async fn split_now(&mut self, at: Key) -> Option<()> {
        let admin = self.admin();
        let split = async || match admin.raise_timestamp(at.clone(), Timestamp::ZERO, None).await?.shard {
            shard if shard.range.start == at => Ok(()),
            shard => admin.split_shard(shard.id, at.clone(), None).await.map(drop),
        };
        self.persist("a shard is split", split).await
    }

    /// Returns the version.
    async fn put_now(&mut self, value: &'static str) -> Option<Timestamp> {
        let kv = Kv::new(self.sender());
        let put = async || kv.put(STAYING, value.into(), WriteOptions::default()).await;
        self.acknowledged += 1;
        match self.persist("a put", put).await?.outcome {
            Outcome::Done { version, .. } => Some(version),
            Outcome::ConditionFailed { .. } => unreachable!("the put has no condition"),
        }
    }

    /// Returns the revision. Only the leader accepts the request, so the nodes are asked in turn.
    async fn put_as_etcd(&mut self) -> Option<i64> {
        let keyspace = Keyspace::for_etcd(ETCD_KEYSPACE.parse().expect("it is a name"));
        let (admin, channel) = (self.admin(), self.cluster.net.channel(CLIENTS));
        let mut nodes = self.cluster.ids().into_iter().cycle();
        let put = async || {
            admin.arrange(Arrangement::CreateKeyspace(keyspace.clone()), None).await?;
            let command = EtcdCommand::Put(PutRequest { key: "e".into(), ..PutRequest::default() });
            let (id, keyspace) = (RequestId::default(), keyspace.name.clone());
            let request =
                InternalRequest::etcd(Box::new(EtcdRequest { id, keyspace, command, foreign: Vec::new() }));
            let call = Call { request, deadline: NOTICED, forwarded: true, cluster: None };
            match channel.node(nodes.next().expect("there are nodes")).ask(call).await? {
                Ok(EtcdResponse::Put(response)) => Ok(response.header.unwrap_or_default().revision),
                other => Err(Error::Internal(format!("{other:?}"))),
            }
        };
        self.persist("a put of an etcd client", put).await
    }

    /// Makes an incremental backup through a node, and restores it.
    async fn back_up(&mut self, node: NodeId, previous: Option<&Backup>) -> Option<Backup> {
        let first = self.cluster.ids().iter().position(|id| *id == node)?;
        let reader = copies::reader(&self.target(), first);
        let failed = || Error::unavailable("the backup", "it is not complete");
        let copy = async || {
            let recovery = reader.recovery().await.ok_or_else(failed)?;
            let survey = reader.snapshots.survey(&KeyRange::ALL).await?;
            let (at, continued) = (survey.at, previous.map(|previous| (&previous.recovery, previous.at)));
            let files = reader.back_up(&recovery, survey, continued).await.ok_or_else(failed)?;
            let keys = previous.map(|previous| previous.keys.clone()).unwrap_or_default();
            Ok(Backup { recovery, at, keys: copies::restored(keys, files) })
        };
        self.persist("a backup", copy).await
    }

    /// A watch that ends only with the error for missing history.
    fn watch_until_refused(&self) -> AbortOnDropHandle<()> {
        let mut changes = Kv::new(self.sender()).watch(WatchOptions::of(KeyRange::of_key(&STAYING)));
        AbortOnDropHandle::new(tokio::spawn(async move {
            while !matches!(changes.next().await, Some(Err(Error::Invalid { .. })) | None) {}
        }))
    }
}
