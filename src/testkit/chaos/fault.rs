//! The kinds of faults, and their effect on each node. Pure.

use std::time::Duration;

use crate::relay::{Link, Rule};

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// Kills one node.
    Kill,
    KillLeader,
    /// Kills a majority at the same time.
    KillMajority,
    /// Kills all nodes at the same time.
    KillAll,
    /// Pauses one node.
    Pause,
    /// Pauses the leader.
    PauseLeader,
    /// Restarts the nodes one after the other.
    RollingRestart,
    /// Disconnects two halves from each other.
    Halves,
    /// Disconnects one node from all others.
    Isolate,
    /// Disconnects the leader from all others.
    IsolateLeader,
    /// Blocks all messages to one node.
    OneWayIn,
    /// Blocks all messages from one node.
    OneWayOut,
    /// Disconnects two nodes from each other.
    Link,
    /// Lets each node reach a different majority.
    Ring,
    /// Disconnects two halves that one more node still connects.
    Bridge,
    /// Disconnects and reconnects one node repeatedly.
    Flapping,
    /// Delays all messages of one node.
    Delay,
    /// Loses packets between all nodes.
    Loss,
    /// Slows down the disk of one node.
    SlowDisk,
    /// Fills the disks of a minority.
    FullDisk,
    /// Shifts the clock of one node.
    Clock,
}

/// What the nodes under test must support for a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Needs {
    /// Stopping, starting and pausing nodes.
    Nodes,
    /// Disconnecting one node from all others.
    Isolation,
    /// Rules for each connection between two nodes.
    Links,
    /// Faults of a node's disk and clock, set through a file.
    FaultsFile,
}

impl Kind {
    /// All kinds.
    pub const ALL: [Kind; 21] = [
        Kind::Kill,
        Kind::KillLeader,
        Kind::KillMajority,
        Kind::KillAll,
        Kind::Pause,
        Kind::PauseLeader,
        Kind::RollingRestart,
        Kind::Halves,
        Kind::Isolate,
        Kind::IsolateLeader,
        Kind::OneWayIn,
        Kind::OneWayOut,
        Kind::Link,
        Kind::Ring,
        Kind::Bridge,
        Kind::Flapping,
        Kind::Delay,
        Kind::Loss,
        Kind::SlowDisk,
        Kind::FullDisk,
        Kind::Clock,
    ];

    /// The name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Kill => "kill",
            Kind::KillLeader => "kill-leader",
            Kind::KillMajority => "kill-majority",
            Kind::KillAll => "kill-all",
            Kind::Pause => "pause",
            Kind::PauseLeader => "pause-leader",
            Kind::RollingRestart => "rolling-restart",
            Kind::Halves => "halves",
            Kind::Isolate => "isolate",
            Kind::IsolateLeader => "isolate-leader",
            Kind::OneWayIn => "one-way-in",
            Kind::OneWayOut => "one-way-out",
            Kind::Link => "link",
            Kind::Ring => "ring",
            Kind::Bridge => "bridge",
            Kind::Flapping => "flapping",
            Kind::Delay => "delay",
            Kind::Loss => "loss",
            Kind::SlowDisk => "slow-disk",
            Kind::FullDisk => "full-disk",
            Kind::Clock => "clock",
        }
    }

    /// The description for `--list-faults`.
    pub fn description(self) -> &'static str {
        match self {
            Kind::Kill => "kill one node (SIGKILL)",
            Kind::KillLeader => "kill the leader",
            Kind::KillMajority => "kill a majority of the nodes at the same time",
            Kind::KillAll => "kill all nodes at the same time",
            Kind::Pause => "pause one node (SIGSTOP) for 0.5 to 5 s",
            Kind::PauseLeader => "pause the leader for 0.5 to 5 s",
            Kind::RollingRestart => "restart the nodes one after the other",
            Kind::Halves => "disconnect two halves of the nodes from each other",
            Kind::Isolate => "disconnect one node from all others",
            Kind::IsolateLeader => "disconnect the leader from all others",
            Kind::OneWayIn => "block all messages to one node",
            Kind::OneWayOut => "block all messages from one node",
            Kind::Link => "disconnect two nodes from each other",
            Kind::Ring => "let each node reach a different majority (4 nodes or more)",
            Kind::Bridge => "disconnect two halves that one more node still connects",
            Kind::Flapping => "disconnect and reconnect one node several times per second",
            Kind::Delay => "delay all messages of one node by 5 to 300 ms, with jitter",
            Kind::Loss => "lose 1 to 50 % of the packets between all nodes",
            Kind::SlowDisk => "slow down each disk sync of one node by 20 to 300 ms",
            Kind::FullDisk => "fill the disks of a minority of the nodes",
            Kind::Clock => "shift the clock of one node by up to 20 s",
        }
    }

    /// What the nodes under test must support.
    pub fn needs(self) -> Needs {
        match self {
            Kind::Kill
            | Kind::KillLeader
            | Kind::KillMajority
            | Kind::KillAll
            | Kind::Pause
            | Kind::PauseLeader
            | Kind::RollingRestart => Needs::Nodes,
            Kind::Isolate | Kind::IsolateLeader | Kind::Flapping => Needs::Isolation,
            Kind::Halves
            | Kind::OneWayIn
            | Kind::OneWayOut
            | Kind::Link
            | Kind::Ring
            | Kind::Bridge
            | Kind::Delay
            | Kind::Loss => Needs::Links,
            Kind::SlowDisk | Kind::FullDisk | Kind::Clock => Needs::FaultsFile,
        }
    }

    /// Whether the fault is possible with containers.
    pub fn is_for_containers(self) -> bool {
        match self.needs() {
            Needs::Nodes | Needs::Isolation => true,
            Needs::Links | Needs::FaultsFile => false,
        }
    }

    /// The minimum number of nodes.
    pub fn nodes_min(self) -> usize {
        match self {
            Kind::Ring => 4,
            Kind::Kill
            | Kind::KillLeader
            | Kind::KillMajority
            | Kind::KillAll
            | Kind::Pause
            | Kind::PauseLeader
            | Kind::RollingRestart
            | Kind::Halves
            | Kind::Isolate
            | Kind::IsolateLeader
            | Kind::OneWayIn
            | Kind::OneWayOut
            | Kind::Link
            | Kind::Bridge
            | Kind::Flapping
            | Kind::Delay
            | Kind::Loss
            | Kind::SlowDisk
            | Kind::FullDisk
            | Kind::Clock => 3,
        }
    }

    /// Whether the fault always affects the leader.
    pub fn is_of_leader(self) -> bool {
        matches!(self, Kind::KillLeader | Kind::PauseLeader | Kind::IsolateLeader)
    }
}

/// Names for groups of kinds.
pub const GROUPS: [(&str, &[Kind]); 4] = [
    ("all", &Kind::ALL),
    ("kills", &[Kind::Kill, Kind::KillLeader, Kind::KillMajority, Kind::KillAll]),
    (
        "partition",
        &[
            Kind::Halves,
            Kind::Isolate,
            Kind::IsolateLeader,
            Kind::OneWayIn,
            Kind::OneWayOut,
            Kind::Link,
            Kind::Ring,
            Kind::Bridge,
            Kind::Flapping,
        ],
    ),
    ("disk", &[Kind::SlowDisk, Kind::FullDisk]),
];

/// The kinds with this name, which is a kind or a group.
pub fn named(word: &str) -> Option<Vec<Kind>> {
    let group = GROUPS.iter().find(|(name, _)| *name == word);
    if let Some((_, kinds)) = group {
        return Some(kinds.to_vec());
    }
    let kind = Kind::ALL.into_iter().find(|kind| kind.name() == word);
    kind.map(|kind| vec![kind])
}

/// A planned fault. Which nodes it affects follows from their order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    pub kind: Kind,
    /// All nodes. The first ones are affected.
    pub order: Vec<usize>,
    /// Whether the current leader moves to the front when the fault starts.
    pub leader_first: bool,
    /// The strength, from 0 to 999.
    pub strength: u64,
}

/// What a fault does to specific nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FaultAction {
    /// Kills these nodes at the same time. They are started again at the end.
    Kill(Vec<usize>),
    /// Pauses these nodes.
    Pause(Vec<usize>),
    /// Restarts these nodes one after the other.
    Restart(Vec<usize>),
    /// Sets a rule for these connections.
    Net(Vec<Link>, Rule),
    /// Disconnects this node from all others.
    Isolate(usize),
    /// Alternately disconnects and reconnects this node, each for this time.
    Flap(usize, Duration),
    /// Delays each sync of these nodes.
    SlowSync(Vec<usize>, Duration),
    /// Fills the disks of these nodes.
    Full(Vec<usize>),
    /// Shifts the clock of this node by this number of milliseconds.
    Clock(usize, i64),
}

impl Fault {
    /// Determines the affected nodes when the fault starts.
    pub fn action(&self, leader: Option<usize>) -> FaultAction {
        let order = self.order_with(leader);
        let count = order.len();
        let first = order[0];
        let others = &order[1..];
        let majority = count / 2 + 1;
        let strength = self.strength;
        match self.kind {
            Kind::Kill | Kind::KillLeader => FaultAction::Kill(vec![first]),
            Kind::KillMajority => FaultAction::Kill(order[..majority].to_vec()),
            Kind::KillAll => FaultAction::Kill(order),
            Kind::Pause | Kind::PauseLeader => FaultAction::Pause(vec![first]),
            Kind::RollingRestart => FaultAction::Restart(order),
            Kind::Halves => {
                let (left, right) = order.split_at(count / 2);
                FaultAction::Net(Link::between(left, right), Rule::CUT)
            }
            Kind::Isolate | Kind::IsolateLeader => FaultAction::Isolate(first),
            Kind::OneWayIn => FaultAction::Net(Link::across(others, &[first]), Rule::CUT),
            Kind::OneWayOut => FaultAction::Net(Link::across(&[first], others), Rule::CUT),
            Kind::Link => FaultAction::Net(Link::between(&[first], &others[..1]), Rule::CUT),
            Kind::Ring => FaultAction::Net(ring(&order), Rule::CUT),
            Kind::Bridge => {
                let (left, right) = others.split_at(others.len() / 2);
                FaultAction::Net(Link::between(left, right), Rule::CUT)
            }
            Kind::Flapping => FaultAction::Flap(first, Duration::from_millis(scale(strength, 100, 800))),
            Kind::Delay => {
                let delay = Duration::from_millis(scale(strength, 5, 300));
                FaultAction::Net(Link::between(&[first], others), Rule::late(delay, delay / 2))
            }
            Kind::Loss => {
                let everywhere = Link::across(&order, &order);
                FaultAction::Net(everywhere, Rule::lossy(scale(strength, 1, 50)))
            }
            Kind::SlowDisk => {
                let delay = Duration::from_millis(scale(strength, 20, 300));
                FaultAction::SlowSync(vec![first], delay)
            }
            Kind::FullDisk => {
                let minority = count - majority;
                let hit = usize::try_from(strength).unwrap_or_default() % minority + 1;
                FaultAction::Full(order[..hit].to_vec())
            }
            Kind::Clock => {
                let offset = scale(strength, 100, 20_000).cast_signed();
                FaultAction::Clock(first, if strength.is_multiple_of(2) { offset } else { -offset })
            }
        }
    }

    fn order_with(&self, leader: Option<usize>) -> Vec<usize> {
        let mut order = self.order.clone();
        if let Some(leader) = leader
            && self.leader_first
            && let Some(index) = order.iter().position(|node| *node == leader)
        {
            order[..=index].rotate_right(1);
        }
        order
    }
}

/// Arranges the nodes in a circle and connects each node only to its nearest neighbours: just enough for a
/// majority with itself.
fn ring(order: &[usize]) -> Vec<Link> {
    let count = order.len();
    let reach = (count / 2).div_ceil(2);
    let mut cut = Vec::new();
    for left in 0..count {
        for right in left + 1..count {
            let apart = (right - left).min(count - (right - left));
            if apart > reach {
                cut.extend(Link::between(&[order[left]], &[order[right]]));
            }
        }
    }
    cut
}

fn scale(strength: u64, least: u64, most: u64) -> u64 {
    least + (most - least) * strength.min(999) / 999
}

impl FaultAction {
    /// Describes the fault with the names of the nodes.
    pub fn describe(&self, names: &[String]) -> String {
        let list = |nodes: &[usize]| {
            let names = nodes.iter().map(|node| names[*node].as_str());
            names.collect::<Vec<_>>().join(", ")
        };
        let one = |node: usize| names[node].as_str();
        match self {
            FaultAction::Kill(nodes) => format!("kill {}", list(nodes)),
            FaultAction::Pause(nodes) => format!("pause {}", list(nodes)),
            FaultAction::Restart(nodes) => format!("restart {}", list(nodes)),
            FaultAction::Net(links, rule) => net_in_words(links, rule, names),
            FaultAction::Isolate(node) => format!("isolate {}", one(*node)),
            FaultAction::Flap(node, each) => {
                format!("isolate and reconnect {} every {} ms", one(*node), each.as_millis())
            }
            FaultAction::SlowSync(nodes, delay) => {
                format!("delay syncs of {} by {} ms", list(nodes), delay.as_millis())
            }
            FaultAction::Full(nodes) => format!("fill the disks of {}", list(nodes)),
            FaultAction::Clock(node, offset_ms) => {
                format!("shift the clock of {} by {:+.1} s", one(*node), *offset_ms as f64 / 1_000.0)
            }
        }
    }
}

fn net_in_words(links: &[Link], rule: &Rule, names: &[String]) -> String {
    if !rule.delay.is_zero() {
        let (delay, jitter) = (rule.delay.as_millis(), rule.jitter.as_millis());
        return format!("delay {} by {delay} ms, jitter {jitter} ms", arrows(links, names));
    }
    if rule.loss_percent > 0 {
        return format!("lose {} % of the packets between all nodes", rule.loss_percent);
    }
    format!("disconnect {}", arrows(links, names))
}

/// `n1↔n2` for both directions, `n1→n2` for one.
fn arrows(links: &[Link], names: &[String]) -> String {
    let back = |link: &Link| Link { from: link.to, to: link.from };
    let mut arrows = Vec::new();
    for link in links {
        let both = links.contains(&back(link));
        if both && link.from > link.to {
            continue;
        }
        let arrow = if both { '↔' } else { '→' };
        arrows.push(format!("{}{arrow}{}", names[link.from], names[link.to]));
    }
    arrows.join(" ")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn action(kind: Kind, count: usize, strength: u64) -> String {
        let fault =
            Fault { kind, order: (0..count).rev().collect(), leader_first: kind.is_of_leader(), strength };
        let names: Vec<String> = (1..=count).map(|number| format!("n{number}")).collect();
        fault.action(Some(0)).describe(&names)
    }

    #[test]
    fn each_kind_has_its_effect() {
        let transcript: Vec<String> =
            Kind::ALL.into_iter().map(|kind| format!("{}: {}", kind.name(), action(kind, 5, 500))).collect();
        let expected = "\
kill: kill n5
kill-leader: kill n1
kill-majority: kill n5, n4, n3
kill-all: kill n5, n4, n3, n2, n1
pause: pause n5
pause-leader: pause n1
rolling-restart: restart n5, n4, n3, n2, n1
halves: disconnect n3↔n5 n2↔n5 n1↔n5 n3↔n4 n2↔n4 n1↔n4
isolate: isolate n5
isolate-leader: isolate n1
one-way-in: disconnect n4→n5 n3→n5 n2→n5 n1→n5
one-way-out: disconnect n5→n4 n5→n3 n5→n2 n5→n1
link: disconnect n4↔n5
ring: disconnect n3↔n5 n2↔n5 n2↔n4 n1↔n4 n1↔n3
bridge: disconnect n2↔n4 n1↔n4 n2↔n3 n1↔n3
flapping: isolate and reconnect n5 every 450 ms
delay: delay n4↔n5 n3↔n5 n2↔n5 n1↔n5 by 152 ms, jitter 76 ms
loss: lose 25 % of the packets between all nodes
slow-disk: delay syncs of n5 by 160 ms
full-disk: fill the disks of n5
clock: shift the clock of n5 by +10.1 s";
        let mut actual: Vec<String> = transcript;
        // The order of the connections does not matter.
        let mut expected: Vec<String> = expected.lines().map(str::to_owned).collect();
        for line in actual.iter_mut().chain(&mut expected) {
            if line.contains("disconnect ") || line.contains('↔') {
                let mut words: Vec<&str> = line.split(' ').collect();
                words.sort_unstable();
                *line = words.join(" ");
            }
        }
        assert_eq!(actual, expected);
    }

    #[test]
    fn in_a_ring_each_node_reaches_a_different_majority() {
        for count in [5, 7, 9] {
            let order: Vec<usize> = (0..count).collect();
            let cut = ring(&order);
            let reached = |to: usize| -> BTreeSet<usize> {
                let open = |from: &usize| !cut.contains(&Link { from: *from, to });
                order.iter().copied().filter(open).collect()
            };
            let majorities: BTreeSet<BTreeSet<usize>> = order.iter().map(|to| reached(*to)).collect();
            assert_eq!(majorities.len(), count);
            assert!(majorities.iter().all(|nodes| nodes.len() > count / 2 && nodes.len() < count));
        }
        assert!(!ring(&[0, 1, 2, 3]).is_empty());
    }

    #[test]
    fn names_select_kinds_and_groups() {
        assert_eq!(named("kill"), Some(vec![Kind::Kill]));
        assert_eq!(named("all").map(|kinds| kinds.len()), Some(Kind::ALL.len()));
        assert_eq!(named("earthquake"), None);
        let names: BTreeSet<&str> = Kind::ALL.iter().map(|kind| kind.name()).collect();
        assert_eq!(names.len(), Kind::ALL.len());
        assert!(GROUPS.iter().all(|(name, _)| !names.contains(name)));
    }

    #[test]
    fn full_disks_never_affect_a_majority() {
        for count in [3, 4, 5, 9] {
            for strength in 0..1_000 {
                let text = action(Kind::FullDisk, count, strength);
                assert!(text.split(", ").count() <= (count - 1) / 2, "{text}");
            }
        }
    }
}
