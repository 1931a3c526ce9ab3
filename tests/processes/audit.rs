//! `--audit-writes`: the lines of all nodes together.

use std::collections::BTreeSet;

use quorate::client::Kv;
use quorate::testkit::processes::{Options, Processes};
use quorate::types::request::Operation;
use quorate::wire::proto::etcd::kv_client::KvClient;
use quorate::wire::proto::etcd::request_op::Request;
use quorate::wire::proto::etcd::{PutRequest, RequestOp, TxnRequest};
use serde_json::Value as Json;

use crate::support::{Rig, run, until};
use crate::{etcd, recovery};

#[tokio::test(flavor = "multi_thread")]
async fn each_acknowledged_write_of_an_audited_key_has_one_line_with_its_version() {
    let make = |mut options: Options| {
        options.arguments.extend(["--audit-writes=config/,orders/1", "--log-format=json"].map(str::to_owned));
        Processes::new(options).unwrap()
    };
    let rig = etcd::start_with(3, make).await;
    let nodes = &rig.endpoints();
    run(nodes, "keyspace create orders --hash --parts 2").await;
    let first = run(nodes, "put other secret").await.replace("version ", "");
    run(nodes, "put --keyspace orders 2 secret").await;
    let mut expected = Vec::new();
    for node in 0..3 {
        for (words, operations) in [
            ("put config/a secret", "put 'config/a'"),
            ("delete config/a", "delete 'config/a'"),
            ("add config/n 1", "add 'config/n'"),
            ("put --keyspace orders 10 secret", "put 'orders/10'"),
        ] {
            let written = run(&rig.processes.client_address(node), &format!("{words} -o json")).await;
            expected
                .push(format!("{operations} {}", serde_json::from_str::<Json>(&written).unwrap()["version"]));
        }
    }
    // A revert writes the stored key, which has a bucket.
    run(nodes, &format!("revert --keyspace orders --to {} --yes", first.trim())).await;
    let newest = run(nodes, "history --keyspace orders 10 -o json").await;
    let newest: Json = serde_json::from_str(newest.lines().next().unwrap()).unwrap();
    expected.push(format!("delete 'orders/10' {}", newest["version"]));

    recovery::etcd_put(&rig.processes.etcd_address(0)).await;
    let put = |key: &'static str| {
        let put = PutRequest { key: key.into(), value: "secret".into(), ..Default::default() };
        vec![RequestOp { request: Some(Request::RequestPut(put)) }]
    };
    let txn = TxnRequest { compare: Vec::new(), success: put("config/taken"), failure: put("config/other") };
    let response = KvClient::new(etcd::connect(&rig.processes.etcd_address(0)).await).txn(txn).await.unwrap();
    expected.push(format!("put 'config/taken' {}", response.into_inner().header.unwrap().revision));

    let logs = || (0..3).map(|node| rig.processes.log(node)).collect::<Vec<_>>().join("\n");
    until("the last write is logged", async || logs().contains("config/taken")).await;
    let (logs, mut logged) = (logs(), Vec::new());
    for line in logs.lines().filter_map(|line| serde_json::from_str::<Json>(line).ok()) {
        if line["message"] == "write" && line["result"] != "unknown" {
            let version = line.get("version").unwrap_or(&line["revision"]);
            logged.push(format!("{} {version}", line["operations"].as_str().unwrap()));
        }
    }
    logged.sort();
    expected.sort();
    assert_eq!(logged, expected);
    assert!(!logs.contains("secret"));

    check_that_a_large_write_is_divided(&rig).await;
}

/// As text, two of these keys fill a line.
async fn check_that_a_large_write_is_divided(rig: &Rig) {
    let keys = (0..20).map(|number| [format!("config/long{number:03}").as_bytes(), &[0xff; 2_000]].concat());
    let mut operations: Vec<Operation> = keys.map(|key| Operation::Delete { key: key.into() }).collect();
    operations.push(Operation::Put { key: "config/short".into(), value: "1".into() });
    Kv::connect(&rig.endpoints()).unwrap().write(Vec::new(), operations, Default::default()).await.unwrap();

    let logs = || (0..3).map(|node| rig.processes.log(node)).collect::<Vec<_>>().join("\n");
    until("the last part is logged", async || logs().contains("config/short")).await;
    let logs = logs();
    let numbers = logs.split("config/long").skip(1).filter_map(|rest| rest.get(..3));
    assert_eq!(numbers.collect::<BTreeSet<_>>().len(), 20);
    assert!(logs.contains(r#""part":"1/10""#) && logs.lines().all(|line| line.len() < 32 * 1024));
}
