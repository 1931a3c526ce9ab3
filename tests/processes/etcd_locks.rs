//! Writes, locks, leases and watches of the etcd API while leaders are killed, suspended or isolated: two clients never
//! hold a lock at once, no lease ends early, and a watch reports every change once and in order.

#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::join_all;
use futures::stream;
use quorate::testkit::processes::Processes;
use quorate::testkit::relay::{Link, Relay, Rule};
use quorate::wire::proto::etcd::lease_client::LeaseClient;
use quorate::wire::proto::etcd::maintenance_client::MaintenanceClient;
use quorate::wire::proto::etcd::{
    Event, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
    StatusRequest,
};
use quorate::wire::proto::etcd_lock::LockRequest;
use quorate::wire::proto::etcd_lock::lock_client::LockClient;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use crate::etcd::{connect, newest, open_watch, start_with, write};
use crate::support::{Rig, until};

const CLIENTS: usize = 6;
const KILLS: usize = 3;
/// Longer than the election of another leader.
const ABSENCE: Duration = Duration::from_secs(3);
/// A lock that is not acquired in this time is given up.
const LOCK_MAX: Duration = Duration::from_secs(10);
/// The lease that is renewed, and its time to live.
const LEASE_ID: i64 = 7;
const LEASE_TTL: Duration = Duration::from_secs(2);
/// A renewal that takes longer is repeated at the next node.
const RENEWAL_MAX: Duration = Duration::from_millis(300);
/// No client holds the lock.
const FREE: usize = usize::MAX;

/// Takes the lock again and again, each time with a new lease. Returns how often it has held the lock.
async fn compete(
    addresses: Vec<String>,
    client: usize,
    holder: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
) -> usize {
    let (mut held, mut attempt) = (0, client);
    while !stop.load(Ordering::Relaxed) {
        attempt += 1;
        let channel = connect(&addresses[attempt % addresses.len()]).await;
        let mut leases = LeaseClient::new(channel.clone());
        let Ok(lease) = leases.lease_grant(LeaseGrantRequest { ttl: 60, id: 0 }).await else { continue };
        let lease = lease.into_inner().id;
        let request = LockRequest { name: "job".into(), lease };
        if let Ok(Ok(_)) = timeout(LOCK_MAX, LockClient::new(channel).lock(request)).await {
            assert_eq!(holder.swap(client, Ordering::SeqCst), FREE, "two clients hold the lock");
            sleep(Duration::from_millis(3)).await;
            assert_eq!(holder.swap(FREE, Ordering::SeqCst), client, "two clients hold the lock");
            held += 1;
        }
        revoke(&addresses, lease).await;
    }
    held
}

/// Ends a lease at any node.
async fn revoke(addresses: &[String], id: i64) {
    for address in addresses.iter().cycle() {
        let mut leases = LeaseClient::new(connect(address).await);
        match leases.lease_revoke(LeaseRevokeRequest { id }).await {
            Ok(_) => return,
            Err(status) if status.message().ends_with("lease not found") => return,
            Err(_) => sleep(Duration::from_millis(20)).await,
        }
    }
}

/// Renews a lease at all nodes in turn. It must live for its whole time after each answered renewal. Returns the number
/// of these.
async fn keep_lease(addresses: Vec<String>, stop: Arc<AtomicBool>) -> usize {
    let (mut renewals, mut renewed) = (0, None::<Instant>);
    for address in addresses.iter().cycle().take_while(|_| !stop.load(Ordering::Relaxed)) {
        let sent = Instant::now();
        match timeout(RENEWAL_MAX, renew(address)).await {
            Ok(Ok(0)) => {
                let is_early = renewed.is_some_and(|renewed| renewed.elapsed() < LEASE_TTL);
                assert!(!is_early, "the lease has ended {:?} after a renewal", renewed.unwrap().elapsed());
                let mut leases = LeaseClient::new(connect(address).await);
                let grant = LeaseGrantRequest { ttl: LEASE_TTL.as_secs() as i64, id: LEASE_ID };
                if let Ok(Ok(_)) = timeout(RENEWAL_MAX, leases.lease_grant(grant)).await {
                    renewed = Some(sent);
                }
            }
            Ok(Ok(_left)) => {
                renewed = Some(sent);
                renewals += 1;
            }
            Ok(Err(_)) | Err(_) => {}
        }
        sleep(Duration::from_millis(50)).await;
    }
    renewals
}

/// The new time to live; 0 if there is no such lease.
async fn renew(address: &str) -> Result<i64, Status> {
    let mut leases = LeaseClient::new(connect(address).await);
    let renewal = stream::iter([LeaseKeepAliveRequest { id: LEASE_ID }]);
    let renewed = leases.lease_keep_alive(renewal).await?.into_inner().message().await?;
    renewed.map(|renewed| renewed.ttl).ok_or_else(|| Status::unavailable("no answer"))
}

/// Follows all changes at one node up to revision `last`. Continues after the last event when the node was killed.
async fn follow(address: String, last: Arc<AtomicI64>) -> Vec<Event> {
    let mut events = Vec::new();
    loop {
        let Ok(mut responses) = open_watch(&address, newest(&events) + 1).await else { continue };
        loop {
            if newest(&events) >= last.load(Ordering::Relaxed) {
                return events;
            }
            match timeout(Duration::from_millis(100), responses.message()).await {
                Ok(Ok(Some(response))) => {
                    assert!(!response.canceled, "{response:?}");
                    events.extend(response.events);
                }
                Ok(Ok(None) | Err(_)) => break,
                Err(_idle) => {}
            }
        }
    }
}

/// The node that leads the keyspace.
async fn leader(addresses: &[String]) -> usize {
    for (node, address) in addresses.iter().enumerate().cycle() {
        let mut maintenance = MaintenanceClient::new(connect(address).await);
        if let Ok(status) = maintenance.status(StatusRequest {}).await {
            let status = status.into_inner();
            if status.header.unwrap().member_id == status.leader {
                return node;
            }
        }
    }
    unreachable!("the list of nodes is repeated")
}

/// Runs clients of all kinds while `disturb` disturbs the nodes, and checks what they have seen.
async fn check_clients(disturb: impl AsyncFnOnce(&mut Rig, &[String])) {
    let mut rig = start_with(3, |options| Processes::behind(Relay::new(3), options).unwrap()).await;
    let addresses: Vec<String> = (0..3).map(|node| rig.processes.etcd_address(node)).collect();
    let last = Arc::new(AtomicI64::new(i64::MAX));
    let followers = addresses.iter().map(|address| tokio::spawn(follow(address.clone(), last.clone())));
    let followers: Vec<_> = followers.collect();
    let (holder, stop) = (Arc::new(AtomicUsize::new(FREE)), Arc::new(AtomicBool::new(false)));
    let clients = (0..CLIENTS)
        .map(|client| tokio::spawn(compete(addresses.clone(), client, holder.clone(), stop.clone())));
    let clients: Vec<_> = clients.collect();
    let writers = addresses.iter().enumerate();
    let writers = writers.map(|(writer, address)| tokio::spawn(write(address.clone(), writer, stop.clone())));
    let writers: Vec<_> = writers.collect();
    let lease = tokio::spawn(keep_lease(addresses.clone(), stop.clone()));
    disturb(&mut rig, &addresses).await;
    stop.store(true, Ordering::Relaxed);
    let held: Vec<usize> = join_all(clients).await.into_iter().map(Result::unwrap).collect();
    assert!(held.iter().all(|held| *held > 0), "{held:?}");
    let written: Vec<_> = join_all(writers).await.into_iter().flat_map(Result::unwrap).collect();
    let renewals = lease.await.unwrap();
    assert!(renewals > 10, "{renewals} renewals");

    let mut leases = LeaseClient::new(connect(&addresses[0]).await);
    let granted = leases.lease_grant(LeaseGrantRequest { ttl: 60, id: 0 }).await.unwrap().into_inner();
    let newest = granted.header.unwrap().revision;
    last.store(newest, Ordering::Relaxed);
    for (address, events) in addresses.iter().zip(join_all(followers).await) {
        // Each write and each change of a lock is one revision with one event.
        let changed: Vec<_> = events.unwrap().into_iter().map(|event| event.kv.unwrap()).collect();
        let revisions = changed.iter().map(|kv| kv.mod_revision);
        assert!(revisions.eq(2..=newest), "{address} has missed a change or reported one twice");
        let is_reported = |(key, revision): &(_, i64)| changed[*revision as usize - 2].key == *key;
        assert!(written.iter().all(is_reported), "{address} has not reported an acknowledged write");
    }
    let (held, written) = (held.iter().sum::<usize>(), written.len());
    println!("{held} times a lock was held, {written} writes, {renewals} renewals, {newest} revisions");
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_never_overlap_and_watches_miss_nothing_when_leaders_are_killed() {
    check_clients(async |rig, addresses| {
        for _ in 0..KILLS {
            sleep(Duration::from_millis(1_500)).await;
            let leader = leader(addresses).await;
            rig.processes.kill(leader).unwrap();
            sleep(Duration::from_millis(1_500)).await;
            rig.processes.start(leader).unwrap();
            rig.ready(&[0, 1, 2]).await;
        }
    })
    .await;
}

/// Such a leader continues in the middle of its work, and does not know that there is another one.
#[tokio::test(flavor = "multi_thread")]
async fn locks_never_overlap_and_watches_miss_nothing_when_leaders_are_suspended_or_isolated() {
    check_clients(async |rig, addresses| {
        sleep(Duration::from_secs(1)).await;
        let suspended = leader(addresses).await;
        rig.processes.pause(suspended).unwrap();
        sleep(ABSENCE).await;
        rig.processes.resume(suspended).unwrap();
        rig.ready(&[0, 1, 2]).await;

        sleep(Duration::from_secs(1)).await;
        let isolated = leader(addresses).await;
        let others = [(isolated + 1) % 3, (isolated + 2) % 3];
        let relay = rig.processes.relay().unwrap();
        // Clients still reach it.
        relay.set(&Link::between(&[isolated], &others), Rule::CUT);
        sleep(ABSENCE).await;
        relay.heal();
        rig.ready(&[0, 1, 2]).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_restart_does_not_begin_a_lease_again() {
    const TTL_S: i64 = 1_200;
    const PASSED_S: i64 = 8;
    let _alone = crate::support::machine::take_all_permits();
    let mut rig = start_with(3, |options| Processes::new(options).unwrap()).await;
    let addresses: Vec<String> = (0..3).map(|node| rig.processes.etcd_address(node)).collect();
    let has_passed = async |node: usize| {
        let mut leases = LeaseClient::new(connect(&addresses[node]).await);
        let time = leases.lease_time_to_live(LeaseTimeToLiveRequest { id: LEASE_ID, keys: false }).await;
        time.is_ok_and(|time| (1..=TTL_S - PASSED_S).contains(&time.into_inner().ttl))
    };
    let mut leases = LeaseClient::new(connect(&addresses[0]).await);
    leases.lease_grant(LeaseGrantRequest { ttl: TTL_S, id: LEASE_ID }).await.unwrap();
    drop(leases);
    until("a part of the time has passed", async || has_passed(0).await).await;

    for node in 0..3 {
        assert!(rig.processes.terminate(node, Duration::from_secs(60)).await.unwrap().success());
        let stopped = Instant::now();
        until("the lease has its time", async || has_passed((node + 1) % 3).await).await;
        assert!(stopped.elapsed().as_secs() < PASSED_S as u64 / 2, "the time of the lease has begun again");

        rig.processes.start(node).unwrap();
        rig.ready(&[0, 1, 2]).await;
    }
}
