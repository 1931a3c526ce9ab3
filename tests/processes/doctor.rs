//! `quorate doctor` names the cause of each problem first. The tests of full disks and of the upgrade have further causes.

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use futures::future::join_all;
use quorate::client::Kv;
use quorate::testkit::processes::Processes;
use quorate::testkit::relay::{Link, Relay, Rule};
use quorate::types::request::{Condition, Operation};
use quorate::wire::proto::etcd::PutRequest;
use quorate::wire::proto::etcd::kv_client::KvClient;
use serde_json::Value as Json;
use tokio::process::Child;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::etcd;
use crate::support::doctor::{ignore_machine, report, wait_first};
use crate::support::{self, Rig, run, try_run, until};

/// Low limits, so that a debug build on a busy machine has a busy shard soon.
const BUSY: [&str; 2] = ["placement set split_operations 20", "placement set split_sustained 1s"];

async fn start(nodes: usize) -> Rig {
    let make = |options| {
        let mut processes = Processes::behind(Relay::new(1), options).unwrap();
        processes.use_faults_files();
        processes
    };
    let rig = Rig::start_with(nodes, &[], make).await;
    ignore_machine(&rig.endpoints(), "").await;
    rig
}

fn set_faults(rig: &Rig, node: usize, faults: &str) {
    fs::write(rig.processes.faults_file(node), faults).unwrap();
}

/// Runs a command until the result is dropped.
fn in_background(endpoints: &str, words: &str) -> Child {
    support::command(endpoints, words).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
}

fn puts(endpoints: &str, flags: &str) -> Child {
    in_background(endpoints, &format!("bench put --clients 4 --duration 10m {flags}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn each_fault_of_a_node_is_the_first_finding() {
    let mut rig = start(3).await;
    let nodes = &rig.processes.client_address(0);
    until("there is no finding", async || report(nodes, "").await["findings"][0].is_null()).await;
    let healthy = run(nodes, "doctor --duration 1s").await;
    assert_eq!(healthy, "No problem found in 3 nodes and 2 groups.\n");

    set_faults(&rig, 2, r#"{"clock_offset_ms": 3600000}"#);
    wait_first(nodes, "", "wrong_clock", "The clock of n3 is wrong").await;
    set_faults(&rig, 2, "{}");

    let relay = rig.processes.relay().unwrap();
    relay.set(&Link::between(&[2], &[0, 1]), Rule::late(Duration::from_millis(130), Duration::ZERO));
    wait_first(nodes, "", "slow_link", "between n3 and the other nodes").await;
    relay.heal();

    let writes = puts(nodes, "--keys 1000");
    set_faults(&rig, 1, r#"{"sync_delay_ms": 1200}"#);
    wait_first(nodes, "", "slow_disk", "The disk of n2 is slow").await;
    // Without this rule, only the effect is left.
    for setting in ["slow_min 1h", "lag_max 5"] {
        run(nodes, &format!("placement set {setting}")).await;
    }
    wait_first(nodes, "", "lagging_replica", "n2 is behind").await;
    (1..=2).for_each(|node| set_faults(&rig, node, r#"{"sync_delay_ms": 6000}"#));
    wait_first(nodes, "", "stalled_disk", "have stalled on n").await;
    (1..=2).for_each(|node| set_faults(&rig, node, "{}"));
    drop(writes);

    relay.set(&Link::between(&[2], &[0, 1]), Rule::CUT);
    wait_first(nodes, "", "unreachable_node_port", "n1, n2 cannot connect to the node port of n3, 127.")
        .await;
    relay.heal();

    rig.processes.pause(2).unwrap();
    let all = &format!("{},{nodes}", rig.processes.client_address(2));
    wait_first(all, "", "silent_node", "n3 does not answer").await;
    let began = Instant::now();
    report(all, " --timeout 6s").await;
    assert!(began.elapsed() < Duration::from_secs(15), "it has waited for the node that hangs");

    rig.processes.kill_these(&[1, 2]).unwrap();
    let report = wait_first(all, "", "no_majority", "No answer from n2, n3").await;
    assert!(report["not_seen"].to_string().contains("placement has not answered"), "{report:#}");

    let recover = "recover --lost n2,n3";
    let plan: Json = serde_json::from_str(&run(nodes, &format!("{recover} -o json")).await).unwrap();
    run(nodes, &format!("{recover} --plan {}", plan["plan"].as_str().unwrap())).await;
    wait_first(nodes, "", "too_few_replicas", "has 1 working voter, and the rule for every key requires 3")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn splits_and_a_move_under_load_are_no_findings() {
    let rig = start(4).await;
    let nodes = &rig.endpoints();
    // These are true on a machine that other tests use too.
    let of_machine = ["busy_processors", "slow_disk", "slow_disks", "slow_link"];
    let _writes = puts(nodes, "--keys 10000");
    let changes = async {
        run(nodes, "shard split --at bench/3 --at bench/6").await;
        run(nodes, "node decommission n1 --timeout 120s").await;
    };
    let checks = async {
        loop {
            let report = report(nodes, "").await;
            let mut kinds =
                report["findings"].as_array().unwrap().iter().map(|it| it["kind"].as_str().unwrap());
            assert!(kinds.all(|kind| of_machine.contains(&kind)), "{report:#}");
        }
    };
    tokio::select! {
        biased;
        () = changes => {}
        () = checks => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn hot_keys_are_named_as_their_users_write_them() {
    let rig = etcd::start(1).await;
    let (node, channel) = (&rig.endpoints(), etcd::connect(&rig.processes.etcd_address(0)).await);
    ignore_machine(node, "").await;
    for words in ["keyspace create etcd --etcd", "keyspace create carts --hash --parts 2", BUSY[0], BUSY[1]] {
        run(node, words).await;
    }
    let put = PutRequest { key: "/leases/a".into(), ..Default::default() };
    let clients = repeat(move || {
        let (mut kv, put) = (KvClient::new(channel.clone()), put.clone());
        async move { drop(kv.put(put).await) }
    });
    wait_first(node, "", "hot_key", "The key /leases/a in keyspace etcd gets").await;
    drop(clients);

    let carts = Kv::connect(node).unwrap().within("carts".parse().unwrap());
    let clients = repeat(move || {
        let carts = carts.clone();
        async move { drop(carts.put("<b>\x1b[2J".into(), "1".into(), Default::default()).await) }
    });
    wait_first(node, "", "hot_key", r"The key <b>\\u{1b}[2J in keyspace carts gets").await;
    drop(clients);

    run(node, "placement pause").await;
    let _writes = puts(node, "--prefix spread/");
    wait_first(node, "", "hot_shard", "placement is paused. Its busiest prefixes: spread/").await;
}

/// Four clients send a request again and again, until the result is dropped.
fn repeat<F: Future<Output = ()> + Send>(request: impl Fn() -> F + Clone + Send + 'static) -> JoinSet<()> {
    let clients = std::iter::repeat_n(request, 4).map(|request| async move {
        loop {
            request().await;
        }
    });
    clients.collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn each_problem_of_clients_and_data_is_the_first_finding() {
    let rig = start(1).await;
    let (node, directory) = (&rig.endpoints(), tempfile::tempdir().unwrap());
    let kv = Kv::connect(node).unwrap();
    kv.put("stock/lamp".into(), "0".into(), Default::default()).await.unwrap();
    let competing = kv.clone();
    let clients = repeat(move || {
        let kv = competing.clone();
        let take = Operation::Put { key: "stock/lamp".into(), value: "1".into() };
        async move {
            drop(
                kv.write(
                    vec![Condition::Value { key: "stock/lamp".into(), value: "9".into() }],
                    vec![take],
                    Default::default(),
                )
                .await,
            )
        }
    });
    wait_first(node, "", "competing_writes", "failures: stock/lamp (100 %)").await;
    drop(clients);

    for words in ["keyspace create orders", "keyspace limit orders --bytes 1KiB"] {
        run(node, words).await;
    }
    run(node, &format!("put orders/1 {}", "x".repeat(950))).await;
    wait_first(node, "", "keyspace_near_limit", "Keyspace orders uses 9").await;
    run(node, "delete --keyspace orders --all").await;

    let writes = puts(node, "--keys 1000");
    set_faults(&rig, 0, r#"{"sync_delay_ms": 250}"#);
    wait_first(node, "", "slow_disks", "A sync takes about").await;
    run(node, "placement set slow_min 1h").await;
    set_faults(&rig, 0, "{}");
    drop(writes);

    run(node, &format!("backup create {}", directory.path().display())).await;
    set_faults(&rig, 0, r#"{"clock_offset_ms": 260000000}"#);
    wait_first(node, "", "old_backup", "is 3 days old").await;

    run(node, "put written/ahead 1").await;
    set_faults(&rig, 0, "{}");
    wait_first(node, "", "shard_ahead", "are up to 3 days ahead of the clocks").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn busy_processors_and_a_flood_are_the_first_findings() {
    // Both use all cores. And the node must accept 2,048 requests during one sync, or they wait in its sockets instead.
    let _machine = support::machine::take_all_permits();
    let rig = start(1).await;
    let node = &rig.endpoints();

    run(node, "placement set slow_min 1h").await;
    let writes = puts(node, "--keys 1000");
    let cores = std::thread::available_parallelism().unwrap().get();
    let others: Vec<Child> = (0..cores).map(|_| keep_processor_busy()).collect();
    wait_first(node, "", "busy_processors", "The processors of n1").await;
    drop((writes, others));

    set_faults(&rig, 0, r#"{"sync_delay_ms": 1000}"#);
    let _flood = in_background(node, "bench put --clients 4000 --duration 10m");
    wait_first(node, "", "flooding_caller", "Requests of address 127.0.0.1 are refused").await;
}

fn keep_processor_busy() -> Child {
    tokio::process::Command::new("sh").args(["-c", "while :; do :; done"]).kill_on_drop(true).spawn().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_has_stopped_and_too_many_shards_are_findings() {
    let (source, standby) = (start(1).await, start(1).await);
    let (source_node, node) = (&source.endpoints(), &standby.endpoints());
    run(source_node, "put a 1").await;
    let copy = in_background(node, &format!("standby run --source {source_node}"));
    until("the copy is complete", async || {
        try_run(node, "standby status").await.is_ok_and(|status| status.contains(" behind"))
    })
    .await;
    drop(copy);
    set_faults(&standby, 0, r#"{"clock_offset_ms": 600000}"#);
    wait_first(node, "", "standby_lags", "minutes behind").await;

    let bounds: String = (0..130).map(|number| format!(" --at {number:03}")).collect();
    run(source_node, &format!("shard split --timeout 120s{bounds}")).await;
    wait_first(source_node, "", "too_many_shards", "The cluster has 131 shards").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_viewer_sees_only_the_keys_that_it_may_read() {
    let directory = tempfile::tempdir().unwrap();
    let certs = directory.path().join("certs");
    let mut rig = Rig::new(Path::new(env!("CARGO_BIN_EXE_quorate")), directory.path(), &[]);
    let (node, shown) = (&rig.processes.client_address(0), certs.display());
    run(node, &format!("cert node n1 n2 n3 --dir {shown}")).await;
    run(node, &format!("cert client viewer app --dir {shown}")).await;
    rig.processes.use_faults_files();
    support::tls::use_certificates(&mut rig, &certs, "app");
    rig.processes.start_all().unwrap();
    rig.ready(&[0, 1, 2]).await;
    let [root, viewer, app] = ["n1", "viewer", "app"].map(|name| format!(" --tls-dir {shown}/{name}"));
    ignore_machine(node, &root).await;
    let setup = [
        "role set viewer --level view --prefix public/ --read",
        "role set app --prefix s --read --write",
        "user create app --role app --certificate app",
        "user create viewer --role viewer --certificate viewer",
        "placement set split_processor_percent 0",
    ];
    for words in setup.into_iter().chain(BUSY) {
        run(node, &format!("{words}{root}")).await;
    }
    let writes = puts(node, &format!("--keys 1 --prefix secret/{app}"));
    wait_first(node, &root, "hot_key", "The key secret/").await;
    let is_held = async || run(node, &format!("shard explain s1{root}")).await.contains("one hot key");
    until("placement finds the hot key", is_held).await;
    let views = ["shard explain s1", "shard explain s1 -o json", "doctor --duration 1s"];
    for output in
        join_all(views.map(|words| support::command(node, &format!("{words}{viewer}")).output())).await
    {
        let output = String::from_utf8(output.unwrap().stdout).unwrap();
        assert!(!output.contains("secret"), "a viewer sees a key that it may not read: {output}");
        assert!(output.contains("s1"), "{output}");
    }
    assert!(try_run(node, &format!("doctor{app}")).await.unwrap_err().1.contains("the level view"));

    run(node, &format!("user limit app --operations-per-second 10{root}")).await;
    wait_first(node, &viewer, "limited_caller", "Requests of user app").await;
    drop(writes);

    let after_800_days = format!(r#"{{"clock_offset_ms": {}}}"#, 800 * 86_400_000_u64);
    (0..3).for_each(|node| set_faults(&rig, node, &after_800_days));
    wait_first(node, &viewer, "certificate_expires", "or its CA expires in 2").await;
}
