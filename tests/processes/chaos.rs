//! `quorate chaos` on the command line: a short run on real nodes, its report and its cleanup.

#![allow(clippy::unwrap_used)]

use crate::support;

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::sleep;

/// A debug build on a busy machine needs time for elections and syncs, so the clients must be patient.
const RUN: &[&str] = &["--duration=15s", "--seed=11", "--faults=kill,pause,isolate-leader", "--rate=300"];

#[tokio::test]
async fn a_short_run_succeeds_and_leaves_only_its_report() {
    let _alone = support::machine::take_all_permits();
    let dir = tempfile::tempdir().unwrap();
    let (path, flags) = (dir.path().to_owned(), [RUN, &["--output=json", "--report=r.html"]].concat());
    let running = spawn_blocking(move || chaos(&path, &flags));
    let mut stream_requests = 0;
    while stream_requests == 0 && !running.is_finished() {
        sleep(Duration::from_millis(500)).await;
        for address in (1..=3).filter_map(|node| http_address(dir.path(), node)) {
            stream_requests += support::stream_requests(address).await;
        }
    }
    let output = running.await.unwrap();
    let output_text = output_text(&output);
    assert!(output.status.success(), "{output_text}");
    assert!(stream_requests > 0, "the clients have used no stream");
    let result: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(result["verdict"], "good", "{output_text}");
    assert_eq!((&result["lost"], &result["seed"]), (&0.into(), &11.into()));
    assert!(result["acknowledged"].as_u64().unwrap() >= 100, "{output_text}");
    assert!(result["faults"].as_array().unwrap().len() >= 2, "{output_text}");
    assert!(output_text.contains("seed 11; to repeat the run: quorate chaos --seed 11 --nodes 3"));
    let page = std::fs::read_to_string(dir.path().join("r.html")).unwrap();
    assert!(page.starts_with("<!doctype html>") && page.ends_with("</html>\n"));
    assert!(page.contains("verdict good") && page.contains("<svg"));
    let left = std::fs::read_dir(dir.path()).unwrap();
    assert_eq!(left.count(), 1, "only the report is left in {:?}", dir.path());
}

#[tokio::test]
async fn a_run_that_cannot_inject_a_fault_checks_the_responses_so_far() {
    let _alone = support::machine::take_all_permits();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_owned();
    let flags = ["--duration=60s", "--seed=1", "--faults=slow-disk", "--no-moves", "--rate=100", "-ojson"];
    let running = spawn_blocking(move || chaos(&path, &flags));

    // A folder takes the name under which each file of faults is written.
    support::until("a node runs", async || http_address(dir.path(), 3).is_some()).await;
    for node in 1..=3 {
        std::fs::create_dir(nodes_folder(dir.path()).unwrap().join(format!("n{node}.draft"))).unwrap();
    }

    let output = running.await.unwrap();
    let output_text = output_text(&output);
    assert_eq!(output.status.code(), Some(2), "{output_text}");
    let result: serde_json::Value = serde_json::from_slice(&output.stdout).expect(&output_text);
    assert!(result["reasons"][0].as_str().unwrap().starts_with("the run failed: "), "{output_text}");
    assert!(result["requests"].as_u64().unwrap() > 0, "{output_text}");
}

#[test]
fn invalid_flags_are_rejected_before_nodes_start() {
    let dir = tempfile::tempdir().unwrap();
    for (flags, words) in [
        (vec!["--faults=flood"], "\"flood\" is not a kind of fault"),
        (vec!["--nodes=1"], "3..=9"),
        (vec!["--report=no/such/place.html"], "no/such/place.html"),
        (vec!["--compose=nothing.yaml"], "nothing.yaml does not exist"),
    ] {
        let output = chaos(dir.path(), &flags);
        assert_eq!(output.status.code(), Some(3), "{flags:?}");
        assert!(output_text(&output).contains(words), "{flags:?}: {}", output_text(&output));
    }
    let list = chaos(dir.path(), &["--list-faults"]);
    assert!(list.status.success() && output_text(&list).contains("rolling-restart"));
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

/// Runs `quorate chaos` in `dir`, which also holds the nodes' data.
fn chaos(dir: &Path, flags: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    let command = command.arg("chaos").args(flags).current_dir(dir);
    command.env("TMPDIR", dir).output().unwrap()
}

/// During a run, `dir` has one folder, for the nodes.
fn nodes_folder(dir: &Path) -> Option<PathBuf> {
    std::fs::read_dir(dir).ok()?.flatten().map(|entry| entry.path()).find(|path| path.is_dir())
}

/// The HTTP address in the log of a node, once it runs.
fn http_address(dir: &Path, node: usize) -> Option<String> {
    let log = std::fs::read_to_string(nodes_folder(dir)?.join(format!("n{node}.log"))).ok()?;
    Some(log.split_once(" http=")?.1.split_once('\n')?.0.split(' ').next()?.to_owned())
}

fn output_text(output: &Output) -> String {
    let parts = [&output.stdout, &output.stderr];
    parts.map(|part| String::from_utf8_lossy(part)).concat()
}
