//! Runs the programs in src/client/examples, which the documentation of the client shows.

// Nothing calls the `main` of an example here.
#![allow(dead_code, unreachable_pub)]

#[path = "../../src/client/examples/lock.rs"]
mod lock;
#[path = "../../src/client/examples/put_get.rs"]
mod put_get;
#[path = "../../src/client/examples/transaction.rs"]
mod transaction;
#[path = "../../src/client/examples/watch.rs"]
mod watch;

use quorate_client::Kv;
use quorate_client::kv::ReadOptions;
use quorate_client::types::Timestamp;
use tokio::time::timeout;

use crate::support::{READY, Rig};

#[tokio::test(flavor = "multi_thread")]
async fn each_example_of_the_client_works_twice() {
    let rig = Rig::start(&[]).await;
    let endpoints = rig.endpoints();
    let kv = Kv::connect(&endpoints).unwrap();
    let mut last_fence = Timestamp::ZERO;
    for _ in 0..2 {
        assert_eq!(put_get::run(&endpoints).await.unwrap().unwrap(), "hello");

        assert_eq!(transaction::run(&endpoints).await.unwrap(), (70, 130));
        let refused = transaction::transfer(&kv, "example/account/alice", "example/account/bob", 71).await;
        assert_eq!(refused.unwrap_err().to_string(), "the balance is too low");

        let changes = timeout(READY, watch::run(&endpoints)).await.unwrap().unwrap();
        assert_eq!(
            changes,
            ["put example/job/1 waiting", "put example/job/1 running", "delete example/job/1"]
        );

        let fence = lock::run(&endpoints).await.unwrap();
        assert!(fence > last_fence, "fence {fence} after {last_fence}");
        last_fence = fence;
        let report = kv.get("example/report".into(), ReadOptions::default()).await.unwrap().found.unwrap();
        assert_eq!(report.value, "done");
        assert!(report.version > fence, "the report was written before the lock was taken");
        assert_eq!(kv.get("example/lock".into(), ReadOptions::default()).await.unwrap().found, None);
    }
}
