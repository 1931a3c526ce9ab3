//! Transcripts of the rules: a healthy cluster, one change of what the command sees, and its output.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_api::error::Error;
use quorate_api::wire::request::{GroupStatus, NodeStatus};
use quorate_base::types::inspection::{
    DiskParts, Inspection, MemoryBudget, SampledKey, SlowedCaller, WrittenShards,
};
use quorate_base::types::node::{Duty, Member};
use quorate_base::types::overview::{
    Explained, Finding, NodeOverview, Setting, ShardOverview, SplitObstacle,
};
use quorate_base::types::report::{AFTER_0_11_FEATURE_LEVEL, Load, NodeReport, ShardReport};
use quorate_base::types::rule::Rule;
use quorate_base::types::shard::{Epoch, Replica, ShardDescriptor, Size};
use quorate_base::types::{ClusterId, GroupId, Incarnation, KeyRange, NodeId, ReplicaId, ShardId, Timestamp};
use quorate_client::admin::ClusterStatus;

use crate::backup::unfinished::{RestoredState, UnfinishedRestore};
use crate::commands::admin::busiest::tests::sample;
use crate::commands::admin::cluster::groups::view_groups;
use crate::commands::doctor::observations::{Link, Observations, Placement, Round};
use crate::commands::doctor::{findings, report};

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const SHARD: ShardId = ShardId(1);
const MIB: u64 = 1 << 20;
const HEALTHY: &str = "No problem found in 3 nodes and 1 group.\n";

fn member(id: NodeId) -> Member {
    let name = if id == NodeId(2) { "beta".to_owned() } else { id.to_string() };
    Member {
        id,
        incarnation: Incarnation([0; 16]),
        name,
        node_address: format!("{id}:7401"),
        client_address: format!("{id}:7400"),
    }
}

fn descriptor() -> ShardDescriptor {
    let replicas = NODES.map(|node| Replica { id: ReplicaId(node.0), node }).into();
    ShardDescriptor { id: SHARD, range: KeyRange::ALL, epoch: Epoch::default(), replicas }
}

fn status(node: NodeId) -> NodeStatus {
    let group = GroupStatus {
        group: GroupId::Shard(SHARD),
        replica: ReplicaId(node.0),
        role: if node == NODES[0] { "leader" } else { "follower" }.to_owned(),
        leader: Some(NODES[0]),
        term: 1,
        last_index: 9_000,
        applied_index: 9_000,
        purged_index: 2_000,
        shard: Some(descriptor()),
        state_hash: None,
    };
    NodeStatus {
        cluster: ClusterId([0; 16]),
        member: member(node),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        uptime_s: 100,
        ready: true,
        free_bytes: 900 * MIB,
        disk_full_in_s: None,
        lineage: Default::default(),
        groups: vec![group],
        members: NODES.map(member).into(),
    }
}

fn node_report(node: NodeId) -> NodeReport {
    NodeReport {
        node,
        capacity_bytes: 1_000 * MIB,
        used_bytes: 100 * MIB,
        sync: Duration::from_millis(2),
        round_trip: Duration::from_micros(400),
        processor_percent: Some(70),
        ..NodeReport::default()
    }
}

fn placement() -> Placement {
    let report = ShardReport {
        shard: SHARD,
        epoch: Epoch::default(),
        leader: ReplicaId(1),
        term: 1,
        led_for: Duration::ZERO,
        learners: Vec::new(),
        lags: Vec::new(),
        size: Size::default(),
        load: Load { operations: 3_000, bytes: 0 },
        sample: Vec::new(),
    };
    let mut placement = Placement::default();
    let (busy_for, quiet_for) = (Duration::ZERO, Duration::ZERO);
    placement.overview.shards =
        vec![ShardOverview { shard: descriptor(), report: Some(report), busy_for, quiet_for }];
    placement.overview.nodes = Vec::from(NODES.map(|node| NodeOverview {
        member: member(node),
        report: Some(node_report(node)),
        duty: Duty::Serve,
        health: "up".to_owned(),
        silent_for: Duration::ZERO,
        replicas: 1,
        leaders: 0,
    }));
    placement
}

/// The output after five rounds, 2.5 seconds apart. `change` gets each round with its number.
fn output(change: impl Fn(&mut Round, u64)) -> String {
    let rounds = (0..5).map(|number| {
        let inspection = |node| {
            let mut inspection = Inspection::default();
            inspection.report = Some(node_report(node));
            (node, inspection)
        };
        let nodes = NODES.map(|node| (node, status(node))).into();
        let mut round = Round {
            at: Duration::from_millis(2_500 * number),
            cluster: ClusterStatus { nodes, silent: BTreeMap::new(), unreachable: BTreeMap::new() },
            groups: BTreeMap::new(),
            inspections: NODES.map(inspection).into(),
            failed_calls: BTreeMap::new(),
            placement: Some(placement()),
        };
        change(&mut round, number);
        Round { groups: view_groups(&round.cluster), ..round }
    });
    let seen = Observations::new(rounds.collect(), BTreeMap::new());
    report::text(&findings(&seen), &seen)
}

impl Round {
    fn on(&mut self, node: u64) -> &mut Inspection {
        self.inspections.get_mut(&NodeId(node)).unwrap()
    }

    fn measured(&mut self, node: u64) -> &mut NodeReport {
        self.on(node).report.as_mut().unwrap()
    }

    fn status(&mut self, node: u64) -> &mut NodeStatus {
        self.cluster.nodes.get_mut(&NodeId(node)).unwrap()
    }

    fn placed(&mut self) -> &mut Placement {
        self.placement.as_mut().unwrap()
    }

    fn disconnect_from_command(&mut self, node: u64) {
        let node = NodeId(node);
        self.cluster.nodes.remove(&node);
        self.cluster.silent.insert(node, (member(node), Error::unavailable(node, "connection refused")));
    }

    fn close_node_port(&mut self, node: u64) {
        let to = NodeId(node);
        let links = NODES.into_iter().filter(|from| *from != to).map(|from| Link { from, to });
        self.failed_calls.extend(links.map(|link| (link, Error::unavailable(to, "connection refused"))));
    }

    fn stop(&mut self, node: u64) {
        self.close_node_port(node);
        self.disconnect_from_command(node);
        self.inspections.remove(&NodeId(node));
        self.placed().overview.nodes[node as usize - 1].silent_for = Duration::from_secs(30);
    }
}

#[test]
fn a_node_that_elections_have_deposed_three_times_is_named() {
    assert_eq!(output(|round, _| round.on(2).times_deposed = 2), HEALTHY);

    let text = output(|round, _| round.on(2).times_deposed = 3);
    assert!(text.contains("beta") && text.contains("repeatedly loses its leaderships"), "{text}");
}

#[test]
fn peaks_elections_and_a_node_behind_a_tunnel_are_no_findings() {
    assert_eq!(output(|_, _| {}), HEALTHY);
    let peak = |round: &mut Round, number| {
        if number >= 3 {
            round.measured(2).sync = Duration::from_secs(1);
            round.measured(2).processor_percent = Some(100);
            round.status(3).groups[0].applied_index = 1;
        }
        if number == 4 {
            round.close_node_port(2);
            round.status(1).groups[0].role = "candidate".to_owned();
            round.on(1).groups_lacking_replicas = 1;
        }
    };
    assert_eq!(output(peak), HEALTHY);
    assert_eq!(output(|round, _| round.disconnect_from_command(3)), HEALTHY);
    assert_eq!(output(|round, _| round.on(1).shards = vec![(SHARD, sample(1_900, "a a a b"))]), HEALTHY);
}

#[test]
fn large_writes_are_named_only_if_small_requests_are_slow_and_need_no_processors() {
    let beside_import = |small: u64, slow: u64| {
        output(|round, number| {
            let mut caller = SlowedCaller::default();
            caller.name = "user loader".to_owned();
            caller.large_writes = 200 * number;
            caller.large_cost = 20 * MIB * number;
            round.on(1).slowed_callers = vec![caller];
            round.on(2).totals.small_requests = small * number;
            round.on(2).totals.slow_small_requests = slow * number;
            round.measured(1).processor_percent = Some(99);
        })
    };

    assert_eq!(beside_import(100, 2), HEALTHY);
    assert_eq!(
        beside_import(100, 60),
        "\
1. Small requests are slow while large writes of user loader run.
   60 % of the gets and small writes take at least 50 ms. Most work is large writes, as from an import or a range deletion. \
Per second: 80 from user loader.
   Run that job at a quieter time, or give its user a limit with `quorate user limit`.
"
    );
    let mostly_small = beside_import(50_000, 30_000);
    assert!(mostly_small.starts_with("1. The processors of n1 are at their limit."), "{mostly_small}");
}

/// Splits the shard at `p`, and puts the right one on n2, n3 and n4. Three of four writes have a key in each.
fn cross_border(round: &mut Round) {
    let shards = &mut round.placed().overview.shards;
    shards[0].report.as_mut().unwrap().load.operations = 400;
    let mut right = shards[0].clone();
    right.shard.id = ShardId(2);
    right.shard.replicas[0].node = NodeId(4);
    (shards[0].shard.range, right.shard.range) = KeyRange::ALL.split_at("p".into()).unwrap();
    shards.push(right);
    let nodes = &mut round.placed().overview.nodes;
    nodes.push(NodeOverview { member: member(NodeId(4)), ..nodes[0].clone() });

    let mut crossing = WrittenShards::new(vec![SHARD, ShardId(2)], 300);
    crossing.example = ["email/7", "user/1"].map(|key| SampledKey::new(None, key.into())).into();
    crossing.borders = vec!["p".into()];
    round.on(1).writes = vec![crossing, WrittenShards::new(vec![SHARD], 100)];
}

#[test]
fn a_border_that_many_writes_cross_is_named_with_the_commands_that_remove_it() {
    assert_eq!(
        output(|round, _| cross_border(round)),
        "\
1. 75 % of the writes to the shards from s1 to s2 cross a border.
   These are about 300 writes per second, with their repetitions. Each costs at least three times as much as in one shard. Borders: between s1 and s2 at p (75 %). \
For example, one write has the keys email/7 and user/1.
   Give keys that are written together a common prefix, such as the id of their customer. Or merge the shards:
     quorate placement pause
     quorate shard add-replica s2 --node n1
     quorate shard remove-replica s2 --id --node n4
     quorate placement resume
     quorate shard merge s1 --with s2
"
    );
}

#[test]
fn no_merge_is_advised_with_a_silent_node_or_mostly_reads() {
    let silent = output(|round, _| {
        cross_border(round);
        round.stop(1);
        round.on(2).writes = vec![WrittenShards::new(vec![SHARD, ShardId(2)], 300)];
    });
    assert!(!silent.contains("add-replica"), "{silent}");

    let mostly_reads = output(|round, _| {
        cross_border(round);
        round.placed().overview.shards[0].report.as_mut().unwrap().load.operations = 3_000;
    });
    assert_eq!(mostly_reads, HEALTHY);
}

#[test]
fn a_border_that_must_stay_is_named_only_with_a_busy_leader_and_more_nodes_are_not_advised() {
    let too_large = |round: &mut Round| {
        cross_border(round);
        round.placed().overview.shards[0].report.as_mut().unwrap().size.bytes = 512 * MIB;
    };
    assert_eq!(output(|round, _| too_large(round)), HEALTHY);

    let text = output(|round, _| {
        too_large(round);
        round.measured(1).processor_percent = Some(99);
    });
    assert!(text.contains("cannot be merged, because together they reach the size limit"), "{text}");
    assert!(text.contains("More nodes help little") && !text.contains("Add processors"), "{text}");
}

/// An upgraded cluster with large disks, and seven shards of 300 MiB that have this load each.
fn seven_shards(round: &mut Round, operations: u64) {
    for node in 1..=3 {
        round.measured(node).capacity_bytes = 100_000 * MIB;
    }

    let overview = &mut round.placed().overview;
    overview.settings =
        vec![Setting { name: "split_bytes".to_owned(), value: (4_096 * MIB).to_string(), is_set: false }];
    for node in &mut overview.nodes {
        node.report.as_mut().unwrap().feature_level = AFTER_0_11_FEATURE_LEVEL;
    }

    let mut known = overview.shards.remove(0);
    let report = known.report.as_mut().unwrap();
    report.size.bytes = 300 * MIB;
    report.load.operations = operations;
    for id in 1..=7 {
        known.shard.id = ShardId(id);
        known.shard.range = KeyRange { start: id.to_string().into(), end: Some((id + 1).to_string().into()) };
        overview.shards.push(known.clone());
    }
}

#[test]
fn merges_are_advised_except_at_borders_that_load_disks_rules_or_more_nodes_need() {
    let merges = |operations: u64, change: fn(&mut Round)| {
        let text = output(|round, _| {
            seven_shards(round, operations);
            change(round);
        });
        assert!(text.starts_with(HEALTHY), "{text}");
        let commands = text.lines().filter_map(|line| line.trim().strip_prefix("quorate shard merge "));
        commands.collect::<Vec<_>>().join(" ").replace(" --with ", "+")
    };

    assert_eq!(merges(10, |_| {}), "s1+s2 s1+s3 s1+s4 s1+s5 s1+s6 s1+s7");
    assert_eq!(merges(1_000, |_| {}), "s1+s2 s1+s3 s4+s5 s4+s6");
    assert_eq!(merges(10, |round| round.measured(2).capacity_bytes = 3_000 * MIB), "s1+s2 s3+s4 s5+s6");

    let with_rule = |round: &mut Round| {
        round.placed().overview.rules = vec![Rule { prefix: "4".into(), ..Rule::default() }];
    };
    assert_eq!(merges(10, with_rule), "s1+s2 s1+s3 s5+s6 s5+s7");

    let with_fourth_node = |round: &mut Round| {
        let nodes = &mut round.placed().overview.nodes;
        nodes.push(NodeOverview { member: member(NodeId(4)), ..nodes[0].clone() });
    };
    assert_eq!(merges(10, with_fourth_node), "");
}

#[test]
fn a_slow_disk_stands_before_a_hot_key() {
    let found = output(|round, _| {
        round.measured(2).sync = Duration::from_millis(180);
        round.on(1).shards = vec![(SHARD, sample(3_000, "counter counter counter b"))];
    });
    let expected = "\
1. The disk of beta is slow, and so are the writes that wait for it.
   A sync takes 180 ms there, and 2.0 ms on the other nodes. beta leads 0 of 1 groups.
   Check the disk, and what else uses it.
2. The key counter gets 75 % of the requests of shard s1.
   Its replicas have a load of 3073 operations per second; a shard is busy from 2000 on.
   A split cannot divide one key. Spread it over several keys, or cache it in its readers.
";
    assert_eq!(found, expected);
}

#[test]
fn without_a_majority_the_output_says_what_is_missing() {
    let found = output(|round, _| {
        [1, 2].into_iter().for_each(|node| round.stop(node));
        (round.status(3).groups[0].leader, round.placement) = (None, None);
    });
    let expected = "\
1. There is no majority in s1, so requests fail there.
   No answer from n1, beta.
   Start or reconnect the nodes. If they are lost permanently, see `quorate recover --help`.
Not seen: everything on n1, beta.
Not seen: the sizes of shards and keyspaces, and the settings, because placement has not answered.
";
    assert_eq!(found, expected);
}

#[test]
fn a_closed_node_port_is_named_also_if_only_placement_hears_the_node() {
    let expected = "1. n1, n3 cannot connect to the node port of beta, n2:7401.";
    assert_eq!(output(|round, _| round.close_node_port(2)).lines().next(), Some(expected));

    let behind_tunnel = output(|round, _| {
        round.close_node_port(2);
        round.disconnect_from_command(2);
        round.inspections.remove(&NodeId(2));
    });
    assert_eq!(behind_tunnel.lines().next(), Some(expected));
}

#[test]
fn a_repair_is_promised_only_if_it_can_happen() {
    let outlook = |paused, duty| {
        let found = output(|round, _| {
            round.stop(3);
            let overview = &mut round.placed().overview;
            overview.paused = paused;
            overview.nodes.push(NodeOverview {
                member: member(NodeId(4)),
                duty,
                ..overview.nodes[0].clone()
            });
        });
        found.lines().nth(2).unwrap().split_once("no other node. ").unwrap().1.to_owned()
    };
    assert_eq!(
        outlook(false, Duty::Serve),
        "Placement replaces its replicas 5 minutes after its last report."
    );
    assert_eq!(
        outlook(true, Duty::Serve),
        "Placement is paused, and repairs nothing until `quorate placement resume`."
    );
    assert_eq!(
        outlook(false, Duty::Drain),
        "If it is lost, add a node: no other one can take its replicas of s1."
    );
}

#[test]
fn too_few_replicas_are_named_with_shard_rule_and_cause() {
    let found = output(|round, _| {
        round.placed().overview.rules = vec![Rule { replicas: 5, ..Rule::default() }];
        round.on(1).groups_lacking_replicas = 1;
    });
    let expected = "\
1. There are too few replicas of s1.
   s1 has 3 working voters, and the rule for every key requires 5.
   No further node can take a replica; see `quorate shard explain s1`. Start or add nodes, or change the rule with `quorate rule set`.
";
    assert_eq!(found, expected);
}

#[test]
fn a_disk_that_replaced_versions_fill_names_their_key() {
    let found = output(|round, number| {
        let mut parts = DiskParts::default();
        (parts.engine, parts.versions, parts.log) = (MIB, 20 * MIB * number, 8 * MIB);
        round.on(1).disk = Some(parts);
        round.on(3).shards = vec![(SHARD, sample(8, "blob"))];
        round.on(1).history_held = Some(Duration::from_secs(1_800));
    });
    let expected = "\
1. At the present rate, the disk of n1 is full in 112 seconds.
   900.00 MiB of 1000.00 MiB are free. The node has 0 B of current keys and values, 81.00 MiB of replaced versions and engine overhead, and \
8.00 MiB of log. Other files and reserved space take 11.00 MiB. The requests to s1 have 800 B per second. Its busiest keys: blob (100 %). A backup, \
an export or a standby holds the history of the last 30 minutes.
   Overwritten and deleted values are kept for 10 minutes. Write fewer bytes, or enlarge the disk.
";
    assert_eq!(found, expected);
}

#[test]
fn an_unfinished_restore_is_named_with_the_options_that_finish_it() {
    let restore = UnfinishedRestore {
        id: "1".to_owned(),
        state: RestoredState { source: "c1".to_owned(), at: Timestamp::ZERO, copy_of: None },
        backup: Some("b1".to_owned()),
        options: None,
        scope: " --prefix a".to_owned(),
        keys: vec![KeyRange::of_prefix(b"a")],
    };
    let setting =
        Setting { name: restore.name(), value: serde_json::to_string(&restore).unwrap(), is_set: true };

    let found = output(|round, _| round.placed().overview.settings.push(setting.clone()));
    assert!(found.contains("`quorate restore PLACE --from-cluster c1 --backup b1 --prefix a`"), "{found}");
}

#[test]
fn each_further_cause_has_its_summary() {
    let summary = |change: fn(&mut Round, u64)| output(change).lines().next().unwrap().to_owned();
    let found = [
        summary(|round, _| round.stop(3)),
        summary(|round, _| round.placed().overview.paused = true),
        summary(|round, _| round.status(1).groups[0].role = "candidate".to_owned()),
        summary(|round, _| {
            round.status(1).groups[0].role = "candidate".to_owned();
            (2..=3).for_each(|node| round.on(node).sync_under_way = Some(Duration::from_secs(5)));
        }),
        summary(|round, _| round.status(3).groups[0].role = "failed".to_owned()),
        summary(|round, _| round.on(3).refuses_puts = true),
        summary(|round, _| round.measured(3).used_bytes = 870 * MIB),
        summary(|round, _| round.status(3).disk_full_in_s = Some(3 * 86_400)),
        summary(|round, _| (1..=2).for_each(|node| round.measured(node).sync = Duration::from_millis(90))),
        summary(|round, _| round.status(3).groups[0].applied_index = 4_000),
        summary(|round, number| {
            round.on(3).read_time = Some(Duration::from_millis(2));
            round.on(3).totals.disk_reads = 500 * number;
        }),
        summary(|round, number| {
            (round.on(3).totals.processor_periods, round.on(3).totals.throttled_periods) =
                (25 * number, 10 * number);
        }),
        summary(|round, number| {
            let mut caller = SlowedCaller::default();
            (caller.name, caller.refused) = ("address 10.0.0.7".to_owned(), 100 * number);
            round.on(1).slowed_callers = vec![caller];
        }),
        summary(|round, number| {
            let mut budget = MemoryBudget::new("large_answers", 32 * MIB, 33 * MIB);
            budget.waited = 10 * number;
            round.on(1).budgets = vec![budget];
        }),
        summary(|round, _| round.on(3).certificate_left_s = Some(9 * 86_400)),
        summary(|round, _| round.on(2).short_passwords = vec!["ann".to_owned()]),
        summary(|round, _| {
            round.placed().overview.shards[0].report.as_mut().unwrap().size.bytes = 3_000 * MIB;
            round.placed().engines = [(NODES[0], "sled".to_owned())].into();
        }),
    ];
    let expected = [
        "1. n3 does not answer.",
        "1. Placement is paused.",
        "1. There is no leader in s1, so requests fail there.",
        "1. Writes to the disk have stalled on beta, n3.",
        "1. Replicas on n3 have stopped.",
        "1. The disk of n3 is full, so the node refuses puts.",
        "1. The disk of n3 is 87 % full, so the node gets no further replicas.",
        "1. At the present rate, the disk of n3 is full in 3 days.",
        "1. Writes are slow, because most disks are slow.",
        "1. n3 is behind in 1 group.",
        "1. Reads on n3 wait for its disk.",
        "1. The processors of n3 are at their limit.",
        "1. Requests of address 10.0.0.7 are refused, because it sends too many at once.",
        "1. A budget of memory on n1 was full, so requests have waited or were refused.",
        "1. The certificate of n3 or its CA expires in 9 days.",
        "1. User ann has a level and a short password.",
        "1. Another storage engine suits this much data better.",
    ];
    assert_eq!(found, expected);
}

#[test]
fn more_nodes_are_advised_only_if_they_can_help() {
    let advice = |busy: u64, obstacle: Option<SplitObstacle>, replicas: usize| {
        let output = output(|round, _| {
            round.measured(busy).processor_percent = Some(97);
            round.measured(3).processor_percent = Some(5);
            let shard = &mut round.placed().overview.shards[0];
            shard.shard.replicas.truncate(replicas);
            let finding = Finding {
                aim: "split by load".to_owned(),
                state: "held".to_owned(),
                text: "held: its keys are being sampled".to_owned(),
                reason: "its keys are being sampled".to_owned(),
                obstacle,
            };
            round.placed().explained =
                vec![Explained { shard: shard.clone(), rule: Rule::default(), findings: vec![finding] }];
        });
        output.split_whitespace().collect::<Vec<_>>().join(" ")
    };

    for (output, expected) in [
        (advice(1, None, 3), "Add processors or nodes"),
        (advice(2, None, 3), "No shard with requests is led by beta"),
        (
            advice(1, Some(SplitObstacle::SequentialKeys), 3),
            "More nodes cannot help shard s1, because the keys are sequential. Spread",
        ),
        (
            advice(1, Some(SplitObstacle::HotKey), 3),
            "More nodes cannot help shard s1, because one key gets most",
        ),
        (advice(1, None, 2), "to the idle nodes n3: its keys are being sampled"),
    ] {
        assert!(output.contains(expected) && output.contains("Free nodes: n3."), "{output}");
    }
}

#[test]
fn a_leader_behind_a_cut_link_gets_a_way_out() {
    let after_cut = |change: fn(&mut Round)| {
        let text = output(|round, _| {
            round
                .failed_calls
                .insert(Link { from: NODES[2], to: NODES[0] }, Error::unavailable("n1", "timeout"));
            change(round);
        });
        text.split_whitespace().collect::<Vec<_>>().join(" ")
    };

    let drained = after_cut(|round| round.placed().overview.nodes[1].duty = Duty::Drain);
    assert!(
        drained.contains("It still leads s1") && drained.contains("`quorate node recommission beta`"),
        "{drained}"
    );
    assert!(
        after_cut(|round| round.on(2).refuses_puts = true)
            .contains("beta reaches all nodes, but is low on disk space")
    );
    assert!(after_cut(|round| round.close_node_port(2)).contains("No voter reaches all nodes"));
}

#[test]
fn a_backlog_of_expired_keys_is_found_and_a_short_burst_is_not() {
    let overdue =
        |seconds| output(|round, _| round.on(2).expiry_overdue = Some((SHARD, Duration::from_secs(seconds))));
    let expected = "\
1. Expired keys of s1 are deleted up to 40 seconds late.
   Its leader beta has not caught up, and reads still return these keys.
   If this time grows, write keys with a time to live more slowly.
";
    assert_eq!([overdue(3), overdue(40)], [HEALTHY, expected]);
}

#[test]
fn a_disk_without_room_for_a_merge_names_the_missing_space() {
    let found = output(|round, _| {
        round.measured(1).used_bytes = 600 * MIB;
        round.on(1).disk = Some(DiskParts::default());
        round.on(1).refuses_puts = true;
        round.on(1).merge_needs_bytes = Some(500 * MIB);
    });
    let end = "Its engine must merge its newest files, which needs 500.00 MiB of free space.
   Free 100.00 MiB on the disk, or enlarge it.
";
    assert!(found.starts_with("1. The disk of n1 is full") && found.ends_with(end), "{found}");
}

#[test]
fn the_advised_disk_has_room_for_the_copy_of_a_shard() {
    for (data_mib, advised) in [(1_024, "8.00 GiB"), (10_240, "53.00 GiB")] {
        let found = output(|round, _| {
            round.placed().overview.shards[0].report.as_mut().unwrap().size.bytes = data_mib * MIB;
            round.on(1).disk = Some(DiskParts::default());
            round.on(1).refuses_puts = true;
        });
        assert!(found.contains(&format!("with {advised} of free disk space per node")), "{found}");
    }
}

#[test]
fn a_copy_that_has_not_fit_is_named() {
    let found = output(|round, _| round.on(2).groups_with_paused_copy = vec![SHARD.group()]);
    let summary = "1. beta cannot catch up in s1, because a copy has not fit on its disk.\n";
    assert!(found.starts_with(summary) && found.contains("Enlarge the disk"), "{found}");
}

#[test]
fn a_node_that_has_lost_acknowledged_entries_is_named() {
    let expected = "\
1. beta has lost writes that it had acknowledged, as after a restore of its disk.
   In s1, it votes only for a node that has them, until a leader has sent them again.
   Start all other nodes, and stop none. If they are lost permanently, see `quorate recover --help`.
";
    assert_eq!(output(|round, _| round.on(2).groups_with_lost_entries = vec![SHARD.group()]), expected);
}

#[test]
fn a_node_with_a_rebuilt_replica_is_named() {
    let expected = "\
1. Replicas on beta have differed from the others in the last hour.
   They belong to placement, and are rebuilt from the others.
";
    let found = output(|round, _| round.on(2).rebuilt_groups = vec![GroupId::Placement]);
    assert!(found.starts_with(expected), "{found}");
}
