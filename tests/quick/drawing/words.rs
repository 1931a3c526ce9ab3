//! The language for describing clusters: one line for the nodes, and one for each shard, rule and special
//! setting.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use quorate::placement::plan::Finding;
use quorate::placement::{NodeView, ShardView, explain};
use quorate::types::keyspace::{Buckets, Keyspace, Layout};
use quorate::types::node::{Duty, Role};
use quorate::types::report::ProcessorUse;
use quorate::types::request_sample::RequestSample;
use quorate::types::rule::{Label, Rule};
use quorate::types::shard::{Epoch, Replica, ShardDescriptor, Size};
use quorate::types::{Key, KeyRange, NodeId, ReplicaId, ReplicaKind, ShardId};

use super::{Drawing, OperatorResult, set_work};

const MIB: u64 = 1024 * 1024;
const GIB: u64 = 1024 * MIB;
/// After this number of rounds, a cluster should be balanced.
const ROUNDS_MAX: usize = 200;

impl Drawing {
    /// Runs one line and returns its output.
    pub fn answer(&mut self, line: &str) -> String {
        let (command, rest) = line.split_once(' ').unwrap_or((line, ""));
        let words: Vec<&str> = rest.split_whitespace().collect();
        match command {
            "cluster" => {
                *self = Drawing::default();
                words.iter().for_each(|word| self.draw_node(word));
            }
            "nodes" => words.iter().for_each(|word| self.draw_node(word)),
            "node" => self.change_node(&words),
            "shard" => {
                let shard = draw_shard(&words);
                self.view.shards.insert(shard.descriptor.id, shard);
            }
            // `placement on 1* 2 3`: the replicas of placement's own group.
            "placement" => {
                let words: Vec<&str> = ["0", ".."].into_iter().chain(words).collect();
                self.view.placement = Some(draw_shard(&words));
            }
            "rule" => self.set_rule(&words),
            "keyspace" => self.view.keyspaces.push(keyspace(&words)),
            "policy" => words.iter().for_each(|word| self.set(word)),
            "wait" => self.wait(time(words[0])),
            "elect" => self.elect(),
            "plan" => return lines(self.plan().iter()),
            "start" => {
                let planned = self.plan();
                let started = lines(planned.iter());
                self.record(planned);
                return started;
            }
            "step" => return lines(self.step().into_iter().map(step_result)),
            "settle" => return self.settle(),
            "show" => return lines(self.view.groups().map(show)),
            "explain" => return self.explained(ShardId(number(words[0]))),
            _ => panic!("no such command: {line}"),
        }
        self.refresh();
        "ok".to_owned()
    }

    /// `read:2:zone=c` gives the rule two read replicas in zone c.
    fn set_rule(&mut self, words: &[&str]) {
        let (read, others): (Vec<&str>, Vec<&str>) = words.iter().partition(|word| word.starts_with("read:"));
        let rule = rule(&others);
        let wanted = read.iter().map(|word| word["read:".len()..].parse().unwrap());
        self.view.read_replicas.insert(rule.prefix.clone(), wanted.collect());
        self.view.rules.retain(|known| known.prefix != rule.prefix);
        self.view.rules.push(rule);
    }

    /// `4@b`: node 4 in zone b.
    fn draw_node(&mut self, word: &str) {
        let (id, zone) = word.split_once('@').unwrap_or((word, ""));
        let mut node = NodeView {
            id: NodeId(number(id)),
            capacity_bytes: 100 * GIB,
            sync: Duration::from_millis(1),
            round_trip: Duration::from_millis(1),
            ..NodeView::default()
        };
        if !zone.is_empty() {
            node.labels.insert("zone".to_owned(), zone.to_owned());
        }
        self.view.nodes.insert(node.id, node);
    }

    fn change_node(&mut self, words: &[&str]) {
        let id = NodeId(number(words[0]));
        let node = self.view.nodes.get_mut(&id).unwrap();
        for word in &words[1..] {
            let (name, value) = word.split_once(':').unwrap();
            match name {
                "silent" => node.silent_for = time(value),
                "slow" => node.slow_ago = Some(time(value)),
                "clock" => {
                    let ahead_ms = i64::try_from(time(value).as_millis()).unwrap();
                    node.clock_ahead_ms = Some(ahead_ms);
                }
                "sync" => node.sync = time(value),
                "processors" => node.processor_percent = Some(number(value)),
                // After `processors`: the node has so many cores, and no other program uses them.
                "cores" => {
                    let millicores = 1_000 * number(value);
                    let own_millicores = millicores * node.processor_percent.unwrap() / 100;
                    node.processors = Some(ProcessorUse {
                        allowed_millicores: millicores,
                        available_millicores: millicores,
                        own_millicores,
                    });
                }
                "spare" => node.disk.spare_bytes = Some(bytes(value)),
                "rewriting" => node.disk.is_rewriting = value == "yes",
                "relief" => node.disk.needs_relief = value == "yes",
                "capacity" => node.capacity_bytes = bytes(value),
                "used" => drop(self.used_otherwise.insert(id, bytes(value))),
                "label" => {
                    let label = label(value);
                    node.labels.insert(label.name, label.value);
                }
                "duty" => {
                    node.duty = match value {
                        "serve" => Duty::Serve,
                        "drain" => Duty::Drain,
                        "leave" => Duty::Leave,
                        _ => panic!("no such duty: {value}"),
                    }
                }
                "role" => {
                    node.role = match value {
                        "both" => Role::Both,
                        "data" => Role::Data,
                        "placement" => Role::Placement,
                        _ => panic!("no such role: {value}"),
                    }
                }
                _ => panic!("no such word: {word}"),
            }
        }
    }

    fn set(&mut self, word: &str) {
        let (name, value) = word.split_once(':').unwrap();
        let policy = &mut self.policy;
        match name {
            "moves_per_node" => policy.moves_per_node = number(value) as usize,
            "moves_per_cluster" => policy.moves_per_cluster = number(value) as usize,
            "drains_per_node" => policy.drains_per_node = number(value) as usize,
            "splits_at_once" => policy.splits_at_once = number(value) as usize,
            "samples" => policy.split_samples_min = number(value) as usize,
            "rest" => (policy.replica_rest, policy.leader_rest) = (time(value), time(value)),
            "replace_after" => policy.replace_after = time(value),
            "merges_at_once" => policy.merges_at_once = number(value) as usize,
            "merge_sustained" => policy.merge_sustained = time(value),
            "merge_bytes" => policy.merge_bytes = Some(bytes(value)).filter(|bytes| *bytes > 0),
            "split_bytes" => policy.split_bytes = bytes(value),
            "raised_bytes" => {
                policy.raised_split_size = Some(Size { keys: policy.split_keys, bytes: bytes(value) })
            }
            _ => panic!("no such word: {word}"),
        }
    }

    fn explained(&self, shard: ShardId) -> String {
        let Some(explanation) = explain(&self.view, &self.policy, self.now, shard) else {
            return format!("there is no {shard}");
        };
        let findings = explanation.findings.iter();
        let findings = findings.filter(|(_, finding)| *finding != Finding::InOrder);
        lines(findings.map(|(goal, finding)| format!("{goal}: {finding}")))
    }

    /// Plans and carries out operators, one round each second, until nothing changes. Returns what was
    /// planned.
    fn settle(&mut self) -> String {
        let mut planned_operators = Vec::new();
        for _ in 0..ROUNDS_MAX {
            let planned = self.plan();
            planned_operators.extend(planned.iter().map(ToString::to_string));
            self.record(planned);
            if self.view.operators.is_empty() {
                return lines(planned_operators.iter());
            }
            self.step();
            self.wait(Duration::from_secs(1));
        }
        panic!("placement does not stop planning: {planned_operators:?}");
    }
}

/// `3+`: a learner on node 3. `1*`: the leader on node 1. `4r`: a read replica on node 4; `4r+` if it has no data yet.
fn draw_replica(shard: &mut ShardView, word: &str) {
    let node = number(word.trim_end_matches(['*', '+', 'r']));
    let kind = if word.contains('r') { ReplicaKind::ReadReplica } else { ReplicaKind::Voter };
    let id = ReplicaId::new(shard.descriptor.id.0 * 10 + node, kind);
    shard.descriptor.replicas.push(Replica { id, node: NodeId(node) });
    if !word.ends_with("r+") {
        shard.lags.entry(id).or_insert(0);
    }
    if word.ends_with('*') {
        shard.leader = Some(id);
    }
    if word.ends_with(['+', 'r']) {
        shard.learners.insert(id);
    }
}

/// `a5`: five operations on the key a.
fn sampled(word: &str) -> impl Iterator<Item = Key> {
    let (key, count) = word.split_at(word.find(|letter: char| letter.is_ascii_digit()).unwrap());
    let key = Key::copy_from_slice(key.as_bytes());
    std::iter::repeat_n(key, number(count) as usize)
}

/// `am5,b3`: five writes of the keys a and m, and three requests for b. Each stands for ten per second.
fn requests(words: &str) -> Arc<RequestSample> {
    let requests = words.split_terminator(',').flat_map(|word| {
        let (letters, count) = word.split_at(word.find(|letter: char| letter.is_ascii_digit()).unwrap());
        let keys: Vec<Key> = letters.bytes().map(|letter| vec![letter].into()).collect();
        std::iter::repeat_n(keys, number(count) as usize)
    });
    let requests: Vec<Vec<Key>> = requests.collect();
    Arc::new(RequestSample { per_second: 10 * requests.len() as u64, requests })
}

/// `a replicas:5 require:region=eu`: a rule for keys that begin with a. `*` stands for all keys.
fn rule(words: &[&str]) -> Rule {
    let prefix = words[0].trim_matches('*');
    let mut rule = Rule { prefix: Key::copy_from_slice(prefix.as_bytes()), ..Rule::default() };
    for word in &words[1..] {
        let (name, value) = word.split_once(':').unwrap();
        match name {
            "replicas" => rule.replicas = number(value) as usize,
            "require" => rule.required.push(label(value)),
            "forbid" => rule.forbidden.push(label(value)),
            "lead" => rule.preferred_leaders.push(label(value)),
            "spread" => rule.spread = value.to_owned(),
            _ => panic!("no such word: {word}"),
        }
    }
    rule
}

/// `orders buckets:16 parts:4`: a hash keyspace. Without buckets, the keyspace is ordered.
fn keyspace(words: &[&str]) -> Keyspace {
    let (mut buckets, mut parts) = (None, None);
    for word in &words[1..] {
        let (name, value) = word.split_once(':').unwrap();
        match name {
            "buckets" => buckets = Some(number(value) as u32),
            "parts" => parts = Some(number(value) as u32),
            _ => panic!("no such word: {word}"),
        }
    }
    let layout = match buckets {
        None => Layout::Ordered,
        Some(_) => Layout::Hash(Buckets::of(buckets, parts)),
    };
    Keyspace::new(words[0].parse().unwrap(), None, layout).unwrap()
}

fn label(word: &str) -> Label {
    let (name, value) = word.split_once('=').unwrap();
    Label { name: name.to_owned(), value: value.to_owned() }
}

fn number(word: &str) -> u64 {
    let parsed = word.parse();
    parsed.unwrap_or_else(|_| panic!("{word:?} is not a number"))
}

fn time(word: &str) -> Duration {
    if let Some(milliseconds) = word.strip_suffix("ms") {
        return Duration::from_millis(number(milliseconds));
    }
    match word.strip_suffix('h') {
        Some(hours) => Duration::from_secs(3_600 * number(hours)),
        None => Duration::from_secs(number(word.trim_end_matches('s'))),
    }
}

fn bytes(word: &str) -> u64 {
    let units = [("GiB", GIB), ("MiB", MIB), ("KiB", 1024), ("B", 1)];
    let mut units = units.into_iter();
    let found = units.find_map(|(name, unit)| Some(number(word.strip_suffix(name)?) * unit));
    found.unwrap_or_else(|| panic!("{word:?} is not a size"))
}

fn lines<T: std::fmt::Display>(items: impl Iterator<Item = T>) -> String {
    let mut out = String::new();
    items.for_each(|item| writeln!(out, "{item}").unwrap());
    match out.trim_end() {
        "" => "nothing".to_owned(),
        lines => lines.to_owned(),
    }
}

fn step_result((operator, result): (super::Operator, OperatorResult)) -> String {
    let shard = operator.shard;
    match result {
        OperatorResult::Stepped(step) => format!("{shard}: {step}"),
        OperatorResult::Done => format!("{shard}: done"),
        OperatorResult::Stale => format!("{shard}: stale"),
        OperatorResult::Expired => format!("{shard}: expired"),
    }
}

/// `1 a..m on 1* 2 3+ 64MiB 500ops`: a shard with its leader on node 1, a voter on node 2 and a learner on
/// node 3.
fn draw_shard(words: &[&str]) -> ShardView {
    let id = number(words[0]);
    let (start, end) = words[1].split_once("..").unwrap();
    let range = KeyRange {
        start: Key::copy_from_slice(start.as_bytes()),
        end: (!end.is_empty()).then(|| Key::copy_from_slice(end.as_bytes())),
    };
    let mut shard = ShardView::new(ShardDescriptor {
        id: ShardId(id),
        range,
        epoch: Epoch { conf: 1, bounds: 1 },
        replicas: Vec::new(),
    });
    shard.are_voters_known = true;
    (shard.bytes, shard.keys) = (10 * MIB, 100);
    shard.led_for = Duration::from_secs(3_600);
    shard.measured_for = Some(Duration::ZERO);
    for word in &words[2..] {
        let on_node = |node: &str| ReplicaId(id * 10 + number(node));
        match word.split_once(':') {
            Some(("keys", value)) => shard.keys = number(value),
            Some(("led", value)) => (shard.led_for, shard.has_changed_leader) = (time(value), true),
            Some(("first-led", value)) => shard.led_for = time(value),
            Some(("busy", value)) => shard.busy_for = time(value),
            Some(("quiet", value)) => shard.quiet_for = time(value),
            Some(("sample", value)) => {
                let keys = value.split(',').flat_map(sampled);
                shard.sample = keys.collect();
                shard.earlier_sample = shard.sample.clone();
            }
            Some(("earlier", value)) => shard.earlier_sample = value.split(',').flat_map(sampled).collect(),
            Some(("requests", value)) => {
                shard.requests = Some(requests(value));
                shard.earlier_requests = shard.requests.clone();
            }
            Some(("earlier-requests", "no")) => shard.earlier_requests = None,
            Some(("earlier-requests", value)) => shard.earlier_requests = Some(requests(value)),
            Some(("crossing", value)) => shard.crossing_for = time(value),
            Some(("writes", percent)) => set_work(&mut shard, number(percent)),
            Some(("measured", "no")) => shard.measured_for = None,
            Some(("lag", value)) => {
                let (node, lag) = value.split_once('=').unwrap();
                shard.lags.insert(on_node(node), number(lag));
            }
            Some(("refused", node)) => {
                shard.rejected_by.insert(NodeId(number(node)));
            }
            Some(("arrived", value)) => {
                let (node, ago) = value.split_once('=').unwrap();
                shard.arrived.insert(on_node(node), time(ago));
            }
            Some(_) => panic!("no such word: {word}"),
            None if *word == "on" => {}
            None if word.ends_with("ops") => {
                shard.load.operations = number(word.trim_end_matches("ops"));
                set_work(&mut shard, 0);
            }
            None if word.ends_with("B/s") => {
                shard.load.bytes = bytes(word.trim_end_matches("/s"));
                set_work(&mut shard, 0);
            }
            None if word.ends_with('B') => shard.bytes = bytes(word),
            None => draw_replica(&mut shard, word),
        }
    }
    shard
}

fn show(shard: &ShardView) -> String {
    let descriptor = &shard.descriptor;
    let mut out = format!("{} {} on", descriptor.id.group(), descriptor.range);
    for replica in &descriptor.replicas {
        let leads = shard.leader == Some(replica.id);
        let learns = shard.learners.contains(&replica.id);
        let mark = match (leads, learns) {
            (true, _) => "*",
            (false, true) if replica.id.is_read_replica() => "r",
            (false, true) => "+",
            (false, false) => "",
        };
        write!(out, " {}{mark}", replica.node).unwrap();
    }
    out
}
