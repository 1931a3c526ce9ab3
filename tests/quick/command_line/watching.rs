//! `quorate watch`.

use serde_json::json;

use super::{PINNED, run_command};
use crate::fake::Cluster;

#[tokio::test(start_paused = true)]
async fn changes_are_printed_with_their_versions() {
    let cluster = Cluster::new();
    run_command(&cluster, &["put", "user/alice", "17"]).await;
    let before = run_command(&cluster, &["get", "user/alice", "-o", "json"]).await.json()["version"].clone();
    run_command(&cluster, &["put", "user/alice", "a\tb"]).await;
    run_command(&cluster, &["put", "other", "1"]).await;
    run_command(&cluster, &["delete", "user/alice"]).await;
    let after = before.as_str().unwrap();
    let watch = ["watch", "--prefix", "user/", "--after", after, "--limit", "2"];
    let printed = run_command(&cluster, &watch).await;
    assert_eq!(printed.code, 0);
    let lines: Vec<Vec<&str>> = printed.out().lines().map(|line| line.split('\t').collect()).collect();
    assert_eq!(
        (&lines[0][..3], &lines[1][..2]),
        (&["put", "user/alice", "a\\tb"][..], &["delete", "user/alice"][..])
    );
    let next = format!("to continue: {PINNED} watch --prefix user/ --limit 2 --after {}\n", lines[1][2]);
    assert!(printed.err.ends_with(&next), "{}", printed.err);
    let mut printed = run_command(&cluster, &[&watch[..], &["-o", "json"]].concat()).await.json_lines();
    printed.retain(|line| line.get("resolved").is_none());
    assert_eq!((&printed[0]["value"], &printed[1]["deleted"]), (&json!("a\tb"), &json!(true)));
    assert_eq!(printed[1]["version"], json!(lines[1][2]));
}

#[tokio::test(start_paused = true)]
async fn the_current_keys_come_first() {
    let cluster = Cluster::new();
    for (key, value) in [("a", "1"), ("b", "2"), ("c", "3")] {
        cluster.store(key, value);
    }
    let printed = run_command(&cluster, &["watch", "--start", "b", "--current", "--limit", "2"]).await;
    let lines = printed.out().lines().map(|line| line.rsplit_once('\t').unwrap().0);
    assert_eq!(lines.collect::<Vec<_>>(), ["put\tb\t2", "put\tc\t3"]);
}

#[tokio::test(start_paused = true)]
async fn portions_continue_exactly_after_each_other() {
    let cluster = Cluster::new();
    cluster.split("m");
    let begin = run_command(&cluster, &["put", "begin", "1", "-o", "json"]).await.json();
    let written = ["z1", "a1", "z2", "a2", "z3", "a3"];
    for key in written {
        run_command(&cluster, &["put", key, "1"]).await;
    }
    let (mut after, mut keys) = (begin["version"].clone(), Vec::new());
    for _ in 0..3 {
        let watch = ["watch", "--after", after.as_str().unwrap(), "--limit", "2", "-o", "json"];
        let lines = run_command(&cluster, &watch).await.json_lines();
        keys.extend(lines.iter().filter_map(|line| line.get("key").cloned()));
        after = lines.last().unwrap()["resolved"].clone();
    }
    assert_eq!(keys, written);
}
