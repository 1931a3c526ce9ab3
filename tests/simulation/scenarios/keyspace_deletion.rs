//! The deletion of a keyspace beside writes, interruptions and a second command, in simulated time.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorate::client::kv::WriteOptions;
use quorate::client::{Admin, Kv};
use quorate::env::clock::Clock;
use quorate::error::{Error, Result};
use quorate::types::NodeId;
use quorate::types::keyspace::{Keyspace, KeyspaceName, Layout};
use quorate::types::overview::Arrangement;
use quorate::types::report::AFTER_0_11_FEATURE_LEVEL;
use quorate::wire::request::{AdminRequest, Call, Service, TypedRequest};
use tokio::time::{Instant, sleep, timeout};

use crate::contention::{SETTLED, client};
use crate::levels::simulated;
use crate::simulation::cluster::{Cluster, EPOCH_MS};
use crate::simulation::net::CLIENTS;
use crate::time_limits::{NODES, PATIENCE, kill};

/// As in the library.
const ATTEMPT: Duration = Duration::from_secs(2);
/// The moments of a deletion at which something else happens. There are more than it has messages in a row.
const MOMENTS: u32 = 20;

#[derive(Debug, Clone, Copy)]
enum Disturbance {
    /// Only the write.
    None,
    SecondCommand,
    KilledCommand,
    /// The node that the command has asked.
    RestartedCoordinator,
    /// The node that gets the write.
    RestartedNode,
}

#[test]
fn a_deletion_of_a_keyspace_leaves_no_key_whatever_happens_at_any_step() {
    use Disturbance::{KilledCommand, RestartedCoordinator, RestartedNode, SecondCommand};
    for disturbance in [Disturbance::None, SecondCommand, KilledCommand, RestartedCoordinator, RestartedNode]
    {
        simulated(async |cluster| {
            let clock = Clock::virtual_from(EPOCH_MS, 0);
            let name = create(cluster, &clock, "undisturbed").await;
            let began = Instant::now();
            delete_once(cluster, NODES[0], &name).await.unwrap();
            let whole = began.elapsed();

            let mut deleted = 0;
            for moment in 0..=MOMENTS {
                let name = create(cluster, &clock, &format!("k{moment}")).await;
                let delay = whole * 5 / 4 * moment / MOMENTS;
                deleted += u32::from(is_deleted_despite(cluster, &clock, &name, disturbance, delay).await);
            }
            assert!(
                (1..=MOMENTS).contains(&deleted),
                "{disturbance:?}: {deleted} deletions, so the moments miss some steps"
            );
        });
    }
}

/// Disturbs a deletion after `delay`, writes a key, and then repeats the command. Exactly one of write and deletion must succeed.
async fn is_deleted_despite(
    cluster: &mut Cluster,
    clock: &Clock,
    name: &KeyspaceName,
    disturbance: Disturbance,
    delay: Duration,
) -> bool {
    let first = match disturbance {
        Disturbance::KilledCommand => {
            let handler: Arc<dyn Service> = Arc::new(cluster.net.handler(NODES[0]));
            tokio::spawn(handler.ask(deletion(name)))
        }
        Disturbance::None
        | Disturbance::SecondCommand
        | Disturbance::RestartedCoordinator
        | Disturbance::RestartedNode => tokio::spawn(delete_once(cluster, NODES[0], name)),
    };
    let mut commands = vec![first];
    sleep(delay).await;
    match disturbance {
        Disturbance::None => {}
        Disturbance::SecondCommand => commands.push(tokio::spawn(delete_once(cluster, NODES[2], name))),
        Disturbance::KilledCommand => commands[0].abort(),
        Disturbance::RestartedCoordinator => restart(cluster, NODES[0]),
        Disturbance::RestartedNode => restart(cluster, NODES[1]),
    }

    let written = put(cluster, clock, NODES[1], name).await;
    let has_succeeded = join_all(commands).await.iter().any(|answer| matches!(answer, Ok(Ok(()))));
    let repeated = delete(cluster, clock, name).await;

    let case = format!("{disturbance:?} after {delay:?}: {written:?}, {repeated:?}");
    if written.is_ok() {
        assert!(!has_succeeded && repeated.is_err(), "a deleted keyspace has an acknowledged write: {case}");
        assert!(repeated.unwrap_err().to_string().contains("contains keys"), "{case}");
    } else {
        assert!(matches!(written, Err(Error::NoKeyspace { .. })) && repeated.is_ok(), "{case}");
    }

    for node in NODES {
        assert_eq!(put(cluster, clock, node, name).await, written, "at {node}: {case}");
    }
    written.is_err()
}

#[test]
fn a_silent_or_earlier_node_prevents_a_deletion_and_the_keyspace_stays_open() {
    simulated(async |cluster| {
        let clock = Clock::virtual_from(EPOCH_MS, 0);
        cluster
            .net
            .change(|links| links.earlier = NODES.map(|node| (node, AFTER_0_11_FEATURE_LEVEL - 1)).into());
        let name = create(cluster, &clock, "orders").await;
        let refusal = delete_once(cluster, NODES[0], &name).await.unwrap_err().to_string();
        assert!(refusal.contains("has an earlier release"), "{refusal}");

        cluster.net.change(|links| links.earlier.clear());
        sleep(SETTLED).await;
        kill(cluster, NODES[2]);
        sleep(SETTLED).await;
        let refusal = delete_once(cluster, NODES[0], &name).await.unwrap_err().to_string();
        assert!(refusal.contains("node n3 is unavailable"), "{refusal}");
        timeout(ATTEMPT / 2, put(cluster, &clock, NODES[1], &name)).await.unwrap().unwrap();
    });
}

/// Returns when all nodes know the keyspace, and it has its shard.
async fn create(cluster: &Cluster, clock: &Clock, name: &str) -> KeyspaceName {
    let keyspace = Keyspace::new(name.parse().unwrap(), None, Layout::Ordered).unwrap();
    let admin = Admin::new(client(&NODES, cluster, clock));
    admin.arrange(Arrangement::CreateKeyspace(keyspace.clone()), Some(PATIENCE)).await.unwrap();
    sleep(SETTLED).await;
    keyspace.name
}

async fn delete(cluster: &Cluster, clock: &Clock, name: &KeyspaceName) -> Result<()> {
    let admin = Admin::new(client(&NODES, cluster, clock));
    admin.arrange(Arrangement::DeleteKeyspace { name: name.clone() }, Some(PATIENCE)).await
}

fn delete_once(
    cluster: &Cluster,
    node: NodeId,
    name: &KeyspaceName,
) -> impl Future<Output = Result<()>> + use<> {
    cluster.net.channel(CLIENTS).node(node).ask(deletion(name))
}

fn deletion(name: &KeyspaceName) -> Call<TypedRequest<(), AdminRequest>> {
    let request = AdminRequest::arrange(Arrangement::DeleteKeyspace { name: name.clone() });
    Call { request, deadline: ATTEMPT, forwarded: false, cluster: None }
}

async fn put(cluster: &Cluster, clock: &Clock, node: NodeId, name: &KeyspaceName) -> Result<()> {
    let kv = Kv::new(client(&[node], cluster, clock)).within(name.clone());
    let options = WriteOptions { deadline: Some(PATIENCE), ..WriteOptions::default() };
    kv.put("a".into(), "1".into(), options).await.map(drop)
}

fn restart(cluster: &mut Cluster, node: NodeId) {
    kill(cluster, node);
    cluster.start(node);
}
