//! Request ids that are used again.

#![allow(clippy::unwrap_used)]

use quorate::client::Kv;
use quorate::client::kv::{WriteOptions, Written};
use quorate::error::{Error, Result};
use quorate::types::request::{Condition, Operation};
use quorate::types::{Key, RequestId, Ttl};

use crate::support::{Rig, run};

/// Sends a write such as `expect a, put b 1`.
async fn write(kv: &Kv, text: &'static str, id: Option<RequestId>) -> Result<Written> {
    let (mut conditions, mut operations) = (Vec::new(), Vec::new());
    for part in text.split(", ") {
        let words: Vec<&'static str> = part.split(' ').collect();
        let key = Key::from(words[1]);
        match words[0] {
            "expect" => conditions.push(Condition::Exists { key }),
            "put" => operations.push(Operation::put(key, words[2].into(), None)),
            "lend" => operations.push(Operation::put(key, words[2].into(), Ttl::from_seconds(600))),
            "add" => operations.push(Operation::Add { key, amount: words[2].parse().unwrap() }),
            "delete" => operations.push(Operation::Delete { key }),
            other => panic!("{other} is no part of a write"),
        }
    }
    kv.write(conditions, operations, WriteOptions { id, deadline: None }).await
}

#[tokio::test(flavor = "multi_thread")]
async fn another_write_with_the_same_id_is_refused_and_a_repetition_is_not() {
    let rig = Rig::start(&[]).await;
    let address = rig.processes.client_address(0);
    run(&address, "shard split --at m").await;
    let kv = Kv::connect(&address).unwrap();
    for (first, others) in [
        ("put a 1", &["put a 2", "lend a 1", "delete a", "add a 5"][..]),
        ("lend a 1", &["put a 1"]),
        ("add a 2", &["add a 3", "put a 2"]),
        ("delete a", &["put a 1"]),
        ("delete absent", &["put absent 1"]),
        ("delete absent, put b 1", &["put absent 1, put b 1", "delete absent, put b 2"]),
        ("expect absent, put a 1", &["put a 1"]),
        ("add a 1, add z 1, delete y", &["add a 2, add z 1, delete y"]),
        ("delete absent, delete z", &["put absent 1, delete z"]),
    ] {
        let Written { id, outcome, .. } = write(&kv, first, None).await.unwrap();
        write(&kv, "put a 70, put b 80", None).await.unwrap();
        for other in others {
            assert_eq!(
                write(&kv, other, Some(id)).await,
                Err(Error::reused_request_id()),
                "{first}; {other}"
            );
        }
        assert_eq!(write(&kv, first, Some(id)).await.map(|again| again.outcome), Ok(outcome), "{first}");
    }
}
