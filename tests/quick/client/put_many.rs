//! `Kv::put_many`.

use std::collections::HashSet;

use quorate::types::key::VALUE_BYTES_MAX;
use quorate::types::keyspace::{Buckets, Definition, Keyspace, Layout};

use super::*;

fn pair(key: u64, value: u64) -> (Bytes, Bytes) {
    (format!("k{key}").into(), value.to_string().into())
}

fn create_hash_keyspace(cluster: &Cluster) -> Keyspace {
    let layout = Layout::Hash(Buckets::of(None, None));
    let keyspace = Keyspace::new("users".parse().unwrap(), None, layout).unwrap();
    cluster.state().keyspaces.push(Definition { keyspace: keyspace.clone(), retired: false });
    keyspace
}

#[tokio::test(start_paused = true)]
async fn pairs_share_writes_and_keep_their_order_despite_a_split_and_bad_pairs() {
    let cluster = Cluster::new();
    let keyspace = create_hash_keyspace(&cluster);
    cluster.split(keyspace.with_prefix(&[0, 128]));
    // The first pair of k7 is sent again after a timeout. The second one must wait for that.
    cluster.state().hang_value = Some("7".into());
    let (splitting, border) = (cluster.clone(), keyspace.with_prefix(&[0, 64]));
    let pairs = (0..6_000).map(move |number| match number {
        1_500 => pair(7, number),
        2_000 => (Bytes::new(), Bytes::new()),
        3_000 => ("large".into(), vec![0_u8; VALUE_BYTES_MAX + 1].into()),
        5_000 => {
            splitting.split(border.clone());
            pair(number, number)
        }
        _ => pair(number, number),
    });
    let users = all(&cluster).within(keyspace.name.clone());
    let kv = users.clone();
    let report = tokio::spawn(async move { kv.put_many(pairs, None).await }).await.unwrap().unwrap_err();

    let failed: Vec<u64> = report.failed.iter().map(|failed| failed.index).collect();
    assert_eq!((report.stored, failed, &report.stopped), (5_998, vec![2_000, 3_000], &None));
    assert_eq!(get(&users, "k7").await, Ok(Some("1500".into())));
    assert_eq!(cluster.state().versions.len(), 5_998);
    let writes: HashSet<RequestId> = cluster.state().versions.iter().map(|(_, id)| *id).collect();
    assert!(writes.len() < 3_000, "{} writes", writes.len());
}

#[tokio::test(start_paused = true)]
async fn an_unknown_outcome_stops_the_call_and_the_report_is_enough_to_continue() {
    let cluster = Cluster::new();
    let users = all(&cluster).within(create_hash_keyspace(&cluster).name);
    let mut pairs = (0..3_000).map(|number| pair(number % 100, number));
    assert_eq!(users.put_many(pairs.by_ref().take(200), None).await, Ok(200));

    cluster.state().every_write = Some(Fault::LoseAnswer);
    let started = Instant::now();
    let report = *users.put_many(&mut pairs, None).await.unwrap_err();
    assert!(started.elapsed() < Duration::from_secs(11));
    assert_eq!((report.taken, report.stored, report.failed.len()), (1_024, 0, 0));
    assert!(report.to_string().contains("1024 unknown, 0 remaining"), "{report}");

    cluster.state().every_write = None;
    let versions = cluster.state().versions.len();
    for unknown in report.unknown {
        let options = WriteOptions { id: unknown.id, deadline: None };
        users.write(Vec::new(), unknown.operations, options).await.unwrap();
    }
    assert_eq!(cluster.state().versions.len(), versions);
    assert_eq!(get(&users, "k0").await, Ok(Some("1200".into())));

    assert_eq!(users.put_many(report.remaining.into_iter().chain(pairs), None).await, Ok(1_776));
    assert_eq!(get(&users, "k0").await, Ok(Some("2900".into())));
}

#[tokio::test(start_paused = true)]
async fn endless_pairs_take_one_deadline_without_a_cluster_and_none_without_their_keyspace() {
    let cluster = Cluster::new();
    let mut pairs = (0..u64::MAX).map(|number| pair(number, number));
    let missing = all(&cluster).within("missing".parse().unwrap());
    let report = missing.put_many(&mut pairs, None).await.unwrap_err();
    assert_eq!((report.taken, &report.stopped), (0, &Some(Error::NoKeyspace { name: "missing".into() })));

    cluster.state().down.extend([1, 2, 3]);
    let started = Instant::now();
    let report = all(&cluster).put_many(&mut pairs, None).await.unwrap_err();
    assert!(started.elapsed() < Duration::from_secs(11));
    assert!(matches!(report.stopped, Some(Error::Unavailable { .. })), "{report}");
    let taken: Vec<_> = (0..report.taken).map(|number| pair(number, number)).collect();
    assert_eq!(report.remaining, taken);
}
