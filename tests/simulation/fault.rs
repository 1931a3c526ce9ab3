//! Plans the faults of a run from its seed. Pure.

pub(crate) mod liveness;
pub(crate) mod lost_zone;

use std::fmt;

use quorate::env::rng::Seeded;
use quorate::types::node::Duty;
use quorate::wal::SEGMENT_BYTES_MIN;

use super::bank::ACCOUNTS;
use super::seats::SEATS;

/// The plan of one run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// Number of nodes, usually 3 to 7.
    pub nodes: u64,
    /// Drift of each clock, in millionths.
    pub drifts_ppm: Vec<i64>,
    /// Limits of all nodes.
    pub sizes: Sizes,
    /// Settings of placement, so that it acts within the time of a run.
    pub settings: Vec<(&'static str, String)>,
    /// Sorted by time.
    pub faults: Vec<Fault>,
    /// The only faults are single nodes that end.
    pub has_only_crashes: bool,
    pub scenario: Scenario,
    pub read_nodes: Option<ReadNodes>,
}

/// The nodes with the label for read replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadNodes {
    /// This node and all later ones have the label.
    pub first: u64,
    /// The read replicas of each shard. `None`: one on each of these nodes.
    pub count: Option<usize>,
    /// Whether the rules keep voters off these nodes, as far as there are enough others.
    pub are_read_only: bool,
}

/// The clients and the course of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scenario {
    /// All kinds of clients.
    Mixed,
    /// The bank has the only clients.
    Bank,
    /// A majority is lost after the last fault, and the cluster is recovered.
    Recovery,
    /// The survivor of a recovery was down while the cluster changed.
    Absence(Absence),
    /// One or two faults last until the end, and the cluster must make progress all the time.
    Liveness { is_placement_paused: bool },
    /// Many nodes with as many shards lose one of their three zones.
    LostZone,
}

/// What the survivor of a recovery has missed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Absence {
    pub joins: Joins,
    /// Whether the keyspace of etcd clients is used before the survivor stops.
    pub knows_keyspace: bool,
    pub clock: WrongClock,
}

/// Whether two nodes join, and get the majority of a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Joins {
    None,
    /// They run during the recovery.
    Running,
    /// They are down during the recovery, and return after it.
    Missed,
}

/// When the clock of a survivor is set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WrongClock {
    /// While the other nodes run, so that the survivor notices it.
    Noticed {
        by_ms: i64,
    },
    WhileDown {
        by_ms: i64,
    },
}

/// Small limits, so that rare events happen within a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sizes {
    /// Number of log entries kept after a checkpoint. A small number makes followers need snapshots.
    pub entries_kept: u64,
    /// Size of a log segment. Small segments force the log to copy needed entries forward.
    pub segment_bytes: u64,
    /// Maximum duration of an engine flush, during which other writes continue.
    pub flush_ms: u64,
    /// Without a buffer, each write of the engine is a step, and can survive a crash before its flush.
    pub has_buffer: bool,
    /// Whether a node lists only its last few changes, so that most watches must catch up, and has a tiny budget for
    /// answers, so that reads wait for it.
    pub has_tiny_lists: bool,
    /// The time for applying each full KiB of an entry.
    pub kib_apply_ms: u64,
}

/// An event at a certain time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    /// Milliseconds since the start of the first clients.
    pub at_ms: u64,
    /// The event.
    pub what: What,
}

/// The kind of an event. Nodes are numbered from 1.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum What {
    /// Stops nodes, now or after this number of further disk changes, and restarts them.
    Crash { nodes: Vec<u64>, how: Crash, at_step: Option<u64>, back_after_ms: u64 },
    /// Pauses a node.
    Pause { node: u64, for_ms: u64 },
    /// Pauses all nodes for minutes.
    PauseAll { for_ms: u64 },
    /// Cuts these directed links.
    Cut { links: Vec<(u64, u64)>, for_ms: u64 },
    /// Slows down all links of a node, or only those to other nodes.
    Slow { node: u64, delay_ms: u64, clients: bool, for_ms: u64 },
    /// Limits the rate at which a node receives entries and snapshots.
    NarrowLink { node: u64, bytes_per_s: u64, for_ms: u64 },
    /// Loses and duplicates messages between nodes.
    Lossy { lost_per_mille: u64, doubled_per_mille: u64, for_ms: u64 },
    /// Delays each batch of log writes of a node.
    SlowDisk { node: u64, busy_ms: u64, for_ms: u64 },
    /// Delays each entry that a node applies.
    SlowApply { node: u64, entry_ms: u64, for_ms: u64 },
    /// Lets no other node connect to a node, which can still call them.
    ClosedPort { node: u64, for_ms: u64 },
    /// The same for one other node.
    BlockedCaller { from: u64, to: u64, for_ms: u64 },
    /// Fills the disk of a node.
    FullDisk { node: u64, for_ms: u64 },
    /// Lets one of the next syncs of a node's disk fail.
    FailingSync { node: u64, nth: u64 },
    /// Changes the clock of a node permanently.
    ClockStep { node: u64, by_ms: i64 },
    /// Changes the clock of a node, and corrects it again.
    ClockJump { node: u64, by_ms: i64, for_ms: u64 },
    /// Makes a checkpoint and compacts the log of a node.
    Checkpoint { node: u64 },
    /// Splits a shard at a key.
    Split { key: u64 },
    /// Merges a shard with the one to its right.
    Merge { key: u64 },
    /// Transfers the leadership of a shard.
    Transfer { key: u64, to: u64 },
    /// Adds a replica of a shard on a node and removes another one.
    Move { key: u64, to: u64 },
    /// Lets placement move a replica.
    Order { key: u64, to: u64 },
    /// Sets the administrative state of a node.
    Duty { node: u64, duty: Duty },
    /// Sets the number of replicas for all shards with a prefix, and the read replicas of the plan.
    Rule { prefix: &'static str, replicas: usize },
}

/// What happens to the data of a stopped node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Crash {
    /// Only the process ends. The engine keeps this number of batches since the last flush.
    Kill { kept: u64 },
    /// The machine fails. Unsynced data may be lost.
    PowerCut { seed: u64, kept: u64 },
}

/// Number of keys that a plan can name. The accounts of the bank follow.
pub const KEYS: u64 = 64;
/// The seats follow the accounts.
pub const FIRST_SEAT: u64 = KEYS + ACCOUNTS;
/// One run in this number only tests merges during which a node ends.
const MERGES: u64 = 8;
/// Time between two merges, in which the effects of a lost node end.
const MERGE_MS: u64 = 4_000;
/// Seeds from this one on have only the bank. Such a run takes a fraction of the time of the others.
pub const FIRST_OF_BANK: u64 = 1_000_000;
/// Seeds from this one on lose a majority. These runs are short too.
pub const FIRST_OF_RECOVERY: u64 = 2_000_000;
/// Seeds from this one on recover through a node that was down. Twelve seeds in a row have all cases.
pub const FIRST_OF_ABSENCE: u64 = 3_000_000;
/// Seeds from this one on have the mixed workload with lasting slowness. The seven seeds from 4,000,007 on have all kinds of it.
pub const FIRST_OF_SLOWNESS: u64 = 4_000_000;
/// Seeds from this one on keep a fault until the end. Eight seeds in a row have all kinds.
pub const FIRST_OF_LIVENESS: u64 = 5_000_000;
/// Seeds from this one on have a broken link and a second fault. Four seeds in a row have all kinds of the second one.
pub const FIRST_OF_TWO_FAULTS: u64 = 5_500_000;
/// Seeds from this one on lose a zone. Their last three digits are the number of nodes.
pub const FIRST_OF_LOST_ZONE: u64 = 6_000_000;
/// How long the slowness or the fault lasts.
pub(crate) const LASTING_MS: u64 = 120_000;
/// The last key of a plan before those of the probes.
const BEFORE_PROBES: u64 = 62;
/// The time in which placement adds the first read replicas.
const READ_REPLICAS_MS: u64 = 2_500;
/// The time in which each node of the bank ends once.
const BANK_MS: u64 = 2_400;
/// With a clock that is wrong by more, the shards may have no common timestamp.
const CLOCK_ERROR_MS_MAX: u64 = 5_000;
const HOUR_MS: i64 = 3_600_000;
/// The shortest pause of all nodes. Intents are then older than the part of the history that replicas compare.
const OUTAGE_MS: u64 = 160_000;

/// True for one mixed run in eight. Its clients wait for a node until its fault has ended, instead of asking another one.
pub fn has_patient_clients(seed: u64) -> bool {
    seed < FIRST_OF_BANK && seed % MERGES == 5
}

impl Plan {
    /// Creates the plan of a seed.
    pub fn of(seed: u64) -> Plan {
        let mut randomness = Seeded::new(seed);
        let plan = match seed % MERGES {
            _ if seed >= FIRST_OF_LOST_ZONE => return lost_zone::plan(seed, &mut randomness),
            _ if seed >= FIRST_OF_TWO_FAULTS => return liveness::plan_with_two_faults(seed, &mut randomness),
            _ if seed >= FIRST_OF_LIVENESS => return liveness::plan(seed, &mut randomness),
            _ if seed >= FIRST_OF_SLOWNESS => return Plan::slowness(seed, &mut randomness),
            _ if seed >= FIRST_OF_ABSENCE => return Plan::absence(seed, &mut randomness),
            _ if seed >= FIRST_OF_RECOVERY => Plan::recovery(&mut randomness),
            _ if seed >= FIRST_OF_BANK => Plan::bank(&mut randomness).with_faults_of_time(&mut randomness),
            0 => Plan::merges(&mut randomness).with_split_of_seats(),
            _ => Plan::any(&mut randomness)
                .with_faults_of_time(&mut randomness)
                .with_changes_of_seats(&mut randomness)
                .with_split_of_seats(),
        };
        let plan = if has_patient_clients(seed) { plan.with_unanswered_leader() } else { plan };
        let has_read_replicas = (seed + seed / MERGES).is_multiple_of(2);
        let plan = if has_read_replicas { plan.with_read_replicas(&mut randomness) } else { plan };
        let has_skew = seed < FIRST_OF_BANK && seed % 3 == 1;
        let plan = if has_skew { plan.with_skewed_clock(&mut randomness) } else { plan };
        plan.without_removed_nodes()
    }

    /// Puts one clock up to five seconds ahead or behind for a while, unless the plan sets clocks already.
    fn with_skewed_clock(mut self, randomness: &mut Seeded) -> Plan {
        if self
            .faults
            .iter()
            .any(|fault| matches!(fault.what, What::ClockStep { .. } | What::ClockJump { .. }))
        {
            return self;
        }

        let pause = self.faults.iter().find(|fault| matches!(fault.what, What::PauseAll { .. }));
        let last_ms = pause.or(self.faults.last()).map_or(0, |fault| fault.at_ms);
        let by_ms = randomness.below(2 * CLOCK_ERROR_MS_MAX + 1) as i64 - CLOCK_ERROR_MS_MAX as i64;
        let node = 1 + randomness.below(self.nodes);
        let for_ms = 500 + randomness.below(3_000);
        self.faults.push(Fault {
            at_ms: randomness.below(last_ms + 1),
            what: What::ClockJump { node, by_ms, for_ms },
        });
        self.faults.sort_by_key(|fault| fault.at_ms);
        self
    }

    /// Drains the nodes that would be decommissioned before a pause of all nodes. Placement removes an empty decommissioned node
    /// after 30 seconds without a report, and a run expects all nodes to return.
    fn without_removed_nodes(mut self) -> Plan {
        let pause = self.faults.iter().position(|fault| matches!(fault.what, What::PauseAll { .. }));
        for fault in &mut self.faults[..pause.unwrap_or(0)] {
            if let What::Duty { duty: duty @ Duty::Leave, .. } = &mut fault.what {
                *duty = Duty::Drain;
            }
        }
        self
    }

    /// Gives the last one or two nodes read replicas, and adds nodes so that three others remain. Earlier cuts do not include
    /// added nodes, so an isolated leader still reaches their read replicas.
    fn with_read_replicas(mut self, randomness: &mut Seeded) -> Plan {
        let labeled = 1 + randomness.below(2);
        self.nodes = self.nodes.max(3 + labeled);
        self.drifts_ppm.resize(self.nodes as usize, 0);
        let (first, count) = (self.nodes - labeled + 1, [None, Some(1)][randomness.below(2) as usize]);
        self.read_nodes = Some(ReadNodes { first, count, are_read_only: randomness.below(4) != 0 });
        self.faults.iter_mut().for_each(|fault| fault.at_ms += READ_REPLICAS_MS);
        let is_paused = |fault: &&Fault| matches!(fault.what, What::PauseAll { .. });
        let last_ms =
            self.faults.iter().find(is_paused).or(self.faults.last()).map_or(0, |fault| fault.at_ms);
        for _ in 0..if self.has_only_crashes || self.scenario != Scenario::Mixed { 0 } else { 3 } {
            let (node, kind) = (first + randomness.below(labeled), randomness.below(KINDS));
            let what = what_at(randomness, kind, node, self.nodes);
            self.faults.push(Fault { at_ms: randomness.below(last_ms), what });
        }
        self.faults.insert(0, Fault { at_ms: 0, what: What::Rule { prefix: "", replicas: 3 } });
        self.faults.sort_by_key(|fault| fault.at_ms);
        self
    }

    /// Before the other faults, the first leader sends entries but receives nothing until it needs a snapshot. So it never
    /// learns that the next leader has committed them.
    fn with_unanswered_leader(mut self) -> Plan {
        const BEGINS_MS: u64 = 500;
        const CUT_MS: u64 = 2_500;
        const COMPACTED_MS: u64 = BEGINS_MS + CUT_MS - 500;
        self.sizes.entries_kept = 0;
        self.faults.iter_mut().filter(|it| it.at_ms > BEGINS_MS).for_each(|fault| fault.at_ms += CUT_MS);
        let links = (2..=self.nodes).map(|other| (other, 1)).collect();
        self.faults.push(Fault { at_ms: BEGINS_MS, what: What::Cut { links, for_ms: CUT_MS } });
        self.faults.extend(
            (2..=self.nodes).map(|node| Fault { at_ms: COMPACTED_MS, what: What::Checkpoint { node } }),
        );
        self.faults.sort_by_key(|fault| fault.at_ms);
        self
    }

    /// Adds a clock that is wrong by an hour to one run in three, and a pause of all nodes to one in six.
    fn with_faults_of_time(mut self, randomness: &mut Seeded) -> Plan {
        let last_ms = self.faults.last().map_or(0, |fault| fault.at_ms);
        if randomness.below(3) == 0 {
            let (node, for_ms) = (1 + randomness.below(self.nodes), 500 + randomness.below(3_000));
            let by_ms = [HOUR_MS, HOUR_MS, -HOUR_MS][randomness.below(3) as usize];
            let what = What::ClockJump { node, by_ms, for_ms };
            self.faults.push(Fault { at_ms: randomness.below(last_ms + 1), what });
        }
        if randomness.below(6) == 0 {
            let (at_ms, for_ms) = (500 + randomness.below(last_ms + 1), OUTAGE_MS + randomness.below(30_000));
            self.faults
                .iter_mut()
                .filter(|fault| fault.at_ms > at_ms)
                .for_each(|fault| fault.at_ms += for_ms);
            self.faults.push(Fault { at_ms, what: What::PauseAll { for_ms } });
        }
        self.faults.sort_by_key(|fault| fault.at_ms);
        self
    }

    /// Splits, merges or moves a shard of the seats just before some of the other faults.
    fn with_changes_of_seats(mut self, randomness: &mut Seeded) -> Plan {
        let others = self.faults.len() as u64;
        for _ in 0..4 {
            let other_ms = self.faults[randomness.below(others) as usize].at_ms;
            let (key, to) = (FIRST_SEAT + randomness.below(SEATS), 1 + randomness.below(self.nodes));
            let what = match randomness.below(5) {
                0 | 1 => What::Split { key },
                2 | 3 => What::Merge { key },
                _ => What::Order { key, to },
            };
            self.faults.push(Fault { at_ms: other_ms.saturating_sub(randomness.below(100)), what });
        }
        self.faults.sort_by_key(|fault| fault.at_ms);
        self
    }

    /// Puts the seats into two shards, soon after the accounts were split.
    fn with_split_of_seats(mut self) -> Plan {
        self.faults.push(Fault { at_ms: 300, what: What::Split { key: FIRST_SEAT + SEATS / 2 } });
        self.faults.sort_by_key(|fault| fault.at_ms);
        self
    }

    /// Whether a clock stays so wrong that requests for several shards may never succeed.
    pub fn has_wrong_clocks(&self) -> bool {
        self.faults.iter().any(
            |fault| matches!(fault.what, What::ClockStep { by_ms, .. } if by_ms.unsigned_abs() > CLOCK_ERROR_MS_MAX),
        )
    }

    /// Whether the clock of at most one node is ever set. Then no timestamp may be far ahead of the true time.
    pub fn has_most_clocks_right(&self) -> bool {
        let mut nodes = self.faults.iter().filter_map(|fault| match fault.what {
            What::ClockStep { node, .. } | What::ClockJump { node, .. } => Some(node),
            _ => None,
        });
        let first = nodes.next();
        nodes.all(|node| Some(node) == first)
    }

    /// Each of four nodes ends once, while the shards of the accounts are split, merged and moved.
    fn bank(randomness: &mut Seeded) -> Plan {
        const NODES: u64 = 4;
        let (mut faults, first) = (Vec::new(), randomness.below(NODES));
        for index in 0..NODES {
            let crash = What::Crash {
                nodes: vec![1 + (first + index) % NODES],
                how: crash(randomness),
                at_step: (randomness.below(2) == 0).then(|| randomness.below(24)),
                back_after_ms: randomness.below(300),
            };
            faults.push(Fault {
                at_ms: (200 + index * BANK_MS + randomness.below(BANK_MS)) / NODES,
                what: crash,
            });
        }
        for kind in 0..6 {
            let (key, to) = (KEYS + randomness.below(ACCOUNTS), 1 + randomness.below(NODES));
            let what = match kind {
                0 => What::Split { key },
                1 | 2 => What::Merge { key },
                3 => What::Transfer { key, to },
                _ => What::Move { key, to },
            };
            faults.push(Fault { at_ms: randomness.below(BANK_MS), what });
        }
        faults.sort_by_key(|fault| fault.at_ms);
        Plan {
            nodes: NODES,
            drifts_ppm: vec![0; NODES as usize],
            sizes: sizes(randomness),
            settings: Vec::new(),
            faults,
            has_only_crashes: false,
            read_nodes: None,
            scenario: Scenario::Bank,
        }
    }

    /// Shards are split, merged and moved while some nodes fall behind. The last split or merge begins just before the loss.
    fn recovery(randomness: &mut Seeded) -> Plan {
        let nodes = [3, 3, 4, 5, 5, 6][randomness.below(6) as usize];
        let mut faults = Vec::new();
        let has_five_replicas = nodes >= 5 && randomness.below(2) == 0;
        if has_five_replicas {
            faults.push(Fault { at_ms: 0, what: What::Rule { prefix: "", replicas: 5 } });
        }
        let loss_ms = if has_five_replicas { 4_000 } else { 500 } + randomness.below(1_500);
        for index in 0..10 {
            let (key, node) = (KEYS + randomness.below(ACCOUNTS), 1 + randomness.below(nodes));
            let what = match if index == 0 { randomness.below(4) } else { randomness.below(10) } {
                0 | 1 => What::Split { key },
                2 | 3 => What::Merge { key },
                4 | 5 => What::Move { key, to: node },
                6 => What::Transfer { key, to: node },
                7 => What::Cut { links: cut_links(randomness, nodes), for_ms: 50 + randomness.below(2_000) },
                8 => What::Slow { node, delay_ms: 1 + randomness.below(300), clients: false, for_ms: 2_000 },
                _ => What::Checkpoint { node },
            };
            let before_ms = if index == 0 { 0 } else { randomness.below(loss_ms.min(1_500)) };
            faults.push(Fault { at_ms: loss_ms - before_ms, what });
        }
        faults.sort_by_key(|fault| fault.at_ms);
        Plan {
            nodes,
            drifts_ppm: vec![0; nodes as usize],
            sizes: sizes(randomness),
            settings: Vec::new(),
            faults,
            has_only_crashes: false,
            read_nodes: None,
            scenario: Scenario::Recovery,
        }
    }

    fn absence(seed: u64, randomness: &mut Seeded) -> Plan {
        let clocks = [
            WrongClock::Noticed { by_ms: -HOUR_MS / 6 },
            WrongClock::Noticed { by_ms: HOUR_MS },
            WrongClock::WhileDown { by_ms: -HOUR_MS / 30 },
        ];
        let absence = Absence {
            joins: [Joins::None, Joins::Running, Joins::None, Joins::Missed][(seed % 4) as usize],
            knows_keyspace: seed % 4 >= 2,
            clock: clocks[(seed % 3) as usize],
        };
        Plan {
            nodes: 3,
            drifts_ppm: vec![0; 3],
            sizes: sizes(randomness),
            settings: Vec::new(),
            faults: Vec::new(),
            has_only_crashes: false,
            read_nodes: None,
            scenario: Scenario::Absence(absence),
        }
    }

    /// A voter or a read replica has a slow disk or link for minutes, a voter applies slowly or has a closed port, or all
    /// disks are slow. Meanwhile shards are split,
    /// merged and moved, and get other leaders. The slow replicas learn of that late.
    fn slowness(seed: u64, randomness: &mut Seeded) -> Plan {
        const NODES: u64 = 4;
        const BEGINS_MS: u64 = 2 * READ_REPLICAS_MS;
        let slow_disk = |node, busy_ms| What::SlowDisk { node, busy_ms, for_ms: LASTING_MS };
        let narrow_link = |node| What::NarrowLink { node, bytes_per_s: 1_000, for_ms: LASTING_MS };
        let has_unfit_leader = seed % 20 < 10;
        // The last node has only read replicas.
        let slowness = match seed % 5 {
            0 => vec![narrow_link(3)],
            1 => vec![slow_disk(3, 12_000)],
            2 if has_unfit_leader => vec![What::ClosedPort { node: 3, for_ms: LASTING_MS }],
            3 if has_unfit_leader => vec![What::SlowApply { node: 3, entry_ms: 200, for_ms: LASTING_MS }],
            2 => vec![narrow_link(NODES)],
            3 => vec![slow_disk(NODES, 12_000)],
            _ => (1..=NODES).map(|node| slow_disk(node, 200)).collect(),
        };
        let mut faults = vec![Fault { at_ms: 0, what: What::Rule { prefix: "", replicas: 3 } }];
        faults.extend(slowness.into_iter().map(|what| Fault { at_ms: BEGINS_MS, what }));
        if has_unfit_leader {
            faults.push(Fault { at_ms: BEGINS_MS - 500, what: What::Transfer { key: BEFORE_PROBES, to: 3 } });
        }
        // A new leader sends a slow replica a snapshot. Only a leader that stays keeps its log for that replica, so
        // every second set of five cases begins without changes.
        let calm_ms = if seed % 10 < 5 { 0 } else { LASTING_MS * 2 / 3 };
        let changes = [
            What::Transfer { key: BEFORE_PROBES, to: 1 },
            What::Split { key: BEFORE_PROBES },
            What::Transfer { key: BEFORE_PROBES, to: 2 },
        ];
        faults.extend(
            (1..)
                .zip(changes)
                .map(|(number, what)| Fault { at_ms: BEGINS_MS + calm_ms + number * 3_000, what }),
        );
        for number in 0..12 {
            let (key, to) = (randomness.below(KEYS), 1 + randomness.below(NODES));
            let what = match randomness.below(4) {
                0 => What::Split { key },
                1 => What::Merge { key },
                2 => What::Transfer { key, to },
                _ => What::Order { key, to },
            };
            let period_ms = if number % 2 == 0 { LASTING_MS - calm_ms } else { LASTING_MS / 12 };
            faults.push(Fault { at_ms: BEGINS_MS + LASTING_MS - randomness.below(period_ms), what });
        }
        faults.sort_by_key(|fault| fault.at_ms);
        Plan {
            nodes: NODES,
            drifts_ppm: vec![0; NODES as usize],
            sizes: sizes(randomness),
            settings: Vec::new(),
            faults,
            has_only_crashes: false,
            read_nodes: Some(ReadNodes { first: NODES, count: None, are_read_only: true }),
            scenario: Scenario::Mixed,
        }
    }

    /// When the clients start. The checks of a long history take too long, so during lasting slowness only the probes run at
    /// first. The other clients then meet replicas that are far behind.
    pub fn clients_from_ms(&self) -> u64 {
        if self.slow_nodes().is_empty() { 0 } else { LASTING_MS - 5_000 }
    }

    /// The nodes that are slow for minutes. A plan with such nodes has no other faults.
    pub fn slow_nodes(&self) -> Vec<u64> {
        let slow = self.faults.iter().filter_map(|fault| match fault.what {
            What::SlowDisk { node, for_ms: LASTING_MS, .. }
            | What::SlowApply { node, for_ms: LASTING_MS, .. }
            | What::ClosedPort { node, for_ms: LASTING_MS }
            | What::NarrowLink { node, for_ms: LASTING_MS, .. } => Some(node),
            _ => None,
        });
        slow.collect()
    }

    /// Merges one pair of shards after the other. During each merge, one node ends at a random step.
    fn merges(randomness: &mut Seeded) -> Plan {
        let mut faults = Vec::new();
        for round in 0..4 {
            let (begins_ms, key) = (round * MERGE_MS, 1 + randomness.below(KEYS - 1));
            let mut at = |at_ms, what| {
                let at_ms = begins_ms + at_ms;
                faults.push(Fault { at_ms, what });
            };
            at(0, What::Split { key });
            // Both shards may or may not have the same leader.
            let side = [0, key][randomness.below(2) as usize];
            let to = 1 + randomness.below(3);
            at(700, What::Transfer { key: side, to });
            let crash = What::Crash {
                nodes: vec![1 + randomness.below(3)],
                how: crash(randomness),
                at_step: Some(randomness.below(24)),
                back_after_ms: randomness.below(1_500),
            };
            at(1_500, What::Merge { key: 0 });
            at(1_500, crash);
        }
        Plan {
            nodes: 3,
            drifts_ppm: vec![0; 3],
            sizes: sizes(randomness),
            settings: Vec::new(),
            faults,
            has_only_crashes: true,
            read_nodes: None,
            scenario: Scenario::Mixed,
        }
    }

    fn any(randomness: &mut Seeded) -> Plan {
        let nodes = [3, 3, 3, 4, 5, 5, 6, 7][randomness.below(8) as usize];
        let drifts_ppm =
            (0..nodes).map(|_| [0, 0, 200, -200, 5_000, -5_000][randomness.below(6) as usize]).collect();
        // A run uses about half of the kinds, so that the same kinds coincide more often.
        let kinds: Vec<u64> = (0..KINDS).filter(|_| randomness.below(2) == 0).collect();
        let count = 2 + randomness.below(14);
        let mut at_ms = 0;
        let mut faults = Vec::new();
        for _ in 0..count {
            at_ms += randomness.below(1_500);
            let kind = match kinds.is_empty() {
                true => randomness.below(KINDS),
                false => kinds[randomness.below(kinds.len() as u64) as usize],
            };
            let what = what(randomness, kind, nodes);
            faults.push(Fault { at_ms, what });
        }
        // Changes that an administrator may request at any time.
        for _ in 0..randomness.below(7) {
            let at_ms = randomness.below(at_ms + 1);
            let what = order(randomness, nodes);
            faults.push(Fault { at_ms, what });
        }
        // In half of the runs, there are shards to merge from the start.
        if randomness.below(2) == 0 {
            for _ in 0..1 + randomness.below(4) {
                let (at_ms, key) = (randomness.below(1_000), randomness.below(KEYS));
                let what = What::Split { key };
                faults.push(Fault { at_ms, what });
            }
            for _ in 0..1 + randomness.below(8) {
                let (at_ms, key) = (500 + randomness.below(at_ms + 500), randomness.below(KEYS));
                let what = What::Merge { key };
                faults.push(Fault { at_ms, what });
            }
        }
        faults.sort_by_key(|fault| fault.at_ms);
        Plan {
            nodes,
            drifts_ppm,
            sizes: sizes(randomness),
            settings: settings(randomness),
            faults,
            has_only_crashes: false,
            read_nodes: None,
            scenario: Scenario::Mixed,
        }
    }

    /// Whether nodes report busy processors, so that these decide about moves, splits and merges.
    pub fn has_busy_nodes(&self) -> bool {
        self.settings.iter().any(|(name, _)| *name == "operation_bytes")
    }

    /// The minimum number of voters of each group, if only placement removes voters. 0 if the run removes
    /// some itself.
    pub fn least_voters(&self) -> usize {
        if matches!(self.scenario, Scenario::Recovery | Scenario::Absence(_)) {
            return 0;
        }
        let wanted = self.faults.iter().map(|fault| match fault.what {
            What::Move { .. } => 0,
            What::Rule { replicas, .. } => replicas,
            _ => 3,
        });
        wanted.min().unwrap_or(3).min(3)
    }

    /// When the last fault ends, in milliseconds.
    pub fn ends_ms(&self) -> u64 {
        let ends = self.faults.iter().map(|fault| fault.at_ms + fault.what.lasts_ms());
        ends.max().unwrap_or(0)
    }
}

const KINDS: u64 = 13;

fn what(randomness: &mut Seeded, kind: u64, nodes: u64) -> What {
    let node = 1 + randomness.below(nodes);
    what_at(randomness, kind, node, nodes)
}

/// A fault of this kind. If it concerns one node, that is usually `node`.
fn what_at(randomness: &mut Seeded, kind: u64, node: u64, nodes: u64) -> What {
    let for_ms = 50 + randomness.below(3_000);
    match kind {
        0..=2 => What::Crash {
            nodes: victims(randomness, nodes),
            how: crash(randomness),
            at_step: (randomness.below(2) == 0).then(|| randomness.below(60)),
            // Often before an election starts, or while the old leader is still accepted.
            back_after_ms: [randomness.below(200), randomness.below(3_000)][randomness.below(2) as usize],
        },
        3 => What::Pause { node, for_ms },
        4 | 5 => What::Cut { links: cut_links(randomness, nodes), for_ms },
        6 => What::Slow {
            node,
            // Sometimes longer than an election.
            delay_ms: match randomness.below(3) {
                0 => 1 + randomness.below(1_500),
                _ => 1 + randomness.below(400),
            },
            clients: randomness.below(2) == 0,
            for_ms,
        },
        7 => What::Lossy {
            lost_per_mille: randomness.below(300),
            doubled_per_mille: randomness.below(300),
            for_ms,
        },
        8 => What::SlowDisk { node, busy_ms: 1 + randomness.below(700), for_ms },
        9 => What::FullDisk { node, for_ms },
        10 => What::FailingSync { node, nth: 1 + randomness.below(20) },
        11 => {
            let by_ms = randomness.below(4_000) as i64 - 2_000;
            // Sometimes up to two hours, which is longer than outcomes are remembered.
            let times = if by_ms % 3 == 0 { 3_600 } else { 1 };
            What::ClockStep { node, by_ms: by_ms * times }
        }
        _ => What::Checkpoint { node },
    }
}

fn order(randomness: &mut Seeded, nodes: u64) -> What {
    let (key, to) = (randomness.below(KEYS), 1 + randomness.below(nodes));
    match randomness.below(8) {
        0 => What::Split { key },
        7 => What::Merge { key },
        1 => What::Transfer { key, to },
        2 => What::Move { key, to },
        3 => What::Order { key, to },
        4 | 5 => What::Duty {
            node: to,
            duty: [Duty::Serve, Duty::Drain, Duty::Leave][randomness.below(3) as usize],
        },
        _ => What::Rule {
            prefix: ["", "count/", "reg/", "span/0"][randomness.below(4) as usize],
            replicas: [1, 3, 3, 5][randomness.below(4) as usize],
        },
    }
}

fn sizes(randomness: &mut Seeded) -> Sizes {
    let entries_kept = [0, 0, 20, 200][randomness.below(4) as usize];
    let segment_bytes = [SEGMENT_BYTES_MIN, SEGMENT_BYTES_MIN, 64 * 1024][randomness.below(3) as usize];
    Sizes {
        entries_kept,
        segment_bytes,
        flush_ms: [0, 30, 400][randomness.below(3) as usize],
        has_buffer: true,
        has_tiny_lists: segment_bytes == SEGMENT_BYTES_MIN,
        kib_apply_ms: 0,
    }
}

/// Usually short times, so that placement acts within seconds instead of minutes.
fn settings(randomness: &mut Seeded) -> Vec<(&'static str, String)> {
    if randomness.below(4) == 0 {
        return Vec::new();
    }
    let split_bytes = [1_500, 4_000, 20_000][randomness.below(3) as usize];
    let split_operations = [Some(20), Some(60), None][randomness.below(3) as usize];
    let merge_bytes = [0, 700, 2_000, 20_000][randomness.below(4) as usize];
    let merge_operations = [10, 30, 1_000][randomness.below(3) as usize];
    let replace_ms = 2_000 + randomness.below(3_000);
    let mut settings = vec![
        ("suspect_after", "2s".to_owned()),
        ("replace_after", format!("{replace_ms}ms")),
        ("slow_recovery", "2s".to_owned()),
        ("split_bytes", split_bytes.to_string()),
        ("split_sustained", "1s".to_owned()),
        ("merge_bytes", merge_bytes.to_string()),
        ("merge_sustained", "2s".to_owned()),
        ("replica_bytes", "500".to_owned()),
        ("replica_rest", "2s".to_owned()),
        ("leader_rest", "1s".to_owned()),
        ("operator_time", "5s".to_owned()),
        ("catch_up_time", "5s".to_owned()),
    ];

    if let Some(split_operations) = split_operations {
        settings.push(("split_operations", split_operations.to_string()));
        settings.push(("merge_operations", merge_operations.to_string()));
    } else {
        // The few requests of a run then count as a high load.
        settings.push(("operation_bytes", "2".to_owned()));
    }
    settings
}

fn victims(randomness: &mut Seeded, nodes: u64) -> Vec<u64> {
    match randomness.below(6) {
        // All nodes.
        0 => (1..=nodes).collect(),
        // Any subset.
        1 => (1..=nodes).filter(|_| randomness.below(2) == 0).collect(),
        _ => vec![1 + randomness.below(nodes)],
    }
}

pub fn crash(randomness: &mut Seeded) -> Crash {
    let kept = match randomness.below(3) {
        0 => 0,
        1 => u64::MAX,
        _ => randomness.below(30),
    };
    match randomness.below(2) {
        0 => Crash::Kill { kept },
        _ => Crash::PowerCut { seed: randomness.number(), kept },
    }
}

/// Selects directed links to cut: all links of a node, its outgoing or incoming ones, those between two
/// halves, a single pair, or all except those between neighbours in a ring. Sometimes includes the clients,
/// which have the number 0.
fn cut_links(randomness: &mut Seeded, nodes: u64) -> Vec<(u64, u64)> {
    let node = 1 + randomness.below(nodes);
    let kind = randomness.below(6);
    let first = if kind < 4 { randomness.below(2) } else { 1 };
    let all = (first..=nodes).flat_map(|from| (first..=nodes).map(move |to| (from, to)));
    let side = randomness.number();
    let other = 1 + (node + randomness.below(nodes - 1)) % nodes;
    let is_cut = |(from, to): &(u64, u64)| match kind {
        0 => *from == node || *to == node,
        1 => *from == node,
        2 => *to == node,
        3 => (side >> from) & 1 != (side >> to) & 1,
        4 => (*from, *to) == (node, other) || (*from, *to) == (other, node),
        _ => {
            let apart = from.abs_diff(*to);
            apart.min(nodes - apart) > 1
        }
    };
    all.filter(|(from, to)| from != to).filter(is_cut).collect()
}

impl What {
    fn lasts_ms(&self) -> u64 {
        match self {
            What::Crash { back_after_ms, .. } => *back_after_ms,
            What::Pause { for_ms, .. }
            | What::PauseAll { for_ms }
            | What::ClockJump { for_ms, .. }
            | What::Cut { for_ms, .. }
            | What::Slow { for_ms, .. }
            | What::NarrowLink { for_ms, .. }
            | What::SlowApply { for_ms, .. }
            | What::ClosedPort { for_ms, .. }
            | What::BlockedCaller { for_ms, .. }
            | What::Lossy { for_ms, .. }
            | What::SlowDisk { for_ms, .. }
            | What::FullDisk { for_ms, .. } => *for_ms,
            What::FailingSync { .. }
            | What::ClockStep { .. }
            | What::Checkpoint { .. }
            | What::Split { .. }
            | What::Merge { .. }
            | What::Transfer { .. }
            | What::Move { .. }
            | What::Order { .. }
            | What::Duty { .. }
            | What::Rule { .. } => 0,
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at {} ms: {:?}", self.at_ms, self.what)
    }
}
