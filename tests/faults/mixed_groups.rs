//! Groups with replicas of this and of an earlier release, whose Raft libraries may differ. While clients write, the leadership
//! goes both ways, leaders of both releases are killed during changes of the voters, and a replica is moved.

use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate::client::Admin;
use quorate::error::Error;
use quorate::testkit::processes::TOKEN;
use quorate::types::{GroupId, NodeId, ShardId};
use tokio::time::sleep;

use crate::support;
use crate::support::{READY, Rig, run, until};
use crate::upgrade::earlier_program;

const SHARD: ShardId = ShardId(1);
const EARLIER: usize = 0;
const UPGRADED: usize = 1;
/// Runs the earlier release. Its replica is removed and added again.
const THIRD: usize = 2;
/// With these, no election times out on a busy machine.
const LONG_TIMEOUTS: &[&str] =
    &["--heartbeat-interval=400ms", "--election-timeout-min=2s", "--election-timeout-max=2500ms"];

#[tokio::test(flavor = "multi_thread")]
async fn leaders_and_voters_change_in_a_group_of_two_releases() {
    let Some(earlier) = earlier_program() else {
        return;
    };
    let directory = tempfile::tempdir().unwrap();
    let mut rig = Rig::new(&earlier, directory.path(), &[support::SMALL_LOG, LONG_TIMEOUTS].concat());
    rig.processes.start_all().unwrap();
    rig.ready(&[EARLIER, UPGRADED, THIRD]).await;
    support::pause_placement(&rig.nodes).await;
    let writers = support::write(&rig.nodes, "mixed/", 1);
    let admin = Admin::new(rig.client(&[EARLIER, UPGRADED, THIRD]));
    let mut cluster = MixedCluster { rig, admin, earlier };
    cluster.restart(UPGRADED).await;
    for (leader, kill_after_ms) in [(EARLIER, 10), (UPGRADED, 10), (EARLIER, 40), (UPGRADED, 40)] {
        for has_third in [false, true] {
            cluster.let_lead(if leader == EARLIER { UPGRADED } else { EARLIER }).await;
            support::wait_acknowledged(&writers, 20, "before a transfer").await;
            let term = cluster.term().await;
            cluster.let_lead(leader).await;
            assert_eq!(
                cluster.term().await,
                term + 1,
                "the transfer to n{} has needed a timeout",
                leader + 1
            );
            let change = set_third(cluster.admin.clone(), has_third);
            tokio::join!(change, async {
                sleep(Duration::from_millis(kill_after_ms)).await;
                cluster.restart(leader).await;
            });
        }
    }
    cluster.move_to_new_node().await;
    support::wait_acknowledged(&writers, 20, "after the move").await;
    println!("{}", support::stop_and_verify(writers, &cluster.rig.nodes).await);
}

struct MixedCluster {
    rig: Rig,
    admin: Admin,
    earlier: PathBuf,
}

impl MixedCluster {
    async fn restart(&mut self, node: usize) {
        self.rig.processes.kill(node).unwrap();
        self.start(node).await;
    }

    async fn start(&mut self, node: usize) {
        let is_earlier = [EARLIER, THIRD].contains(&node);
        let program = if is_earlier { &self.earlier } else { Path::new(env!("CARGO_BIN_EXE_quorate")) };
        self.rig.processes.use_binary(program);
        self.rig.processes.start(node).unwrap();
        self.rig.ready(&[node]).await;
    }

    async fn let_lead(&self, node: usize) {
        let group = GroupId::Shard(SHARD);
        let leads = async || {
            self.admin.cluster(READY).await.is_ok_and(|status| status.leader_of(group) == Some(id(node)))
        };
        if !leads().await {
            self.admin.transfer_leader(group, Some(id(node)), Some(READY)).await.unwrap();
        }
        until("the chosen node leads", leads).await;
    }

    async fn term(&self) -> u64 {
        let status = self.admin.status_of(&self.rig.processes.client_address(UPGRADED), READY).await;
        support::shard(&status.unwrap()).term
    }

    async fn move_to_new_node(&mut self) {
        let added = self.rig.add(TOKEN);
        self.start(added).await;
        run(&self.rig.endpoints(), "placement resume").await;
        run(&self.rig.endpoints(), "shard move s1 --from n3 --to n4 --timeout 60s").await;
    }
}

/// Adds or removes the replica of [`THIRD`]. The request is repeated: it is refused while a needed voter is down.
async fn set_third(admin: Admin, is_voter: bool) {
    let node = id(THIRD);
    until("the voters have changed", async || {
        let shard = admin.shards(READY).await.unwrap().remove(0);
        let changed = match shard.shard.replica_on(node) {
            None if is_voter => admin.add_replica(SHARD, node, Some(READY)).await.map(drop),
            Some(replica) if !is_voter => {
                admin.remove_replica(SHARD, replica.id, Some(READY)).await.map(drop)
            }
            None | Some(_) => Ok(()),
        };
        assert!(matches!(changed, Ok(()) | Err(Error::Invalid { .. })), "{changed:?}");
        let is_settled = |role: &Option<String>| matches!(role.as_deref(), Some("leader" | "follower"));
        shard.replicas.len() == 2 + usize::from(is_voter)
            && shard.replicas.iter().all(|it| is_settled(&it.role))
    })
    .await;
}

fn id(node: usize) -> NodeId {
    NodeId(node as u64 + 1)
}
