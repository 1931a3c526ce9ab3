//! `quorate verify` on the data of real nodes: intact, and with one bit flipped in each kind of file.

#![allow(clippy::unwrap_used)]

use crate::support;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use serde_json::Value as Json;
use support::Rig;

/// Runs the command. Returns its exit code and output.
fn verify(directory: &Path, more: &[&str]) -> (i32, Output) {
    let output =
        Command::new(env!("CARGO_BIN_EXE_quorate")).arg("verify").arg(directory).args(more).output().unwrap();
    (output.status.code().unwrap(), output)
}

fn text(output: &Output) -> String {
    let printed = [&output.stdout[..], &output.stderr].concat();
    String::from_utf8(printed).unwrap()
}

/// Every file below a directory, with its content.
fn contents(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        match path.is_dir() {
            true => found.extend(contents(&path)),
            false => drop(found.insert(path.clone(), fs::read(&path).unwrap())),
        }
    }
    found
}

fn copy_all(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let to = to.join(path.file_name().unwrap());
        match path.is_dir() {
            true => copy_all(&path, &to),
            false => drop(fs::copy(&path, &to).unwrap()),
        }
    }
}

fn flip(file: &Path, at: usize) {
    let mut bytes = fs::read(file).unwrap();
    bytes[at] ^= 0x10;
    fs::write(file, bytes).unwrap();
}

/// The last file in a directory whose name begins with `name`.
fn file(directory: &Path, name: &str) -> PathBuf {
    let mut paths: Vec<PathBuf> = fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.file_name().unwrap().to_string_lossy().starts_with(name))
        .collect();
    paths.sort();
    paths.pop().unwrap_or_else(|| panic!("no {name} in {}", directory.display()))
}

/// The data of a node that was killed during writes and restarted once, so that the engine has a summary. Also a file
/// of the buffer that is in use.
async fn data_after_kill() -> (Rig, PathBuf, PathBuf) {
    let mut rig = Rig::start(support::SMALL_LOG).await;
    let writers = support::write(&rig.nodes, "verify/", 7);
    support::wait_acknowledged(&writers, 300, "before the kill").await;
    rig.processes.kill(1).unwrap();
    rig.processes.start(1).unwrap();
    rig.ready(&[0, 1, 2]).await;
    support::wait_acknowledged(&writers, 300, "after the restart").await;
    let changes = support::kill_with_buffer_file(&mut rig, 1).await;
    writers.stop().await;
    rig.processes.kill_these(&[0, 2]).unwrap();
    let data = rig.processes.data(1).to_owned();
    (rig, data, changes)
}

#[tokio::test(flavor = "multi_thread")]
async fn data_after_a_kill_is_valid_and_each_flipped_bit_is_reported_with_advice() {
    let (mut rig, data, changes) = data_after_kill().await;
    let before = contents(&data);
    let (code, output) = verify(&data, &[]);
    assert_eq!(code, 0, "{}", text(&output));
    assert!(text(&output).contains("fine"), "{}", text(&output));
    let (code, output) = verify(&data, &["-o", "json"]);
    let json: Json = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!((code, &json["fine"]), (0, &Json::Bool(true)), "{json}");
    assert_eq!(json["parts"].as_array().unwrap().len(), 7, "{json}");
    assert!(contents(&data) == before, "verify has changed something");
    let home = data.parent().unwrap();
    assert!(!file_names(home).iter().any(|name| name.contains("verify")), "{:?}", file_names(home));

    verify_read_only(&data, home);

    let trial = home.join("trial");
    // File, position of the flipped bit, and the part that must be reported as damaged.
    let segment = file(&data.join("wal"), "log-");
    let segment = Path::new("wal").join(segment.file_name().unwrap());
    let summary = file(&data.join("engine"), "snap.");
    let summary = Path::new("engine").join(summary.file_name().unwrap());
    let changes = Path::new("engine.buffer").join(changes.file_name().unwrap());
    let cases: [(&Path, usize, &str); 9] = [
        (Path::new("identity"), 40, "identity"),
        (Path::new("members"), 3, "members"),
        (Path::new("access"), 1, "access"),
        (&segment, 20, "log"),
        (&segment, 560, "log"),
        (&summary, 9, "engine"),
        (&changes, 50, "engine"),
        (Path::new("engine/db"), 25, "engine"),
        (Path::new("engine/flushes"), 7, "engine"),
    ];
    for (name, at, part) in cases {
        let _ = fs::remove_dir_all(&trial);
        copy_all(&data, &trial);
        if name == Path::new("members") && !trial.join(name).exists() {
            continue;
        }
        flip(&trial.join(name), at);
        let (code, output) = verify(&trial, &["-o", "json"]);
        let shown = text(&output);
        assert_eq!(code, 1, "{} at {at}: {shown}", name.display());
        let json: Json = serde_json::from_slice(&output.stdout).unwrap();
        let parts = json["parts"].as_array().unwrap().iter();
        let damaged: Vec<&Json> = parts.filter(|part| part["state"] == "damaged").collect();
        assert_eq!(damaged.len(), 1, "{} at {at}: {json}", name.display());
        assert_eq!(damaged[0]["part"], part, "{json}");
        assert!(damaged[0]["remedy"].is_string(), "{json}");
        assert!(shown.contains("what to do"), "{shown}");
    }

    // Removes the log of a node with replicas, and with it the votes.
    let _ = fs::remove_dir_all(&trial);
    copy_all(&data, &trial);
    fs::remove_dir_all(trial.join("wal")).unwrap();
    let (code, output) = verify(&trial, &[]);
    assert_eq!(code, 1);
    assert!(text(&output).contains("the log was lost"), "{}", text(&output));

    // Verifying has changed nothing: the node starts with this data.
    rig.processes.start_all().unwrap();
    rig.ready(&[0, 1, 2]).await;
    let (code, output) = verify(&data, &[]);
    assert_eq!(code, 3, "{}", text(&output));
    assert!(text(&output).contains("used by another process"), "{}", text(&output));
}

/// Snapshots of a disk are mounted read-only.
fn verify_read_only(data: &Path, home: &Path) {
    let (snapshot, scratch) = (home.join("snapshot"), home.join("scratch"));
    fs::create_dir(&snapshot).unwrap();
    fs::create_dir(&scratch).unwrap();
    let run = |script: &str| {
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--mount", "sh", "-ec", script, "sh"]);
        command.args([data, &snapshot, &scratch]);
        command.arg(env!("CARGO_BIN_EXE_quorate")).output().unwrap()
    };
    let mount = r#"mount --bind "$1" "$2"; mount -o remount,ro,bind "$2""#;
    if !run(mount).status.success() {
        support::skip("verify::read_only", "nothing can be mounted here");
        return;
    }
    let output = run(&format!(r#"{mount}; ! touch "$2/new" 2>&1; "$4" verify "$2" --scratch "$3""#));
    assert!(output.status.success(), "{}", text(&output));
    assert!(text(&output).contains("Read-only file system"), "{}", text(&output));
    assert_eq!(file_names(&scratch), [""; 0]);
}

fn file_names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name());
    names.map(|name| name.to_string_lossy().into_owned()).collect()
}

#[test]
fn a_path_without_node_data_is_rejected_as_invalid_input() {
    let dir = tempfile::tempdir().unwrap();
    for path in [dir.path().join("none"), dir.path().to_owned()] {
        let (code, output) = verify(&path, &[]);
        assert_eq!(code, 3, "{}", text(&output));
    }
    assert_eq!(file_names(dir.path()), [""; 0]);
}
