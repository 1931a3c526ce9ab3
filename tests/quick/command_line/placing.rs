//! The commands for placement: their output, and what they wait for.

use std::time::Duration;

use quorate::testkit::processes::send_signal;
use quorate::types::node::Duty;
use quorate::types::{ReplicaId, ShardId};
use rustix::process::Signal;
use serde_json::{Value as Json, json};
use tokio::process::Command;

use super::fake::{Cluster, Fault};
use super::{ClusterWithPorts, CommandResult, run_command};

/// Four nodes and three shards. Node 4 has no replica, except of the first shard if `first_on_four` is set.
fn four_nodes(first_on_four: bool) -> Cluster {
    let cluster = Cluster::new();
    cluster.split("m");
    cluster.split("t");
    cluster.add_node();
    if first_on_four {
        cluster.state().move_replica(ShardId(1), 3, 4);
    }
    cluster
}

fn check(result: &CommandResult, code: u8, out: &str, err: &[&str]) {
    assert_eq!((result.code, result.out()), (code, out), "{}", result.err);
    for part in err {
        assert!(result.err.contains(part), "{part:?} in {:?}", result.err);
    }
}

fn duty(cluster: &Cluster, node: u64) -> Option<Duty> {
    cluster.state().placement.duties.get(&node).copied()
}

#[tokio::test(start_paused = true)]
async fn a_drain_waits_until_the_node_leads_no_shard() {
    let cluster = four_nodes(false);
    let result = run_command(&cluster, &["node", "drain", "n1"]).await;
    let err = [
        "3 leaders left",
        "n1 still leads the placement group; to transfer it: quorate --endpoints n1:7400,n2:7400,n3:7400 shard transfer-leader placement\n",
    ];
    check(&result, 0, "n1 is drained: it leads no shards\n", &err);
    assert_eq!(duty(&cluster, 1), Some(Duty::Drain));
    let leaders = cluster.state().leaders.clone();
    assert!(leaders.len() == 3 && leaders.values().all(|leader| *leader != 1));

    let result = run_command(&cluster, &["node", "drain", "2", "-o", "json"]).await;
    let expected = json!({ "node": 2, "duty": "drain", "leaders": 0 });
    assert_eq!((result.code, result.json()), (0, expected), "{}", result.err);
}

#[tokio::test(start_paused = true)]
async fn a_decommission_ends_when_it_is_safe() {
    let cluster = four_nodes(true);
    let result = run_command(&cluster, &["node", "decommission", "n4", "--tls-dir", "certs"]).await;
    let out = "n4 is decommissioned: it is safe to stop it and delete its data\n";
    check(
        &result,
        0,
        out,
        &["1 replica and 0 leaders left", "delete the certificate of n4 too", "may have ordered before"],
    );
    let again = run_command(&cluster, &["node", "decommission", "n4", "-o", "json"]).await;
    assert_eq!((again.code, &again.json()["safe"]), (0, &json!(true)), "{}", again.err);
}

#[tokio::test(start_paused = true)]
async fn several_nodes_and_all_nodes_with_a_name_are_selected_and_missing_ones_can_be_skipped() {
    let cluster = four_nodes(true);
    cluster.state().names = ["a", "b", "twin", "twin"].map(str::to_owned).to_vec();
    let result = run_command(&cluster, &["node", "decommission", "twin", "gone"]).await;
    check(&result, 4, "", &["node gone does not exist; nothing was changed"]);
    assert_eq!(duty(&cluster, 3), None);

    let words = ["node", "decommission", "twin", "gone", "n4", "--if-exists", "--no-wait"];
    let out = "decommissioning twin (ID n3)\ndecommissioning twin (ID n4)\n";
    check(&run_command(&cluster, &words).await, 0, out, &["node gone does not exist; skipped"]);
    assert_eq!([3, 4].map(|node| duty(&cluster, node)), [Some(Duty::Leave); 2]);
    let result = run_command(&cluster, &["node", "recommission", "gone", "twin", "--if-exists"]).await;
    check(&result, 0, "twin (ID n3) is back in service\ntwin (ID n4) is back in service\n", &[]);
    let result = run_command(&cluster, &["node", "decommission", "gone", "--if-exists"]).await;
    check(&result, 0, "", &["skipped"]);
}

#[tokio::test(start_paused = true)]
async fn a_decommission_waits_for_placements_replica_too() {
    let cluster = four_nodes(false);
    let result = run_command(&cluster, &["node", "decommission", "n1"]).await;
    let out = "n1 is decommissioned: it is safe to stop it and delete its data\n";
    check(&result, 0, out, &["3 replicas and 3 leaders left"]);
    assert!(cluster.state().placement.left.contains(&1));
    cluster.state().leader = Some(2);
    cluster.state().down.insert(1);
    check(&run_command(&cluster, &["node", "decommission", "n1"]).await, 0, out, &[]);

    // Of a node that does not answer, placement says whether it has one.
    cluster.state().placement.left.clear();
    cluster.state().placement.held = Some("for the test".to_owned());
    let result = decommission_for_a_while(&cluster, "n1").await;
    check(&result, 1, "", &["0 leaders left, and a replica of placement", "was canceled by another command"]);
}

/// Runs a decommission that cannot end, and cancels it.
async fn decommission_for_a_while(cluster: &Cluster, node: &str) -> CommandResult {
    let cancel = async {
        tokio::time::sleep(Duration::from_secs(60)).await;
        run_command(cluster, &["node", "recommission", node]).await
    };
    let words = ["node", "decommission", node];
    tokio::join!(run_command(cluster, &words), cancel).0
}

#[tokio::test(start_paused = true)]
async fn a_decommission_names_the_rule_that_needs_more_nodes_and_a_command_that_keeps_its_options() {
    let cluster = Cluster::new();
    let rule = ["rule", "set", "", "--forbid", "disk=hdd", "--prefer-leader", "zone=z1", "--spread", "rack"];
    assert_eq!(run_command(&cluster, &rule).await.code, 0);
    let advice = "the rule for every key needs 3 replicas, but 2 suitable nodes would remain; add 1 node, or keep only \
                  1 replica of these keys: quorate --endpoints n1:7400,n2:7400,n3:7400 rule set '' --replicas 1 \
                  --forbid disk=hdd --prefer-leader zone=z1 --spread rack\n";
    check(&decommission_for_a_while(&cluster, "n3").await, 1, "", &[advice]);
}

#[tokio::test(start_paused = true)]
async fn missing_reports_do_not_count_as_an_empty_node() {
    let cluster = four_nodes(true);
    cluster.state().placement.has_heard_nothing = true;
    cluster.state().placement.held = Some("for the test".to_owned());
    let lets_go = async {
        tokio::time::sleep(Duration::from_secs(15)).await;
        cluster.state().placement.held = None;
    };
    let words = ["node", "decommission", "n4"];
    let (result, ()) = tokio::join!(run_command(&cluster, &words), lets_go);
    assert_eq!(result.code, 0, "{}", result.err);
    assert!(result.err.contains("1 replica and 0 leaders left"));
}

#[tokio::test(start_paused = true)]
async fn a_blocked_change_is_explained_while_waiting() {
    let cluster = four_nodes(false);
    cluster.state().placement.held = Some("no node for a replica".to_owned());
    let lets_go = async {
        tokio::time::sleep(Duration::from_secs(35)).await;
        cluster.state().placement.held = None;
    };
    let words = ["node", "drain", "n1"];
    let (result, ()) = tokio::join!(run_command(&cluster, &words), lets_go);
    let why = "no progress for 10 s: s1: empty node: held: no node for a replica\n";
    check(&result, 0, "n1 is drained: it leads no shards\n", &[why]);
    assert_eq!(result.err.matches(why).count(), 1, "{}", result.err);

    run_command(&cluster, &["placement", "pause"]).await;
    let resume = async {
        tokio::time::sleep(Duration::from_secs(15)).await;
        run_command(&cluster, &["placement", "resume"]).await
    };
    let words = ["node", "drain", "n2"];
    let (result, _) = tokio::join!(run_command(&cluster, &words), resume);
    check(&result, 0, "n2 is drained: it leads no shards\n", &["placement is paused"]);
}

#[tokio::test(start_paused = true)]
async fn an_unknown_node_is_rejected_at_once() {
    let cluster = Cluster::new();
    for verb in ["drain", "decommission", "recommission", "remove"] {
        cluster.expect_new_client();
        let result = run_command(&cluster, &["node", verb, "n9"]).await;
        let err = "error: node n9 does not exist; nothing was changed; existing nodes: n1, n2, n3\n";
        check(&result, 4, "", &[err]);
        assert_eq!(cluster.take_calls(), "n1 overview");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_can_be_selected_by_name() {
    let cluster = four_nodes(false);
    cluster.state().names = ["n0", "n1", "n2", "n3"].map(str::to_owned).to_vec();
    cluster.state().placement.held = Some("for the test".to_owned());
    for words in [
        &["node", "drain", "n1", "--no-wait"][..],
        &["node", "remove", "n1"],
        &["shard", "transfer-leader", "s1", "--to", "n1"],
        &["shard", "add-replica", "s1", "--node", "n1"],
        &["shard", "remove-replica", "s1", "--node", "n1"],
        &["shard", "move", "s1", "--from", "n0", "--to", "n1"],
    ] {
        let result = run_command(&cluster, words).await;
        check(&result, 3, "", &["n1 is ambiguous: n0 (ID n1), n1 (ID n2); nothing was changed"]);
    }
    let words = ["node", "drain", "n0", "--no-wait"];
    check(&run_command(&cluster, &words).await, 0, "draining n0\n", &[]);
    let words = ["node", "drain", "--id", "n2", "--no-wait"];
    check(&run_command(&cluster, &words).await, 0, "draining n1 (ID n2)\n", &[]);
    let listed = run_command(&cluster, &["shard", "list", "--wide"]).await;
    assert!(listed.out().contains("n0 leader"), "{}", listed.out());

    run_command(&cluster, &[&MOVE[..], &["--id", "--no-wait"]].concat()).await;
    let listed = run_command(&cluster, &["operator", "list"]).await;
    assert!(listed.out().contains("move r11 from n0 to n3 (ID n4)"), "{}", listed.out());
    let listed = run_command(&cluster, &["operator", "list", "-o", "json"]).await;
    assert_eq!(listed.json()["operators"][0]["action"], "move r11 from n1 to n4");
}

#[tokio::test(start_paused = true)]
async fn nodes_are_asked_again_if_none_has_answered() {
    for words in [&["status"][..], &["shard", "list"], &["shard", "explain", "s1"], &["shard", "merge", "s1"]]
    {
        let cluster = four_nodes(false);
        (1..=3).for_each(|node| cluster.fault(node, Fault::Hang));
        let result = run_command(&cluster, words).await;
        assert_eq!(result.code, 0, "{words:?}: {}", result.err);
    }
}

#[tokio::test(start_paused = true)]
async fn a_dead_node_is_removed_but_a_running_one_is_not() {
    let cluster = four_nodes(false);
    let result = run_command(&cluster, &["node", "remove", "n4"]).await;
    check(&result, 3, "", &["n4 still answers"]);
    cluster.state().down.insert(4);
    let result = run_command(&cluster, &["node", "remove", "n4", "-o", "json"]).await;
    assert_eq!(result.json(), json!({ "node": 4, "removed": true }));
    let again = run_command(&cluster, &["node", "remove", "n4"]).await;
    check(&again, 4, "", &["node n4 does not exist"]);
}

#[tokio::test(start_paused = true)]
async fn an_administrative_state_is_set_without_waiting_and_reset() {
    let cluster = Cluster::new();
    let words = ["node", "decommission", "n3", "--no-wait"];
    let result = run_command(&cluster, &words).await;
    check(&result, 0, "decommissioning n3\n", &[]);
    assert_eq!(duty(&cluster, 3), Some(Duty::Leave));
    let result = run_command(&cluster, &["node", "drain", "n3", "--no-wait"]).await;
    check(&result, 0, "draining n3\n", &[]);
    let result = run_command(&cluster, &["node", "recommission", "n3", "-o", "json"]).await;
    assert_eq!(result.json(), json!({ "node": 3, "duty": "serve" }));
    assert_eq!(duty(&cluster, 3), Some(Duty::Serve));
}

#[tokio::test(start_paused = true)]
async fn a_waiting_command_reports_that_the_change_was_reverted() {
    let cluster = Cluster::new();
    cluster.state().placement.held = Some("for the test".to_owned());
    let takes_back = async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        run_command(&cluster, &["node", "recommission", "n1"]).await
    };
    let words = ["node", "drain", "n1"];
    let (result, _) = tokio::join!(run_command(&cluster, &words), takes_back);
    check(&result, 1, "", &["the drain of n1 was canceled by another command"]);
}

#[tokio::test(start_paused = true)]
async fn waiting_continues_after_a_change_of_placements_leader_but_not_without_placement() {
    let cluster = Cluster::new();
    cluster.state().placement.held = Some("for the test".to_owned());
    let election = async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        cluster.state().leader = None;
        tokio::time::sleep(Duration::from_secs(25)).await;
        cluster.state().leader = Some(1);
        cluster.state().placement.held = None;
    };
    let words = ["node", "drain", "n1"];
    let (result, ()) = tokio::join!(run_command(&cluster, &words), election);
    let err = ["placement does not answer; still waiting: "];
    check(&result, 0, "n1 is drained: it leads no shards\n", &err);

    cluster.state().placement.held = Some("for the test".to_owned());
    let end = async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        cluster.state().leader = None;
    };
    let words = ["node", "decommission", "n2"];
    let (result, ()) = tokio::join!(run_command(&cluster, &words), end);
    let err = [
        "it has no leader; gave up after 10000 ms",
        "; the decommission of n2 continues; to cancel it: quorate --endpoints n1:7400,n2:7400,n3:7400 node recommission n2\n",
    ];
    check(&result, 2, "", &err);
}

#[tokio::test(start_paused = true)]
async fn node_list_includes_the_state_from_placement() {
    let cluster = Cluster::new();
    cluster.state().down.insert(2);
    run_command(&cluster, &["node", "drain", "n3", "--no-wait"]).await;
    let result = run_command(&cluster, &["node", "list"]).await;
    assert_eq!(result.code, 0, "{}", result.err);
    let rows: Vec<String> =
        result.out().lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
    assert_eq!(rows[0], "NODE NAME STATE HEALTH DUTY LEADERS GROUPS USED");
    assert_eq!(rows[1], "n1 n1 ready up serve 2 2 25 %");
    assert_eq!(rows[2], "n2 n2 no answer dead serve - - -");
    assert_eq!(rows[3], "n3 n3 ready up drain 0 2 75 %");
    let wide = run_command(&cluster, &["node", "list", "--wide"]).await;
    let words: Vec<&str> = wide.out().split_whitespace().collect();
    assert!(words.join(" ").contains(" 25 % 4.00 GiB 1 1m 1s zone=z1 n1:7400 n1:7401 "), "{}", wide.out());
    let listed = run_command(&cluster, &["node", "list", "-o", "json"]).await.json();
    assert_eq!((&listed[2]["duty"], &listed[0]["labels"]["zone"]), (&json!("drain"), &json!("z1")));
    assert_eq!((&listed[1]["health"], &listed[1]["used_bytes"]), (&json!("dead"), &Json::Null));

    cluster.state().leader = None;
    let result = run_command(&cluster, &["node", "list"]).await;
    check(&result, 0, result.out(), &["placement: placement is unavailable"]);
    let words: Vec<&str> = result.out().split_whitespace().collect();
    assert!(words.join(" ").contains(" n1 n1 ready - - 0 2 - "), "{}", result.out());
}

#[tokio::test(start_paused = true)]
async fn a_shard_can_be_selected_by_its_id_or_a_key() {
    let cluster = Cluster::new();
    cluster.split("m");
    cluster.state().placement.held = Some("no node for a replica".to_owned());
    let result = run_command(&cluster, &["shard", "explain", "s2"]).await;
    let out = "\
s2 from m to -
epoch   2.1
leader  n1 for 1m 1s, term 3
size    12 keys, 2.00 KiB
load    34 operations/s, 1.00 KiB/s
rule    3 replicas spread over zone

 REPLICA  NODE  ROLE      LAG 
 r21      n1    leader    0   
 r22      n2    follower  7   
 r23      n3    follower  -   

repair: in order
empty node: held: no node for a replica
";
    check(&result, 0, out, &[]);
    let by_key = run_command(&cluster, &["shard", "explain", "zebra"]).await;
    assert_eq!(by_key, result);
    let words = ["shard", "explain", "--key", "s1", "-o", "json"];
    let result = run_command(&cluster, &words).await.json();
    assert_eq!(
        (&result["shard"], &result["start"], &result["leader"]),
        (&json!("s2"), &json!("m"), &json!(1))
    );
    let replica = json!({ "replica": 22, "node": 2, "node_name": "n2", "role": "follower", "lag": 7 });
    assert_eq!(result["replicas"][1], replica);
    let text = "held: no node for a replica";
    let finding = json!({ "aim": "vacate", "state": "held", "text": text });
    assert_eq!(result["findings"][1], finding);
    assert_eq!(result["rule"]["spread"], "zone");

    let result = run_command(&cluster, &["shard", "explain", "s9"]).await;
    check(&result, 4, "", &["error: shard s9 does not exist\n"]);
    cluster.state().leader = None;
    let words = ["shard", "explain", "s1", "--timeout", "1s"];
    assert_eq!(run_command(&cluster, &words).await.code, 2);
}

const MOVE: [&str; 7] = ["shard", "move", "s1", "--from", "n1", "--to", "n4"];

#[tokio::test(start_paused = true)]
async fn a_move_waits_until_the_replica_was_moved() {
    let cluster = four_nodes(false);
    let result = run_command(&cluster, &MOVE).await;
    check(&result, 0, "moved a replica of s1 from n1 to n4\n", &["s1: add a replica on n4\n"]);
    let again = run_command(&cluster, &MOVE).await;
    let err = "error: move_replica: s1 has no replica on n1; nothing was changed\n";
    check(&again, 3, "", &[err]);
    let words = ["shard", "move", "s2", "--from", "n1", "--to", "n4"];
    let words = [&words[..], &["--no-wait", "-o", "json"]].concat();
    let result = run_command(&cluster, &words).await;
    let expected = json!({ "shard": "s2", "from": 1, "to": 4, "moved": false });
    assert_eq!((result.code, result.json()), (0, expected), "{}", result.err);
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_move_fails_with_the_reason() {
    let cluster = four_nodes(false);
    cluster.state().placement.gives_up = true;
    let result = run_command(&cluster, &MOVE).await;
    let why = "error: no replica of s1 was moved from n1 to n4: its replicas are on n1, n2, n3\n";
    let event = "  0s ago: timed out: s1: move r11 from n1 to n4\n";
    check(&result, 1, "", &[why, event]);
}

#[tokio::test(start_paused = true)]
async fn a_merge_waits_until_the_shards_are_merged() {
    let cluster = four_nodes(false);
    let result = run_command(&cluster, &["shard", "merge", "apple"]).await;
    check(&result, 0, "merged s2 into s1\n", &["s1: merge with s2\n"]);
    let result = run_command(&cluster, &["shard", "merge", "s3"]).await;
    let last = "error: s3 is the last shard and has no right neighbor";
    check(&result, 3, "", &[last]);
    let result = run_command(&cluster, &["shard", "merge", "--key", "s1"]).await;
    check(&result, 0, "merged s3 into s1\n", &[]);
    let result = run_command(&cluster, &["shard", "merge", "s2"]).await;
    check(&result, 4, "", &["error: shard s2 does not exist\n"]);
}

#[tokio::test(start_paused = true)]
async fn a_merge_waits_for_another_operator_and_for_the_report_of_a_split() {
    let cluster = four_nodes(false);
    cluster.state().placement.held = Some("for the test".to_owned());
    assert_eq!(run_command(&cluster, &[&MOVE[..], &["--no-wait"]].concat()).await.code, 0);
    let before = cluster.state().shards.clone();
    cluster.state().placement.reported = Some(before);
    cluster.split("g");
    let moving = "waiting: s1: move r11 from n1 to n4 is in progress\n";
    let refused = run_command(&cluster, &["shard", "merge", "s1", "--timeout", "3s"]).await;
    check(&refused, 3, "", &[moving, "another operator is in progress; nothing was changed"]);

    let lets_go = async {
        tokio::time::sleep(Duration::from_secs(15)).await;
        cluster.state().placement.held = None;
        tokio::time::sleep(Duration::from_secs(15)).await;
        assert_eq!(cluster.state().shards.len(), 4);
        cluster.state().placement.reported = None;
    };
    let (result, ()) = tokio::join!(run_command(&cluster, &["shard", "merge", "s1"]), lets_go);
    check(&result, 0, "merged s4 into s1\n", &[moving, "s1 has not been reported to placement yet"]);
}

#[tokio::test(start_paused = true)]
async fn a_merge_can_run_without_waiting_and_reports_a_failure() {
    let cluster = four_nodes(false);
    cluster.state().placement.gives_up = true;
    let result = run_command(&cluster, &["shard", "merge", "s1"]).await;
    let event = "  0s ago: timed out: s1: merge with s2\n";
    check(&result, 1, "", &["error: s2 was not merged into s1\n", event, "during a long backup"]);
    let words = ["shard", "merge", "s1", "--no-wait"];
    let result = run_command(&cluster, &words).await;
    check(&result, 0, "merging s2 into s1\n", &[]);
    let words = [&words[..], &["-o", "json"]].concat();
    let result = run_command(&cluster, &words).await;
    let expected = json!({ "shard": "s1", "right": "s2", "merged": false });
    assert_eq!((result.code, result.json()), (0, expected), "{}", result.err);
}

#[tokio::test(start_paused = true)]
async fn a_blocked_merge_is_explained_until_the_timeout() {
    let cluster = four_nodes(false);
    cluster.state().placement.held = Some("for the test".to_owned());
    let result = run_command(&cluster, &["shard", "merge", "s1", "--timeout", "7s"]).await;
    let error = "error: s1 was not merged within 7s; the merge continues";
    check(&result, 1, "", &["5s: s1: merge with s2 (a merge waits until", error]);
}

#[tokio::test(start_paused = true)]
async fn operators_are_listed_and_cancelled() {
    let cluster = four_nodes(false);
    cluster.state().placement.held = Some("for the test".to_owned());
    let result = run_command(&cluster, &["operator", "cancel", "s1"]).await;
    check(&result, 4, "", &["error: s1 has no operator; nothing was canceled\n"]);
    run_command(&cluster, &[&MOVE[..], &["--no-wait"]].concat()).await;
    let result = run_command(&cluster, &["operator", "list"]).await;
    let row = "s1     requested  move r11 from n1 to n4  add a replica on n4  in 30s   requested by an administrator";
    assert!(result.out().contains(row), "{}", result.out());
    let result = run_command(&cluster, &["operator", "list", "-o", "json"]).await;
    let operator = &result.json()["operators"][0];
    assert_eq!(
        (&operator["shard"], &operator["number"], &operator["next"]),
        (&json!("s1"), &json!(1), &json!("add a replica on n4"))
    );
    let result = run_command(&cluster, &["operator", "cancel", "s1"]).await;
    check(&result, 0, "canceled: s1: move r11 from n1 to n4\n", &[]);
    let result = run_command(&cluster, &["operator", "list", "-o", "json"]).await;
    assert_eq!(result.json(), json!({ "paused": false, "operators": [], "additions": [] }));

    // A replica that `shard add-replica` is still filling.
    cluster.state().placement.learners = vec![ReplicaId(12)];
    let result = run_command(&cluster, &["operator", "list"]).await;
    assert!(
        result.out().contains("s1     requested  add a replica on n2  make it a voter"),
        "{}",
        result.out()
    );
}

#[tokio::test(start_paused = true)]
async fn placement_status_is_shown_and_placement_can_be_paused() {
    let cluster = four_nodes(false);
    run_command(&cluster, &MOVE).await;
    let result = run_command(&cluster, &["placement", "pause"]).await;
    check(&result, 0, "placement is paused\n", &[]);
    let result = run_command(&cluster, &["shard", "move", "s1", "--from", "n4", "--to", "n1"]).await;
    check(&result, 1, "", &["placement is paused; nothing was changed", "placement resume"]);
    run_command(&cluster, &["node", "drain", "n2", "--no-wait"]).await;
    run_command(&cluster, &["rule", "set", "a"]).await;
    run_command(&cluster, &["placement", "set", "lag_max", "5"]).await;
    let result = run_command(&cluster, &["placement", "status"]).await;
    let out = "\
driver     n1
paused     yes
nodes      4: 4 up; 1 drain, 3 serve
operators  0
rules      1
settings   1 changed

0s ago: done: s1: move r11 from n1 to n4
";
    check(&result, 0, out, &[]);
    let words = ["placement", "status", "--events", "0", "-o", "json"];
    let result = run_command(&cluster, &words).await.json();
    assert_eq!((&result["nodes_by_duty"]["drain"], &result["events"]), (&json!(1), &json!([])));
    let result = run_command(&cluster, &["placement", "resume", "-o", "json"]).await;
    assert_eq!(result.json(), json!({ "paused": false }));
}

#[tokio::test(start_paused = true)]
async fn settings_are_listed_set_and_reset() {
    let cluster = Cluster::new();
    let result = run_command(&cluster, &["placement", "set", "replace_after", "10m"]).await;
    check(&result, 0, "replace_after is 10m\n", &[]);
    let row = |out: &str, name: &str| {
        let mut lines = out.lines();
        let line = lines.find(|line| line.contains(name)).unwrap();
        line.split_whitespace().collect::<Vec<_>>().join(" ")
    };
    let result = run_command(&cluster, &["placement", "set", "split_bytes", "32MiB", "-o", "json"]).await;
    assert_eq!(result.json()["value"], "33554432", "which every release reads");
    let result = run_command(&cluster, &["placement", "settings"]).await;
    assert!(row(result.out(), "replace_after").starts_with("replace_after 10m* time without reports"));
    assert!(row(result.out(), "split_bytes").starts_with("split_bytes 32MiB* size"));
    assert!(row(result.out(), "lag_max").starts_with("lag_max 1000 log entries"));
    assert!(result.out().lines().all(|line| line.chars().count() <= 80), "{}", result.out());
    let result = run_command(&cluster, &["placement", "reset", "replace_after"]).await;
    check(&result, 0, "replace_after is reset to its default\n", &[]);
    let result = run_command(&cluster, &["placement", "settings", "-o", "json"]).await;
    let settings = result.json()["settings"].clone();
    let mut settings = settings.as_array().unwrap().iter();
    let setting = settings.find(|it| it["name"] == "replace_after").unwrap();
    let expected = json!({ "name": "replace_after", "value": "5m", "is_set": false });
    assert_eq!(setting, &expected);
    for (name, value, err) in [
        ("split_bites", "1", "there is no setting \"split_bites\""),
        ("lag_max", "many", "lag_max cannot be \"many\"; expected a whole number"),
    ] {
        let result = run_command(&cluster, &["placement", "set", name, value]).await;
        check(&result, 3, "", &[err]);
    }
}

#[tokio::test(start_paused = true)]
async fn read_replicas_are_set_with_their_rule_and_replaced_with_it() {
    let cluster = Cluster::new();
    let result = run_command(&cluster, &["rule", "set", "a/", "--read-replicas", "2:region=eu"]).await;
    let warning = "warning: 0 of 3 nodes have the label region=eu; the missing read replicas of a/ are added";
    check(&result, 0, "a/: 3 replicas spread over zone, 2 read replicas on region=eu\n", &[warning]);
    let listed = async || run_command(&cluster, &["rule", "list", "-o", "json"]).await.json();
    let result = run_command(&cluster, &["rule", "set", "a/", "--if-absent"]).await;
    check(&result, 0, "", &["kept the existing rule for a/"]);
    assert_eq!(listed().await["rules"][0]["read_replicas"], json!(["2:region=eu"]));
    run_command(&cluster, &["rule", "set", "a/"]).await;
    assert_eq!(listed().await["rules"][0]["read_replicas"], json!([]));
}

#[tokio::test(start_paused = true)]
async fn rules_are_set_listed_and_deleted() {
    let cluster = Cluster::new();
    let words = [
        "rule",
        "set",
        "user/",
        "--replicas",
        "5",
        "--require",
        "region=eu",
        "--require",
        "disk=ssd",
        "--forbid",
        "zone=c",
        "--prefer-leader",
        "zone=a",
        "--spread",
        "rack",
    ];
    let result = run_command(&cluster, &words).await;
    let out = "user/: 5 replicas spread over rack, only on region=eu and disk=ssd, never on zone=c, leaders preferred on zone=a\n";
    let warning = "warning: only 0 of 3 nodes have the labels for 5 replicas of user/; ";
    check(&result, 0, out, &[warning]);
    let result = run_command(&cluster, &["rule", "set", "", "--replicas", "5"]).await;
    assert!(result.err.contains("needs 5 replicas, but the cluster has 3 suitable nodes"), "{}", result.err);
    let result = run_command(&cluster, &["rule", "set", ""]).await;
    check(&result, 0, "every key: 3 replicas spread over zone\n", &[]);
    assert_eq!(result.err, "");
    run_command(&cluster, &["rule", "set", "--hex", "ff"]).await;
    let result = run_command(&cluster, &["rule", "list"]).await;
    let row = "user/   5         region=eu,disk=ssd  zone=c  zone=a   rack";
    assert!(result.out().contains(row), "{}", result.out());
    let rules = run_command(&cluster, &["rule", "list", "-o", "json"]).await;
    let rules = rules.json()["rules"].clone();
    let expected = json!({
        "prefix": "user/", "replicas": 5, "require": ["region=eu", "disk=ssd"],
        "forbid": ["zone=c"], "prefer_leader": ["zone=a"], "spread": "rack", "read_replicas": [],
    });
    assert_eq!((&rules[0], &rules[2]["prefix_base64"]), (&expected, &json!("/w==")));
    let result = run_command(&cluster, &["rule", "delete", "user/"]).await;
    check(&result, 0, "deleted the rule for user/\n", &[]);
    cluster.take_calls();
    cluster.expect_new_client();
    let result = run_command(&cluster, &["rule", "delete", "user/"]).await;
    check(&result, 4, "", &["error: there is no rule for user/; nothing was changed\n"]);
    assert_eq!(cluster.take_calls(), "n1 overview");
}

#[tokio::test(start_paused = true)]
async fn a_file_of_rules_is_checked_before_any_rule_is_sent() {
    let cluster = Cluster::new();
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().to_str().unwrap();
    let words = ["rule", "set", "--file", path];
    let good = "[[rule]]\nprefix = \"a\"\n[[rule]]\nprefix = \"b\"\nreplicas = 1\n";
    std::fs::write(path, format!("{good}zone = \"x\"\n")).unwrap();
    let result = run_command(&cluster, &words).await;
    let err = format!("error: {path}: line 6: unknown field `zone`");
    check(&result, 3, "", &[&err, "; nothing was changed\n"]);
    assert_eq!(cluster.take_calls(), "");
    std::fs::write(path, good).unwrap();
    let result = run_command(&cluster, &words).await;
    let out = "a: 3 replicas spread over zone\nb: 1 replica spread over zone\n";
    check(&result, 0, out, &[]);
    assert_eq!(cluster.state().placement.rules.len(), 2);
    let result = run_command(&cluster, &[&words[..], &["--hex"]].concat()).await;
    check(&result, 3, "", &["line 2: prefix: \"a\" has an odd number of hex digits"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_wait_reports_what_continues() {
    let served = ClusterWithPorts::start().await;
    served.cluster.state().placement.held = Some("for the test".to_owned());
    let drain = Command::new(env!("CARGO_BIN_EXE_quorate"))
        .args(["node", "drain", "n1"])
        .env("QUORATE_ENDPOINTS", &served.endpoints)
        .stderr(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    // The first request finds the node. At the third request the command is waiting and can receive the
    // signal.
    let looks = || served.cluster.state().calls.join(" ").matches("overview").count();
    while looks() < 3 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    send_signal(drain.id().unwrap(), Signal::INT).unwrap();
    let output = drain.wait_with_output().await.unwrap();
    let err = String::from_utf8(output.stderr).unwrap();
    let expected =
        "error: interrupted; the drain of n1 continues; to cancel it: quorate node recommission n1\n";
    assert_eq!(output.status.code(), Some(1), "{err}");
    assert!(err.ends_with(expected), "{err}");
    assert_eq!(duty(&served.cluster, 1), Some(Duty::Drain));
    let explained = served.quorate(&["shard", "explain", "s1"]).await;
    assert_eq!(explained.code, 0, "{}", explained.err);
    served.end().await;
}
