//! Two of three nodes are lost permanently, and `quorate recover` continues with the third.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use futures::{StreamExt, stream};
use quorate::client::Kv;
use quorate::client::kv::{Outcome, ReadOptions, WriteOptions};
use quorate::testkit::processes::{Options, Processes, TOKEN};
use quorate::testkit::relay::{Link, Relay, Rule};
use quorate::types::request::Operation;
use quorate::types::{Key, Timestamp};
use quorate::wire::proto::etcd::kv_client::KvClient;
use quorate::wire::proto::etcd::watch_client::WatchClient;
use quorate::wire::proto::etcd::watch_request::RequestUnion;
use quorate::wire::proto::etcd::{PutRequest, RangeRequest, WatchCreateRequest, WatchRequest, WatchResponse};
use serde_json::{Value as Json, json};
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::Streaming;

use crate::backup_run::BackupRun;
use crate::etcd;
use crate::support::{self, READY, Rig, run, try_run, until};

mod unknown_node;

const RECOVER: &str = "recover --lost n2,n3";

/// The plan, and the command that carries it out.
async fn plan(survivor: &str) -> (Json, String) {
    let plan: Json = serde_json::from_str(&run(survivor, &format!("{RECOVER} -o json")).await).unwrap();
    let command = format!("{RECOVER} --plan {}", plan["plan"].as_str().unwrap());
    (plan, command)
}

async fn assert_refused(endpoints: &str, words: &str, reason: &str) {
    let (code, error) = try_run(endpoints, words).await.unwrap_err();
    assert!(code == 3 && error.contains(reason) && error.contains("nothing was changed"), "{code} {error}");
}

/// Writes two keys in two shards at a time. Publishes the version of each write.
async fn write_pairs(kv: Kv, versions: watch::Sender<Vec<Timestamp>>) {
    for number in 0.. {
        let puts = pair(number).map(|key| Operation::Put { key, value: "1".into() });
        let Ok(written) = kv.write(Vec::new(), puts.into(), WriteOptions::default()).await else {
            return;
        };
        let Outcome::Done { version, .. } = written.outcome else { unreachable!("there is no condition") };
        versions.send_modify(|versions| versions.push(version));
    }
}

fn pair(number: usize) -> [Key; 2] {
    ["a", "z"].map(|side| Key::from(format!("{side}/{number}")))
}

#[tokio::test(flavor = "multi_thread")]
async fn the_survivor_keeps_what_the_plan_promises_and_new_nodes_replace_the_lost_ones() {
    let mut rig = Rig::start(support::SMALL_LOG).await;
    let (all, survivor) = (rig.endpoints(), rig.processes.client_address(0));
    run(&all, "shard split --at m").await;
    assert_refused(&all, RECOVER, "n2 answers").await;
    rig.processes.kill(1).unwrap();
    assert_refused(&all, "recover --lost n2", "every group has a majority").await;
    rig.processes.start(1).unwrap();
    rig.ready(&[0, 1, 2]).await;

    let (versions, mut acknowledged) = watch::channel(Vec::new());
    let writer = tokio::spawn(write_pairs(Kv::new(rig.client(&[0, 1, 2])), versions));
    timeout(READY, acknowledged.wait_for(|versions| versions.len() >= 30)).await.unwrap().unwrap();
    let mut split = support::command(&all, "shard split --at a/2")
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    timeout(READY, acknowledged.wait_for(|versions| versions.len() >= 33)).await.unwrap().unwrap();
    rig.processes.kill_these(&[1, 2]).unwrap();
    writer.abort();
    split.kill().await.unwrap();

    assert_refused(&all, "recover --lost n2", "no answer from n3").await;
    assert_refused(&all, &format!("{RECOVER} --plan 1"), "not the current plan").await;
    let (planned, command) = plan(&all).await;
    // The command and the survivor end when the recovery has just begun.
    let mut interrupted = support::command(&all, &command).stderr(Stdio::null()).spawn().unwrap();
    until("the recovery begins", async || rig.processes.log(0).contains("recovery begun")).await;
    rig.processes.kill(0).unwrap();
    interrupted.kill().await.unwrap();
    rig.processes.start(0).unwrap();
    until("the survivor answers", async || try_run(&survivor, &command).await.is_ok()).await;
    assert!(run(&all, &command).await.contains("is complete"), "a repetition does no harm");

    for lost in [1, 2] {
        rig.processes.start(lost).unwrap();
    }
    for lost in [1, 2] {
        assert_eq!(rig.processes.wait_exit(lost, READY).await.unwrap().code(), Some(3));
        assert!(rig.processes.log(lost).contains("was removed from the cluster"));
    }

    // They remember that, also when no survivor answers.
    rig.processes.pause(0).unwrap();
    rig.processes.start(1).unwrap();
    assert_eq!(rig.processes.wait_exit(1, READY).await.unwrap().code(), Some(3));
    rig.processes.resume(0).unwrap();

    let joined = [rig.add(TOKEN), rig.add(TOKEN)];
    joined.iter().for_each(|node| rig.processes.start(*node).unwrap());
    let groups = rig.ready(&[0]).await[0].groups.len();
    until("the new nodes have a voter of every group", async || {
        let is_voter = |role: &str| role == "leader" || role == "follower";
        let nodes = rig.ready(&joined).await;
        nodes.iter().all(|node| node.groups.iter().filter(|group| is_voter(&group.role)).count() == groups)
    })
    .await;
    let whole_up_to = Timestamp(planned["whole_up_to"].as_str().unwrap().parse().unwrap());
    let promised = acknowledged.borrow().iter().filter(|version| **version <= whole_up_to).count();
    assert!(promised > 0, "{planned}");
    let kv = Kv::new(rig.client(&joined));
    for key in (0..promised).flat_map(pair) {
        assert!(kv.get(key.clone(), ReadOptions::default()).await.unwrap().found.is_some(), "{key:?}");
    }
}

async fn single_node(directory: &Path) -> Processes {
    let binary = PathBuf::from(env!("CARGO_BIN_EXE_quorate"));
    let mut node =
        Processes::new(Options { binary, nodes: 1, dir: directory.into(), arguments: Vec::new() }).unwrap();
    node.start(0).unwrap();
    run(&node.client_address(0), "status --wait 60").await;
    node
}

/// Returns the revision.
pub(crate) async fn etcd_put(address: &str) -> i64 {
    let mut client = KvClient::new(etcd::connect(address).await);
    let mut revision = None;
    until("etcd clients can write", async || {
        let put = client.put(PutRequest { key: "e".into(), value: "1".into(), ..Default::default() }).await;
        revision = put.ok().map(|put| put.into_inner().header.unwrap().revision);
        revision.is_some()
    })
    .await;
    revision.unwrap()
}

async fn etcd_watch(address: &str, start_revision: i64) -> Streaming<WatchResponse> {
    let create = WatchCreateRequest { key: "e".into(), start_revision, ..Default::default() };
    let requests = stream::iter([WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }]);
    let watch = WatchClient::new(etcd::connect(address).await).watch(requests.chain(stream::pending())).await;
    let mut responses = watch.unwrap().into_inner();
    assert!(next(&mut responses).await.created);
    responses
}

async fn next(responses: &mut Streaming<WatchResponse>) -> WatchResponse {
    timeout(READY, responses.message()).await.unwrap().unwrap().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_backups_reverts_and_a_standby_notice_the_writes_that_the_survivor_has_missed() {
    let (mut rig, directory) = (etcd::start(3).await, tempfile::tempdir().unwrap());
    let (all, survivor) = (rig.endpoints(), rig.processes.client_address(0));
    let (others, etcd_address) = (rig.processes.client_address(1), rig.processes.etcd_address(0));
    let standby_node = single_node(directory.path()).await;
    let (standby, copy) = (standby_node.client_address(0), format!("standby run --source {all}"));
    let backup = format!("backup create {} --incremental", directory.path().join("backups").display());
    let copying = support::command(&standby, &copy).stderr(Stdio::piped()).spawn().unwrap();
    let on_standby = async || try_run(&standby, "get k --follower").await.unwrap_or_default();
    run(&all, "put k kept").await;
    etcd_put(&etcd_address).await;
    // A linearizable read shows that the survivor has both writes.
    run(&survivor, "get k").await;
    let read = RangeRequest { key: "e".into(), ..Default::default() };
    KvClient::new(etcd::connect(&etcd_address).await).range(read).await.unwrap();

    rig.processes.kill(0).unwrap();
    let lost_version = run(&others, "put k lost").await.replace("version ", "");
    let lost_revision = etcd_put(&rig.processes.etcd_address(1)).await;
    let backed_up: Json = serde_json::from_str(&run(&others, &format!("{backup} -o json")).await).unwrap();
    let scheduled = directory.path().join("scheduled").display().to_string();
    let mut backup_run = BackupRun::start(&all, &format!("{scheduled} --prove never"));
    backup_run.next_full_backup().await;
    until("the standby has the last write", async || on_standby().await.starts_with("lost")).await;
    rig.processes.kill_these(&[1, 2]).unwrap();
    rig.processes.start(0).unwrap();
    until("the survivor answers", async || try_run(&survivor, RECOVER).await.is_ok()).await;
    run(&survivor, &plan(&survivor).await.1).await;
    assert_eq!(run(&survivor, "get k").await.trim(), "kept");

    let revision = etcd_put(&etcd_address).await;
    assert!(revision > lost_revision + 1_000_000_000, "{revision}");
    let continued = next(&mut etcd_watch(&etcd_address, lost_revision + 1).await).await;
    assert_eq!(continued.compact_revision, revision - 1, "the client must read all keys again");
    assert_eq!(next(&mut etcd_watch(&etcd_address, revision).await).await.events.len(), 1);
    let watch = format!("watch k --after {}", lost_version.trim());
    let (_, error) = timeout(READY, try_run(&survivor, &watch)).await.unwrap().unwrap_err();
    assert!(error.contains("begin with the current keys"), "{error}");
    let saved = run(&survivor, &backup).await;
    assert!(saved.contains("is complete") && !saved.contains("changes since"), "{saved}");

    let ended = timeout(READY, copying.wait_with_output()).await.unwrap().unwrap();
    assert!(String::from_utf8_lossy(&ended.stderr).contains("the source was recovered"), "{ended:?}");
    assert!(on_standby().await.starts_with("lost"));
    let copy = format!("{copy} --accept-recovery");
    let _copying = support::command(&standby, &copy).stderr(Stdio::null()).spawn().unwrap();
    until("the standby follows the source", async || on_standby().await.starts_with("kept")).await;

    // The run has been going on since before the recovery.
    backup_run.next_full_backup().await;
    backup_run.next_backup().await;
    backup_run.terminate().await;
    let restored_node = single_node(&directory.path().join("restored")).await;
    let restored = restored_node.client_address(0);
    run(&restored, &format!("restore {scheduled}")).await;
    assert_eq!(run(&restored, "get k").await.trim(), "kept");

    // The version that the survivor has kept is older than the moment, but it is not the value of that moment.
    let revert = format!("revert k --yes --to {}", backed_up["timestamp"].as_str().unwrap());
    let backups = format!("--backups {}", directory.path().join("backups").display());
    let before_backup = format!("revert k --yes {backups} --to {}", lost_version.trim());
    assert_eq!(try_run(&survivor, &revert).await.unwrap_err().0, 4);
    for revert in [format!("{revert} {backups}"), before_backup] {
        run(&survivor, &revert).await;
        assert_eq!(run(&survivor, "get k").await.trim(), "lost");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_without_a_replica_need_consent_and_are_restored_from_a_backup() {
    let (mut rig, directory) = (etcd::start(3).await, tempfile::tempdir().unwrap());
    let (all, survivor) = (rig.endpoints(), rig.processes.client_address(0));
    let (backups, etcd_address) = (directory.path().display().to_string(), rig.processes.etcd_address(0));
    support::pause_placement(&rig.nodes).await;
    run(&all, "put a 1").await;
    let revision = etcd_put(&etcd_address).await;
    run(&all, &format!("backup create {backups}")).await;
    run(&all, "shard remove-replica s1 --node n1").await;
    until("n1 has only placement", async || rig.ready(&[0]).await[0].groups.len() == 1).await;
    // Paused nodes are silent too, and continue where they were.
    [1, 2].into_iter().for_each(|lost| rig.processes.pause(lost).unwrap());

    let (planned, command) = plan(&all).await;
    assert_eq!(planned["lost_ranges"], json!([{ "start": "", "end": null }]));
    assert_refused(&survivor, &command, "add --accept-loss").await;
    run(&survivor, &format!("{command} --accept-loss")).await;
    [1, 2].into_iter().for_each(|lost| rig.processes.resume(lost).unwrap());
    for lost in [1, 2] {
        assert!(!rig.processes.wait_exit(lost, READY).await.unwrap().success());
    }
    assert_eq!(try_run(&survivor, "get a").await.unwrap_err().0, 4);
    let mut client = KvClient::new(etcd::connect(&etcd_address).await);
    let read = client.range(RangeRequest { key: "e".into(), ..Default::default() }).await;
    read.expect_err("revisions must not begin again");
    run(&survivor, &format!("restore {backups}")).await;
    assert_eq!(run(&survivor, "get a").await.trim(), "1");
    // An unused keyspace of this shard would have shown its clients the revision 10,000,000,000,001.
    assert!(etcd_put(&etcd_address).await > revision + 10_000_000_000_001);
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_answer_only_the_command_are_not_lost() {
    let make = |options| Processes::behind(Relay::new(1), options).unwrap();
    let mut rig = Rig::start_with(3, &[], make).await;
    let all = rig.endpoints();
    let survivor = rig.processes.client_address(0);
    rig.processes.relay().unwrap().set(&Link::between(&[0], &[1, 2]), Rule::CUT);

    for endpoints in [&all, &survivor] {
        let with_plan = format!("{RECOVER} --plan 1");
        let refused = |words| assert_refused(endpoints, words, "n2 answers this command, so it is not lost");
        tokio::join!(refused(RECOVER), refused(&with_plan));
    }

    rig.processes.kill_these(&[1, 2]).unwrap();
    assert_eq!(plan(&all).await.0["placement"], "n1");
}
