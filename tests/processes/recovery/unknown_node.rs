//! All cases of a recovery through n1, which was down while n4 joined and took over the only shard.

use quorate::testkit::processes::{Processes, TOKEN};
use quorate::testkit::relay::{Link, Relay, Rule};
use serde_json::json;

use self::{Address::*, NodeState::*, Verdict::*};
use super::{RECOVER, plan};
use crate::support::{self, READY, Rig, run, try_run, until};

const SURVIVOR: usize = 0;
const UNKNOWN: usize = 3;

/// Where n1 returns.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Address {
    Same,
    New,
}

/// The states of n4, in the order in which it enters them.
#[derive(Debug, Clone, Copy, PartialEq)]
enum NodeState {
    CutOff,
    Paused,
    Down,
    Starting,
    Running,
}

#[derive(Debug, PartialEq)]
enum Verdict {
    RefusedAsSilent,
    RefusedAsUnknown,
    /// No program can know of n4, and the plan says that no such node may exist.
    RequiresAbsence,
    /// The plan keeps n4 and its shard.
    Included,
}

/// The verdicts with n4 in `--endpoints`, and without it.
const CASES: [(Address, NodeState, [Verdict; 2]); 10] = [
    (Same, CutOff, [RefusedAsUnknown, RequiresAbsence]),
    (Same, Paused, [RefusedAsSilent, RequiresAbsence]),
    (Same, Down, [RefusedAsSilent, RequiresAbsence]),
    (Same, Starting, [RefusedAsSilent, RequiresAbsence]),
    (Same, Running, [Included, Included]),
    (New, CutOff, [RefusedAsUnknown, RequiresAbsence]),
    (New, Paused, [RefusedAsSilent, RequiresAbsence]),
    (New, Down, [RefusedAsSilent, RequiresAbsence]),
    (New, Starting, [RefusedAsSilent, RequiresAbsence]),
    (New, Running, [RefusedAsUnknown, RequiresAbsence]),
];

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_refuses_or_includes_an_unknown_node_or_requires_its_absence() {
    for address in [Same, New] {
        let mut rig = lose_majority(address).await;
        for (_, state, expected) in CASES.into_iter().filter(|case| case.0 == address) {
            enter(&mut rig, state, address).await;
            let survivor = rig.processes.client_address(SURVIVOR);
            // These include the silent addresses of the lost nodes.
            let all = rig.endpoints();
            let (named, unnamed) = tokio::join!(verdict(&all), verdict(&survivor));
            assert_eq!([named, unnamed], expected, "{address:?} {state:?}");
        }

        if address == New {
            restart_with_join(&mut rig);
            wait_included(&rig).await;
        }
        let all = rig.endpoints();
        run(&all, &plan(&all).await.1).await;
        assert_one_group(&rig).await;
    }
}

/// Leaves n1 and n4 running, and cut off from each other.
async fn lose_majority(address: Address) -> Rig {
    let make = |options| {
        let mut processes = Processes::behind(Relay::new(1), options).unwrap();
        processes.use_faults_files();
        processes
    };
    let mut rig = Rig::start_with(3, &[], make).await;
    support::pause_placement(&rig.nodes).await;
    rig.processes.kill(SURVIVOR).unwrap();

    assert_eq!(rig.add(TOKEN), UNKNOWN);
    rig.processes.start(UNKNOWN).unwrap();
    rig.ready(&[UNKNOWN]).await;
    let unknown = rig.processes.client_address(UNKNOWN);
    for (change, node) in [("add", "n4"), ("remove", "n1"), ("remove", "n2"), ("remove", "n3")] {
        run(&unknown, &format!("shard {change}-replica s1 --node {node} --timeout {}s", READY.as_secs()))
            .await;
    }
    rig.processes.kill_these(&[1, 2]).unwrap();

    rig.processes.relay().unwrap().set(&Link::between(&[SURVIVOR], &[UNKNOWN]), Rule::CUT);
    start_survivor(&mut rig, address).await;
    rig
}

async fn start_survivor(rig: &mut Rig, address: Address) {
    if address == New {
        rig.processes.change_ports(SURVIVOR).unwrap();
    }
    rig.processes.start(SURVIVOR).unwrap();
    let survivor = rig.processes.client_address(SURVIVOR);
    until("n1 answers", async || try_run(&survivor, RECOVER).await.is_ok()).await;
}

async fn enter(rig: &mut Rig, state: NodeState, address: Address) {
    match state {
        CutOff => {}
        Paused => rig.processes.pause(UNKNOWN).unwrap(),
        Down => rig.processes.kill(UNKNOWN).unwrap(),
        Starting => {
            rig.processes.relay().unwrap().heal();
            restart_with_sync_delay(rig, 600_000);
        }
        Running if address == Same => {
            restart_and_write(rig).await;
            wait_included(rig).await;
        }
        // At its start, n4 gets the present address of n1 in `--join`. So n1 moves again.
        Running => {
            rig.processes.kill(SURVIVOR).unwrap();
            restart_and_write(rig).await;
            start_survivor(rig, New).await;
        }
    }
}

async fn restart_and_write(rig: &mut Rig) {
    restart_with_sync_delay(rig, 0);
    let unknown = rig.processes.client_address(UNKNOWN);
    until("n4 accepts writes", async || try_run(&unknown, "put k of-n4").await.is_ok()).await;
}

fn restart_with_sync_delay(rig: &mut Rig, delay_ms: u64) {
    rig.processes.kill(UNKNOWN).unwrap();
    let faults = json!({ "sync_delay_ms": delay_ms });
    std::fs::write(rig.processes.faults_file(UNKNOWN), faults.to_string()).unwrap();
    rig.processes.start(UNKNOWN).unwrap();
}

/// Follows the advice of the refusal.
fn restart_with_join(rig: &mut Rig) {
    let join = rig.processes.node_address(UNKNOWN);
    rig.processes.kill(SURVIVOR).unwrap();
    rig.processes.set_arguments(SURVIVOR, &["--join", &join]);
    rig.processes.start(SURVIVOR).unwrap();
}

async fn wait_included(rig: &Rig) {
    let survivor = &rig.processes.client_address(SURVIVOR);
    until("n1 knows n4", async || try_run(survivor, RECOVER).await.is_ok_and(|plan| includes_n4(&plan)))
        .await;
}

fn includes_n4(plan: &str) -> bool {
    plan.contains("only these nodes: n1, n4.") && !plan.contains("\ns1 ")
}

async fn verdict(endpoints: &str) -> Verdict {
    match try_run(endpoints, RECOVER).await {
        Err((3, error)) if error.contains("no node in --lost is known to have that address") => {
            RefusedAsSilent
        }
        Err((3, error)) if error.contains("Restart n1 with --join") => RefusedAsUnknown,
        Ok(plan) if includes_n4(&plan) => Included,
        Ok(plan) if plan.contains("only these nodes: n1.") && plan.contains("No other node") => {
            RequiresAbsence
        }
        other => panic!("{other:?}"),
    }
}

/// Of two puts of the same absent key through both nodes, only the first succeeds.
async fn assert_one_group(rig: &Rig) {
    let [survivor, unknown] = [SURVIVOR, UNKNOWN].map(|node| rig.processes.client_address(node));
    assert_eq!(run(&survivor, "get k --timeout 60s").await, "of-n4");

    run(&survivor, "cas both first --expect-absent").await;
    try_run(&unknown, "cas both second --expect-absent").await.unwrap_err();
    assert_eq!(run(&unknown, "get both").await, "first");
}
