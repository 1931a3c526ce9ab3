//! `quorate lock`, while nodes and holders fail.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::Path;

use tokio::process::Child;

use crate::support::{Rig, command, run, try_run, until};

/// Starts a holder whose command has a child process in a session of its own, which appends its fence to the file `log`.
fn hold(nodes: &str, dir: &Path) -> Child {
    let script = "for _ in $(seq 2000); do echo $QUORATE_FENCE >>log; sleep 0.05; done";
    let mut holder = command(nodes, "lock job --ttl 4s -- sh -c");
    holder.args([r#"setsid sh -c "$0" & wait"#, script]).current_dir(dir).process_group(0).spawn().unwrap()
}

/// The fences in the order of their lines, without repetitions.
fn fences(dir: &Path) -> Vec<u64> {
    let log = fs::read_to_string(dir.join("log")).unwrap_or_default();
    let mut fences: Vec<u64> = log.lines().map(|line| line.parse().unwrap()).collect();
    fences.dedup();
    fences
}

fn signal(name: &str, target: impl std::fmt::Display) {
    let kill = format!("kill -{name} {target}");
    assert!(std::process::Command::new("sh").args(["-c", &kill]).status().unwrap().success());
}

fn child_of(parent: u32) -> u32 {
    let read = |entry: fs::DirEntry| {
        let stat = fs::read_to_string(entry.path().join("stat")).ok()?;
        let is_child = stat.rsplit_once(") ")?.1.split(' ').nth(1)? == parent.to_string();
        entry.file_name().to_str()?.parse().ok().filter(|_| is_child)
    };
    fs::read_dir("/proc").unwrap().flatten().find_map(read).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_never_overlap_while_nodes_and_holders_fail() {
    let (mut rig, dir) = (Rig::start(&[]).await, tempfile::tempdir().unwrap());
    let (nodes, dir) = (&rig.endpoints(), dir.path());
    // A node that does not know yet that all support a time to live would refuse locks while another one is down.
    let knows_level = |node| rig.processes.data(node).join("feature-level").exists();
    until("all nodes know their releases", async || (0..3).all(knows_level)).await;
    let started =
        async |count: usize| until("the next command runs", async || fences(dir).len() > count).await;
    let mut holder = hold(nodes, dir);
    started(0).await;
    for fault in [
        "kill its process group",
        "kill the holder",
        "kill its guard",
        "pause its process group",
        "pause two nodes and the guard",
        "stop the holder",
    ] {
        let (count, next, pid) = (fences(dir).len(), hold(nodes, dir), holder.id().unwrap());
        let leader = rig.leader().await;
        match fault {
            "kill its process group" => {
                signal("KILL", format!("-{pid}"));
                rig.processes.kill(leader).unwrap();
                started(count).await;
                rig.processes.start(leader).unwrap();
            }
            "kill the holder" => signal("KILL", pid),
            "kill its guard" => signal("KILL", child_of(pid)),
            "pause its process group" => {
                signal("STOP", format!("-{pid}"));
                started(count).await;
                signal("CONT", format!("-{pid}"));
                assert_eq!(holder.wait().await.unwrap().code(), Some(76));
            }
            "pause two nodes and the guard" => {
                signal("STOP", child_of(pid));
                (0..2).for_each(|node| rig.processes.pause(node).unwrap());
                assert_eq!(holder.wait().await.unwrap().code(), Some(76));
                (0..2).for_each(|node| rig.processes.resume(node).unwrap());
            }
            _ => signal("TERM", pid),
        }
        holder.wait().await.unwrap();
        started(count).await;
        holder = next;
        assert!(fences(dir).is_sorted(), "{fault}: {:?}", fences(dir));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn signals_reach_a_script_and_its_worker_unless_they_are_ignored() {
    let (rig, dir) = (Rig::start_nodes(1, &[]).await, tempfile::tempdir().unwrap());
    let worker = "sleep 100 & trap 'sleep 0.3; echo saved >>log; exit' TERM; echo started >>log; wait";
    let script = r#"trap 'kill -HUP $$; echo reloaded >>log' USR1; sh -c "$0" & wait; wait"#;
    let mut holder = tokio::process::Command::new("nohup");
    holder.args([
        env!("CARGO_BIN_EXE_quorate"),
        "lock",
        "job",
        "--ttl",
        "1m",
        "--",
        "sh",
        "-c",
        script,
        worker,
    ]);
    holder.env("QUORATE_ENDPOINTS", rig.endpoints()).current_dir(dir.path()).kill_on_drop(true);
    let mut holder = holder.spawn().unwrap();
    let (pid, log) =
        (holder.id().unwrap(), || fs::read_to_string(dir.path().join("log")).unwrap_or_default());
    until("the worker runs", async || log() == "started\n").await;
    signal("HUP", pid);
    signal("USR1", pid);
    until("the script has handled its signal", async || log() == "started\nreloaded\n").await;
    signal("TERM", pid);
    assert_eq!(holder.wait().await.unwrap().code(), Some(143));
    assert_eq!(log(), "started\nreloaded\nsaved\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_exit_code_tells_what_has_happened() {
    let rig = Rig::start_nodes(1, &[]).await;
    let nodes = &rig.endpoints();
    let code = async |words| try_run(nodes, words).await.unwrap_err().0;
    assert_eq!(run(nodes, "lock job -- echo --wait -o").await, "--wait -o\n");
    assert_eq!(code("lock job --wait 0s -- false").await, 1);
    assert_eq!(code("lock job --wait 0s -- ./missing").await, 127);
    assert_eq!(code("lock job --ttl 11m -- true").await, 3);
    // The lock command inherits `sort`, which prints only after the lock command has ended.
    let mut shell = tokio::process::Command::new("bash");
    shell.args(["-c", r#"exec > >(sort); exec "$0" lock job -- echo kept"#, env!("CARGO_BIN_EXE_quorate")]);
    assert_eq!(shell.env("QUORATE_ENDPOINTS", nodes).output().await.unwrap().stdout, b"kept\n");
    run(nodes, "put job other").await;
    assert_eq!(code("lock job --wait 200ms -- true").await, 75);
    let (_, error) = try_run(nodes, "delete job --expect mine").await.unwrap_err();
    assert!(error.contains("the value is \"other\""), "{error}");
    assert_eq!(run(nodes, "scan --count").await, "1\n");
    run(nodes, "delete job --expect other").await;
    assert_eq!(run(nodes, "scan --count").await, "0\n");
    assert_eq!(run(nodes, "serve --check --data-dir /proc/missing").await, "the configuration is valid\n");
    assert_eq!(code("serve --check --tls-dir /proc/missing").await, 3);
    assert_eq!(code("serve --check --traces nowhere").await, 3);
    assert_eq!(code("serve --check --name n9 --initial-cluster n1=127.0.0.1:1").await, 3);
}
