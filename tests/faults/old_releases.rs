//! A cluster from before 8c7a7db is not upgraded node by node, but by stopping all nodes. `tests/upgrade COMMIT` runs this.

use std::fs;
use std::path::Path;

use quorate::commands::common::failure::EXIT_BAD_INPUT;

use crate::support::{READY, Rig, run};
use crate::upgrade::{check_commands, earlier_program};

const ALL: [usize; 3] = [0, 1, 2];

#[tokio::test(flavor = "multi_thread")]
async fn a_node_is_refused_unchanged_until_all_nodes_are_stopped() {
    let Some(earlier) = earlier_program() else {
        return;
    };
    let directory = tempfile::tempdir().unwrap();
    let mut rig = Rig::new(&earlier, directory.path(), &[]);
    rig.processes.start_all().unwrap();
    rig.ready(&ALL).await;
    run(&rig.endpoints(), "put greeting hello").await;

    rig.processes.terminate(0, READY).await.unwrap();
    let identity = rig.processes.data(0).join("identity");
    let before = fs::read(&identity).unwrap();
    rig.processes.use_binary(Path::new(env!("CARGO_BIN_EXE_quorate")));
    rig.processes.start(0).unwrap();
    let ended = rig.processes.wait_exit(0, READY).await.unwrap();
    let log = rig.processes.log(0);
    assert_eq!(ended.code(), Some(EXIT_BAD_INPUT.into()), "{log}");
    assert!(log.contains("Upgrade all nodes to 8c7a7db first"), "{log}");
    assert_eq!(fs::read(&identity).unwrap(), before);

    for node in [1, 2] {
        rig.processes.terminate(node, READY).await.unwrap();
    }
    rig.processes.start_all().unwrap();
    rig.ready(&ALL).await;
    assert_eq!(run(&rig.endpoints(), "get greeting").await.trim(), "hello");
    check_commands(&earlier, &rig.endpoints()).await;
}
