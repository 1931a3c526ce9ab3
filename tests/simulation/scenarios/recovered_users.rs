//! A recovery whose survivor has missed the deletion of a user, in simulated time. `run/recovery.rs` checks the keys under faults.

use std::sync::Arc;
use std::time::Duration;

use quorate::client::Admin;
use quorate::env::clock::Clock;
use quorate::error::Result;
use quorate::types::access::{AccessChange, AccessToken, AccessUser, TokenHash};
use quorate::types::caller::Credentials;
use quorate::types::overview::Arrangement;
use quorate::types::recovery::{RecoveryReport, RecoveryRequest, UsersChoice};
use quorate::types::{GroupId, NodeId, ReplicaId};
use quorate::wire::request::{AdminRequest, Call, Recover, Service};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::contention::{SETTLED, client};
use crate::levels::simulated;
use crate::simulation::cluster::{Cluster, EPOCH_MS};
use crate::simulation::fault::Crash;
use crate::time_limits::{NODES, PATIENCE, kill, wait};

const SURVIVOR: NodeId = NODES[0];

#[derive(Debug, Clone, Copy)]
enum Disturbance {
    KilledCommand,
    RestartedSurvivor,
    SecondCommand,
}

#[test]
fn a_plan_with_users_needs_a_choice_and_a_repetition_does_not_change_it() {
    simulated(async |cluster| {
        let request = lose_majority(cluster).await;
        let refusal = recover(cluster, &request, None).await.unwrap().unwrap_err().to_string();
        assert!(refusal.contains("add --keep-users or --suspend-users"), "{refusal}");

        for choice in [UsersChoice::Keep, UsersChoice::Suspend] {
            let report = recover(cluster, &request, Some(choice)).await.unwrap().unwrap();
            assert!(report.suspended_users.is_empty());
            assert_eq!(admitted(cluster, "bob"), Ok(()));
        }
    });
}

#[test]
fn users_are_suspended_whatever_happens_at_any_step_of_a_recovery() {
    for disturbance in
        [Disturbance::KilledCommand, Disturbance::RestartedSurvivor, Disturbance::SecondCommand]
    {
        let mut has_reached_end = false;
        for step in 0.. {
            simulated(async |cluster| has_reached_end = recover_despite(cluster, disturbance, step).await);
            if has_reached_end {
                assert!(step > 3, "the recovery had only {step} steps");
                break;
            }
        }
    }
}

/// Disturbs the recovery after this number of changes in the survivor. Returns whether it has ended before.
async fn recover_despite(cluster: &mut Cluster, disturbance: Disturbance, step: usize) -> bool {
    let request = lose_majority(cluster).await;
    let suspend = |cluster: &Cluster| recover(cluster, &request, Some(UsersChoice::Suspend));
    let first = match disturbance {
        Disturbance::KilledCommand => suspend_until_aborted(cluster, &request),
        Disturbance::RestartedSurvivor | Disturbance::SecondCommand => suspend(cluster),
    };
    for _ in 0..step {
        let before = progress(cluster);
        wait(PATIENCE, || first.is_finished() || progress(cluster) != before).await;
    }

    let has_reached_end = first.is_finished();
    match disturbance {
        Disturbance::KilledCommand => first.abort(),
        Disturbance::RestartedSurvivor => {
            kill(cluster, SURVIVOR);
            cluster.start(SURVIVOR);
            wait(PATIENCE, || cluster.opened(SURVIVOR).is_some()).await;
        }
        // Either of the two can fail.
        Disturbance::SecondCommand => drop(suspend(cluster).await),
    }
    drop(first.await);

    let report = suspend(cluster)
        .await
        .unwrap()
        .unwrap_or_else(|error| panic!("{disturbance:?} at step {step}: {error}"));
    assert_eq!(report.suspended_users, ["ann", "bob"], "{disturbance:?} at step {step}");
    assert!(admitted(cluster, "bob").unwrap_err().to_string().contains("`quorate user resume bob`"));
    has_reached_end
}

/// Deletes the user bob while the survivor is down, and loses the other nodes. Returns the request with the plan.
async fn lose_majority(cluster: &mut Cluster) -> RecoveryRequest {
    sleep(SETTLED).await;
    for name in ["ann", "bob"] {
        change(cluster, AccessChange::PutUser(user(name))).await;
    }
    sleep(SETTLED).await;

    kill(cluster, SURVIVOR);
    change(cluster, AccessChange::DeleteUser(user("bob").name)).await;
    NODES[1..].iter().for_each(|node| cluster.lose(*node, Crash::Kill { kept: u64::MAX }));
    cluster.collect_ended();
    cluster.start(SURVIVOR);
    sleep(SETTLED).await;

    let request =
        RecoveryRequest { lost: vec!["n2".to_owned(), "n3".to_owned()], ..RecoveryRequest::default() };
    let plan = recover(cluster, &request, None).await.unwrap().unwrap();
    assert_eq!(plan.users, ["ann", "bob"]);
    RecoveryRequest { plan: Some(plan.plan), ..request }
}

/// What the steps of a recovery change: the members, the replicas, and the number of the users.
fn progress(cluster: &Cluster) -> (usize, Vec<(GroupId, ReplicaId)>, u64) {
    let node = cluster.opened(SURVIVOR).unwrap();
    let replicas = node.registry.groups().iter().map(|group| (group.id(), group.replica())).collect();
    (node.members.list().len(), replicas, node.access.number())
}

fn recover(
    cluster: &Cluster,
    request: &RecoveryRequest,
    users: Option<UsersChoice>,
) -> JoinHandle<Result<RecoveryReport>> {
    let admin = Admin::new(client(&[SURVIVOR], cluster, &Clock::virtual_from(EPOCH_MS, 0)));
    let request = RecoveryRequest { users, ..request.clone() };
    tokio::spawn(async move { admin.recover("n1", request, 2 * PATIENCE).await })
}

fn suspend_until_aborted(cluster: &Cluster, request: &RecoveryRequest) -> JoinHandle<Result<RecoveryReport>> {
    let request = RecoveryRequest { users: Some(UsersChoice::Suspend), ..request.clone() };
    let request = AdminRequest::recover(Recover { request, running: Vec::new() });
    let handler: Arc<dyn Service> = Arc::new(cluster.net.handler(SURVIVOR));
    let answer = handler.ask(Call { request, deadline: PATIENCE, forwarded: false, cluster: None });
    tokio::spawn(async move { Ok(*answer.await?) })
}

async fn change(cluster: &Cluster, change: AccessChange) {
    let placement = cluster.opened(NODES[1]).unwrap().placement;
    let until = Instant::now() + Duration::from_secs(30);
    placement.arrange(Arrangement::ChangeAccess(change), until).await.unwrap();
}

/// Its token is its name.
fn user(name: &str) -> AccessUser {
    AccessUser {
        name: name.parse().unwrap(),
        roles: Vec::new(),
        tokens: vec![AccessToken { hash: TokenHash::of(name), expires_ms: None }],
        certificates: Vec::new(),
        password: None,
        change: 0,
    }
}

fn admitted(cluster: &Cluster, name: &str) -> Result<()> {
    cluster.opened(SURVIVOR).unwrap().access.subject(&Credentials::Token(TokenHash::of(name))).map(drop)
}
