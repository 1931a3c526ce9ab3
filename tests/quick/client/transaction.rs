//! Transactions of the client library, while other clients write the same keys.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use bytes::Bytes;
use quorate::client::transaction::{FunctionError, TransactionError};
use quorate::client::{Kv, Transaction};
use quorate::error::Error;
use quorate::types::Timestamp;
use tokio::time::{Instant, sleep};

use super::{all, get};
use crate::fake::{Cluster, Fault};

fn number(stored: Option<Bytes>) -> Result<i64, FunctionError> {
    Ok(std::str::from_utf8(&stored.ok_or("there is no such account")?)?.parse()?)
}

async fn transfer(txn: &Transaction, amount: i64) -> Result<i64, FunctionError> {
    let (alice, bob) = (number(txn.get("alice").await?)?, number(txn.get("bob").await?)?);
    let left = alice - amount;
    if left < 0 {
        return Err("too little money".into());
    }
    txn.put("alice", left.to_string());
    txn.put("bob", (bob + amount).to_string());
    Ok(left)
}

fn accounts() -> (Cluster, Kv) {
    let cluster = Cluster::new();
    cluster.store("alice", "100");
    cluster.store("bob", "100");
    let kv = all(&cluster);
    (cluster, kv)
}

async fn balances(kv: &Kv) -> (Bytes, Bytes) {
    (get(kv, "alice").await.unwrap().unwrap(), get(kv, "bob").await.unwrap().unwrap())
}

#[tokio::test(start_paused = true)]
async fn all_changes_are_applied_at_one_version() {
    let (cluster, kv) = accounts();
    // It can be spawned, although it borrows the amount.
    let task = tokio::spawn(async move {
        let amount = 30;
        let done = kv.transact(async |txn| transfer(&txn, amount).await).await;
        (kv, done.unwrap())
    });
    let (kv, done) = task.await.unwrap();
    assert_eq!((done.returned, balances(&kv).await), (70, ("70".into(), "130".into())));
    let state = cluster.state();
    assert!(["alice", "bob"].iter().all(|key| state.data[key.as_bytes()].version == done.version));
}

#[tokio::test(start_paused = true)]
async fn the_function_runs_again_if_a_key_has_changed_since_it_was_read() {
    let (cluster, kv) = accounts();
    let runs = Cell::new(0);
    let done = kv.transact(async |txn| {
        let left = transfer(&txn, 30).await?;
        // An absent key can change, too.
        let absent = txn.get("carol").await?.is_none();
        runs.set(runs.get() + 1);
        match runs.get() {
            1 => cluster.store("alice", "50"),
            2 => cluster.store("carol", "1"),
            _ => {}
        }
        Ok((left, absent))
    });
    assert_eq!(done.await.unwrap().returned, (20, false));
    assert_eq!((runs.get(), balances(&kv).await), (3, ("20".into(), "130".into())));
}

#[tokio::test(start_paused = true)]
async fn pauses_grow_with_the_duration_of_a_run_and_shrink_toward_the_deadline() {
    const RUN: Duration = Duration::from_millis(100);
    let (cluster, kv) = accounts();
    let starts = RefCell::new(Vec::new());
    let done = kv.transact(async |txn| {
        starts.borrow_mut().push(Instant::now());
        transfer(&txn, 1).await?;
        sleep(RUN).await;
        cluster.store("alice", "100");
        Ok(())
    });
    done.await.unwrap_err();
    let pauses: Vec<Duration> = starts.take().windows(2).map(|pair| pair[1] - pair[0] - RUN).collect();
    assert!((RUN * 2..RUN * 5).contains(&pauses[3]), "{pauses:?}");
    assert!(pauses[pauses.len() - 1] < RUN, "{pauses:?}");
}

#[tokio::test(start_paused = true)]
async fn a_write_with_an_unknown_outcome_is_repeated_without_the_function() {
    let (cluster, kv) = accounts();
    let runs = Cell::new(0);
    let done = kv.transact(async |txn| {
        runs.set(runs.get() + 1);
        let left = transfer(&txn, 30).await?;
        cluster.fault(1, Fault::LoseAnswer);
        Ok(left)
    });
    assert_eq!(done.await.unwrap().returned, 70);
    assert_eq!((runs.get(), balances(&kv).await), (1, ("70".into(), "130".into())));
}

#[tokio::test(start_paused = true)]
async fn a_transaction_sees_its_own_changes_and_reads_each_key_once() {
    let (cluster, kv) = accounts();
    let done = kv.transact(async |txn| {
        txn.put("alice", "1");
        txn.delete("bob");
        let first = txn.get_many(["alice", "bob", "carol"]).await?;
        assert_eq!((&first[0], &first[1]), (&Some("1".into()), &None));
        cluster.store("carol", "3");
        assert_eq!(txn.get("carol").await?, first[2]);
        Ok(())
    });
    let error = done.await.unwrap_err();
    let why = "key carol is unavailable: other writes have changed it in each of ";
    assert!(error.to_string().starts_with(why), "{error}");
    assert_eq!(balances(&kv).await, ("100".into(), "100".into()));
}

#[tokio::test(start_paused = true)]
async fn reads_without_changes_and_errors_are_of_one_moment() {
    let (cluster, kv) = accounts();
    // Between the two reads, another client moves everything from bob to alice.
    let runs = Cell::new(0);
    let sum = kv.transact(async |txn| {
        let alice = number(txn.get("alice").await?)?;
        runs.set(runs.get() + 1);
        if runs.get() == 1 {
            cluster.store("alice", "200");
            cluster.store("bob", "0");
        }
        let sum = alice + number(txn.get("bob").await?)?;
        if sum == 200 { Ok(sum) } else { Err(format!("the sum is {sum}").into()) }
    });
    let sum = sum.await.unwrap();
    assert_eq!((sum.returned, sum.version, runs.get()), (200, Timestamp::ZERO, 2));
    let refused = kv.transact(async |txn| transfer(&txn, 201).await).await;
    let Err(TransactionError::Function(error)) = refused else { panic!("{refused:?}") };
    assert_eq!(error.to_string(), "too little money");
}

#[tokio::test(start_paused = true)]
async fn a_failed_read_ends_the_transaction_at_its_deadline() {
    let (cluster, kv) = accounts();
    cluster.state().leader = None;
    let started = Instant::now();
    let failed = kv.transact(async |txn| transfer(&txn, 1).await).await;
    assert!(matches!(failed, Err(TransactionError::Request(Error::Unavailable { .. }))), "{failed:?}");
    assert!(started.elapsed().as_secs() <= 10);
}

#[tokio::test(start_paused = true)]
async fn additions_do_not_conflict_unless_the_number_is_read() {
    let (cluster, kv) = accounts();
    let runs = Cell::new(0);
    let done = kv.transact(async |txn| {
        runs.set(runs.get() + 1);
        txn.add("alice", 1)?;
        txn.add("alice", 2)?;
        cluster.store("alice", runs.get().to_string());
        txn.put("bob", "5");
        txn.add("bob", 4)?;
        Ok(txn.get("bob").await?)
    });
    let done = done.await.unwrap();
    assert_eq!((runs.get(), done.returned), (1, Some("9".into())));
    assert_eq!(done.numbers, [("alice".into(), 4)].into());
    let seen = kv.transact(async |txn| {
        txn.add("alice", 3)?;
        Ok(txn.get("alice").await?)
    });
    assert_eq!(seen.await.unwrap().returned, Some("7".into()));
}
