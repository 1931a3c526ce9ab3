//! Transactions of the client library that scan, while other clients add keys to the range.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use quorate::client::kv::ScanOptions;
use quorate::client::transaction::TransactionError;
use quorate::client::{Kv, Transaction};
use quorate::error::{Error, Result};
use quorate::types::keyspace::{Buckets, Definition, Keyspace, Layout};
use quorate::types::request::Mutation;
use quorate::types::{Key, KeyRange};
use tokio::time::sleep;

use super::{all, get};
use crate::fake::Cluster;

fn with_seats(names: &[&str]) -> (Cluster, Kv) {
    let cluster = Cluster::new();
    for name in names {
        cluster.store(format!("seat/{name}"), "1");
    }
    let kv = all(&cluster);
    (cluster, kv)
}

fn seats() -> ScanOptions {
    ScanOptions::of(KeyRange::of_prefix(b"seat/"))
}

/// The result of a scan, in the form `ann=1 bob=2`.
async fn listed(txn: &Transaction, scan: ScanOptions) -> Result<String> {
    let pairs = txn.scan(scan).await?;
    let pairs = pairs.iter().map(|(key, value)| format!("{}={}", key.escape_ascii(), value.escape_ascii()));
    Ok(pairs.collect::<Vec<_>>().join(" ").replace("seat/", ""))
}

/// Counts a run of a function.
fn is_first(runs: &Cell<u32>) -> bool {
    runs.replace(runs.get() + 1) == 0
}

/// The message of a transaction that books a seat and is refused as invalid.
async fn refusal_of_booking(kv: &Kv) -> String {
    let booked = kv.transact(async |txn| {
        txn.put("seat/zoe", "1");
        Ok(listed(&txn, seats()).await?)
    });
    match booked.await {
        Err(TransactionError::Request(error @ Error::Invalid { .. })) => error.to_string(),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn an_insertion_between_a_scan_and_the_commit_runs_the_function_again() {
    let (cluster, kv) = with_seats(&["ann"]);
    let runs = Cell::new(0);
    let booked = kv.transact(async |txn| {
        if txn.scan(seats()).await?.len() >= 2 {
            return Err("sold out".into());
        }
        if is_first(&runs) {
            cluster.store("seat/bob", "1");
        }
        txn.put("seat/eve", "1");
        Ok(())
    });
    assert_eq!(booked.await.unwrap_err().to_string(), "sold out");
    assert_eq!(get(&kv, "seat/eve").await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn an_insertion_between_a_scan_and_a_get_is_invisible_until_the_next_run() {
    let (cluster, kv) = with_seats(&["ann"]);
    let (runs, seen) = (Cell::new(0), RefCell::new(Vec::new()));
    let done = kv.transact(async |txn| {
        let count = txn.scan(seats()).await?.len();
        if is_first(&runs) {
            cluster.store("seat/bob", "1");
        }
        let has_bob = txn.get("seat/bob").await?.is_some();
        seen.borrow_mut().push((count, has_bob));
        txn.put("count", count.to_string());
        Ok(())
    });
    done.await.unwrap();
    assert_eq!(seen.take(), [(1, false), (2, true)]);
    assert_eq!(get(&kv, "count").await, Ok(Some("2".into())));
}

#[tokio::test(start_paused = true)]
async fn an_insertion_between_two_scans_is_invisible_where_they_overlap() {
    let (cluster, kv) = with_seats(&["ann"]);
    let (runs, seen) = (Cell::new(0), RefCell::new(Vec::new()));
    let done = kv.transact(async |txn| {
        txn.scan(ScanOptions::of(KeyRange { start: "seat/".into(), end: Some("seat/m".into()) })).await?;
        if is_first(&runs) {
            cluster.store("seat/bob", "1");
            cluster.store("seat/zoe", "1");
        }
        let list = listed(&txn, seats()).await?;
        seen.borrow_mut().push(list.clone());
        txn.put("list", list);
        Ok(())
    });
    done.await.unwrap();
    assert_eq!(seen.take(), ["ann=1 zoe=1", "ann=1 bob=1 zoe=1"]);
}

#[tokio::test(start_paused = true)]
async fn a_scan_with_a_limit_is_disturbed_only_by_keys_before_its_last_one() {
    for (reverse, inserted, expected) in [
        (false, "seat/9", ("3=1", 1)),
        (false, "seat/1", ("1=1", 2)),
        (true, "seat/1", ("5=1", 1)),
        (true, "seat/9", ("9=1", 2)),
    ] {
        let (cluster, kv) = with_seats(&["3", "5"]);
        let runs = Cell::new(0);
        let done = kv.transact(async |txn| {
            let first = listed(&txn, ScanOptions { limit: Some(1), reverse, ..seats() }).await?;
            if is_first(&runs) {
                cluster.store(inserted, "1");
            }
            txn.put("taken", first.clone());
            Ok(first)
        });
        let first = done.await.unwrap().returned;
        assert_eq!((first.as_str(), runs.get()), expected, "reverse: {reverse}, inserted: {inserted}");
    }
}

#[tokio::test(start_paused = true)]
async fn scans_see_the_changes_of_their_transaction() {
    let (_cluster, kv) = with_seats(&["a", "b", "c", "d"]);
    let done = kv.transact(async |txn| {
        txn.delete("seat/a");
        txn.put("seat/b", "7");
        txn.add("seat/c", 2)?;
        txn.add("seat/e", 5)?;
        txn.put("seat/f", "6");
        txn.put("stage", "outside");
        Ok([
            listed(&txn, ScanOptions { limit: Some(2), ..seats() }).await?,
            listed(&txn, ScanOptions { limit: Some(3), reverse: true, ..seats() }).await?,
            listed(&txn, ScanOptions { keys_only: true, ..seats() }).await?,
            listed(&txn, seats()).await?,
        ])
    });
    assert_eq!(
        done.await.unwrap().returned,
        ["b=7 c=3", "f=6 e=5 d=1", "b= c= d= e= f=", "b=7 c=3 d=1 e=5 f=6"]
    );
}

#[tokio::test(start_paused = true)]
async fn a_scanned_key_is_checked_even_if_the_transaction_overwrites_or_deletes_it() {
    for (changed, expected_runs) in [("stage", 1), ("seat/ann", 2), ("seat/bob", 2)] {
        let (cluster, kv) = with_seats(&["ann", "bob"]);
        let runs = Cell::new(0);
        let done = kv.transact(async |txn| {
            txn.scan(seats()).await?;
            txn.put("seat/ann", "mine");
            txn.delete("seat/bob");
            if is_first(&runs) {
                cluster.store(changed, "2");
            }
            Ok(())
        });
        done.await.unwrap();
        assert_eq!(runs.get(), expected_runs, "{changed}");
        assert_eq!(get(&kv, "seat/ann").await, Ok(Some("mine".into())));
    }
}

#[tokio::test(start_paused = true)]
async fn a_scan_of_two_shards_without_changes_shows_one_moment_also_with_old_nodes() {
    for (has_old_nodes, expected) in [(false, vec!["", "", "ann=1"]), (true, vec!["", "ann=1"])] {
        let (cluster, kv) = with_seats(&["zoe"]);
        cluster.split("seat/m");
        cluster.state().lacks_range_checks = has_old_nodes;
        // The only booking always leaves the shard that is read next, so a second scan would miss it too.
        for (page, from, to) in
            [(1, "seat/zoe", "seat/ann"), (2, "seat/ann", "seat/zoe"), (3, "seat/zoe", "seat/ann")]
        {
            let moved = vec![
                Mutation::Delete { key: Key::from(from) },
                Mutation::Put { key: to.into(), value: "1".into() },
            ];
            cluster.state().changes_before_page.insert(page, moved);
        }
        let seen = RefCell::new(Vec::new());
        let done = kv.transact(async |txn| {
            txn.get("stage").await?;
            let list = listed(&txn, seats()).await?;
            seen.borrow_mut().push(list);
            Ok(())
        });
        done.await.unwrap();
        assert_eq!(seen.take(), expected);
        assert!(!cluster.take_calls().contains("write"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_that_changes_between_its_get_and_a_scan_of_it_runs_a_reader_again() {
    let (cluster, kv) = with_seats(&["ann"]);
    let runs = Cell::new(0);
    let done = kv.transact(async |txn| {
        txn.get("seat/ann").await?;
        if is_first(&runs) {
            cluster.store("seat/ann", "2");
            cluster.store("seat/bob", "2");
        }
        Ok(listed(&txn, seats()).await?)
    });
    assert_eq!(done.await.unwrap().returned, "ann=2 bob=2");
}

#[tokio::test(start_paused = true)]
async fn a_reader_that_no_delay_protects_fails_after_five_runs() {
    for (refuses_delays, pause_ms) in [(true, 0), (false, 300)] {
        let (cluster, kv) = with_seats(&[]);
        cluster.state().refuses_delays = refuses_delays;
        let runs = Cell::new(0);
        let done = kv.transact(async |txn| {
            txn.scan(seats()).await?;
            cluster.store(format!("seat/{}", runs.replace(runs.get() + 1)), "1");
            sleep(Duration::from_millis(pause_ms)).await;
            Ok(txn.get("stage").await?)
        });

        let error = done.await.unwrap_err().to_string();
        assert!(error.contains("each of 5 runs") && error.contains("read at one timestamp"), "{error}");
        assert_eq!(runs.get(), 5);
    }
}

#[tokio::test(start_paused = true)]
async fn a_delay_of_ranges_ends_before_the_commit_of_a_run_that_writes_after_all() {
    let (cluster, kv) = with_seats(&[]);
    let done = kv.transact(async |txn| {
        let count = txn.scan(seats()).await?.len();
        if count < 2 {
            cluster.store(format!("seat/{count}"), "1");
            txn.get("stage").await?;
        } else {
            txn.put("seat/zoe", "1");
        }
        Ok(())
    });
    done.await.unwrap();

    let calls = cluster.take_calls();
    let kinds: Vec<&str> = calls.split_whitespace().filter(|word| !word.starts_with('n')).collect();
    let last_run = &kinds[kinds.iter().position(|kind| *kind == "delay").unwrap()..];
    assert_eq!(last_run, ["delay", "batch-get", "scan", "end-delay", "write", "batch-get"]);
}

#[tokio::test(start_paused = true)]
async fn a_scan_of_more_than_1000_keys_is_refused() {
    let (cluster, kv) = with_seats(&[]);
    for number in 0..1_000 {
        cluster.store(format!("seat/{number}"), "1");
    }
    let counted = kv.transact(async |txn| {
        txn.put("seat/ann", "1");
        Ok(txn.scan(seats()).await?.len())
    });
    assert_eq!(counted.await.unwrap().returned, 1_001);
    let refusal = refusal_of_booking(&kv).await;
    assert!(refusal.contains("at most 1000 keys; give the scan a limit"), "{refusal}");
    assert_eq!(get(&kv, "seat/zoe").await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn a_scan_of_a_hash_keyspace_is_refused() {
    let (cluster, kv) = with_seats(&[]);
    let keyspace =
        Keyspace::new("users".parse().unwrap(), None, Layout::Hash(Buckets::of(None, None))).unwrap();
    let kv = kv.within(keyspace.name.clone());
    cluster.state().keyspaces.push(Definition { keyspace, retired: false });
    let refusal = refusal_of_booking(&kv).await;
    assert!(refusal.contains("cannot scan a hash keyspace"), "{refusal}");
    assert!(cluster.state().data.is_empty());
}
