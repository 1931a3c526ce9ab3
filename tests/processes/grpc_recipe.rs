//! The manual's recipe for plain gRPC, with generated stubs, while leaders are killed.

use std::fs;
use std::process::Stdio;

use quorate::client::testing::Cluster;
use tokio::process::Command;
use tokio::time::timeout;

use crate::support::manual::{blocks, read, root};
use crate::support::{self, READY, machine, try_run, until};

#[tokio::test(flavor = "multi_thread")]
async fn the_recipe_counts_and_watches_exactly_through_three_kills_of_the_leader() {
    let Ok(python) = std::env::var("QUORATE_PYTHON") else {
        return support::skip("the recipe for gRPC", "QUORATE_PYTHON names no Python");
    };
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("recipe.py"), blocks(&read("docs/clients.md"), "python")[1]).unwrap();
    let generate = r#""$0" -m grpc_tools.protoc -I proto --python_out="$1" --grpc_python_out="$1" proto/quorate/v1/*.proto"#;
    let generated =
        Command::new("sh").args(["-c", generate, &python]).arg(dir.path()).current_dir(root()).status();
    assert!(generated.await.unwrap().success());

    let _permit = machine::take_permit();
    let cluster = Cluster::start_program(env!("CARGO_BIN_EXE_quorate"), 3).await.unwrap();
    let mut command = Command::new(python);
    command.args(["-c", include_str!("grpc_recipe.py")]).current_dir(dir.path());
    command.env("QUORATE_ENDPOINTS", cluster.endpoints()).env("no_proxy", "127.0.0.1");
    let counter = command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();

    for _ in 0..3 {
        wait_for_additions(&cluster).await;
        let killed = cluster.kill_leader("count").await.unwrap();
        wait_for_additions(&cluster).await;
        cluster.restart(&killed).await.unwrap();
    }

    // This closes the input, which ends the additions.
    let output = timeout(2 * READY, counter.wait_with_output()).await.unwrap().unwrap();
    assert!(output.status.success());
    let stored = support::run(cluster.endpoints(), "get count").await;
    assert_eq!(String::from_utf8(output.stdout).unwrap().trim(), stored.trim());
    println!("{} additions", stored.trim());
}

async fn wait_for_additions(cluster: &Cluster) {
    let mut first = None;
    until("the counter rises", async || {
        let Ok(text) = try_run(cluster.endpoints(), "get count").await else { return false };
        let count: u64 = text.trim().parse().unwrap();
        count >= *first.get_or_insert(count) + 100
    })
    .await;
}
