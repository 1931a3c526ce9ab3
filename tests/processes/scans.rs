//! Scans of several shards show one moment.

#![allow(clippy::unwrap_used)]

use futures::TryStreamExt as _;
use quorate::client::kv::{ScanOptions, WriteOptions};
use quorate::client::{Admin, Kv};
use quorate::types::request::Operation;
use quorate::types::{Key, KeyRange};
use quorate::wire::proto::v1;
use quorate::wire::proto::v1::kv_client::KvClient;
use quorate::wire::request::OverviewQuery;

use crate::support::{Rig, run, until};

const ACCOUNTS: [&str; 6] = ["bank/a", "bank/b", "bank/c", "bank/x", "bank/y", "bank/z"];
const SUM: i64 = 600;

/// The accounts are in two shards, and in the shards of the hash keyspace `hashed`.
async fn start_bank() -> (Rig, Kv, Kv) {
    let rig = Rig::start(&[]).await;
    run(&rig.endpoints(), "shard split --at bank/m").await;
    run(&rig.endpoints(), "keyspace create hashed --hash --buckets 16 --parts 2").await;
    let admin = Admin::new(rig.client(&[0]));
    until("placement has split the keyspace", async || {
        let overview = admin.overview(OverviewQuery { shards: true }, None).await.unwrap();
        overview.shards.iter().any(|it| it.shard.range.start.starts_with(b"hashed/\0\x08"))
    })
    .await;

    let ordered = Kv::new(rig.client(&[0, 1, 2]));
    let hashed = ordered.within("hashed".parse().unwrap());
    for kv in [&ordered, &hashed] {
        add_to_all(kv, [100; 6]).await;
    }
    (rig, ordered, hashed)
}

async fn add_to_all(kv: &Kv, amounts: [i64; 6]) {
    let additions = ACCOUNTS.into_iter().zip(amounts);
    let additions = additions.map(|(key, amount)| Operation::Add { key: Key::from(key), amount });
    kv.write(Vec::new(), additions.collect(), WriteOptions::default()).await.unwrap();
}

/// No part of this write has the sum zero.
async fn transfer(kv: &Kv) {
    add_to_all(kv, [1, 1, 1, 1, 1, -5]).await;
}

fn accounts(page_keys: u32, reverse: bool) -> ScanOptions {
    ScanOptions { page_keys, reverse, ..ScanOptions::of(KeyRange::of_prefix(b"bank/")) }
}

fn number(value: &[u8]) -> i64 {
    std::str::from_utf8(value).unwrap().parse().unwrap()
}

/// Calls `meanwhile` after the first page.
async fn sum(kv: &Kv, scan: ScanOptions, meanwhile: impl Future<Output = ()>) -> i64 {
    let mut pages = kv.scan(scan);
    let mut items = pages.try_next().await.unwrap().unwrap().items;
    meanwhile.await;

    items.extend(pages.map_ok(|page| page.items).try_concat().await.unwrap());
    items.iter().map(|item| number(&item.versioned.value)).sum()
}

/// Each call returns one key, comes from another node, and is followed by a transfer.
async fn sum_of_plain_calls(rig: &Rig, kv: &Kv) -> i64 {
    let mut request = v1::ScanRequest { prefix: "bank/".into(), limit: 1, ..Default::default() };
    let mut sum = 0;
    for node in (0..3).cycle() {
        let mut client =
            KvClient::connect(format!("http://{}", rig.processes.client_address(node))).await.unwrap();
        let mut pages: Vec<_> = client.scan(request).await.unwrap().into_inner().try_collect().await.unwrap();
        sum += pages.iter().flat_map(|page| &page.items).map(|item| number(&item.value)).sum::<i64>();
        transfer(kv).await;

        let v1::ScanResponse { resume: range, resume_as_of: as_of, resume_border: border, .. } =
            pages.pop().unwrap();
        if range.is_none() {
            break;
        }
        request = v1::ScanRequest { range, as_of, border, limit: 1, ..Default::default() };
    }
    sum
}

#[tokio::test(flavor = "multi_thread")]
async fn later_pages_keep_the_moment_of_the_first() {
    let (rig, ordered, hashed) = start_bank().await;
    for (kv, reverse) in [(&ordered, false), (&ordered, true), (&hashed, false), (&hashed, true)] {
        assert_eq!(sum(kv, accounts(1, reverse), transfer(kv)).await, SUM, "a scan has a wrong sum");
    }
    let whole = ScanOptions { page_keys: 1, ..ScanOptions::of(KeyRange::ALL) };
    assert_eq!(sum(&hashed, whole, transfer(&hashed)).await, SUM, "a whole keyspace has a wrong sum");
    assert_eq!(sum_of_plain_calls(&rig, &ordered).await, SUM, "plain gRPC has a wrong sum");
    assert_ne!(sum(&ordered.per_shard(), accounts(1, false), transfer(&ordered)).await, SUM);

    let change_shards = async {
        run(&rig.endpoints(), "shard merge s1").await;
        transfer(&ordered).await;
        run(&rig.endpoints(), "shard split --at bank/c").await;
        transfer(&ordered).await;
    };
    assert_eq!(sum(&ordered, accounts(1, false), change_shards).await, SUM, "a merge causes a wrong sum");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_page_has_one_moment_and_needs_no_log_entry() {
    let (rig, ordered, hashed) = start_bank().await;
    let nodes = &rig.endpoints();
    let transfers = async {
        loop {
            transfer(&ordered).await;
            transfer(&hashed).await;
        }
    };
    let scans = async {
        for round in 0..20 {
            for kv in [&ordered, &hashed] {
                let scan =
                    ScanOptions { limit: (round % 4 < 2).then_some(6), ..accounts(1_000, round % 2 == 0) };
                assert_eq!(sum(kv, scan, async {}).await, SUM, "a page has a wrong sum");
            }
            let printed = run(nodes, "scan --prefix bank/").await;
            let values = printed.lines().map(|line| number(line.split_once('\t').unwrap().1.as_bytes()));
            assert_eq!(values.sum::<i64>(), SUM, "the command has a wrong sum");
        }
    };
    tokio::select! {
        biased;
        () = scans => {}
        () = transfers => {}
    }

    // An entry in one of the shards would raise the timestamp of the next scan.
    let moment =
        async || ordered.scan(accounts(1_000, false)).try_next().await.unwrap().unwrap().answered.as_of;
    until("two scans of idle shards have the same timestamp", async || moment().await == moment().await)
        .await;
}
