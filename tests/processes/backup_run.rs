//! `quorate backup run`: proofs while the cluster changes, a backup that lacks a record, and signals during a proof.
//!
//! The backups may be in a bucket, so the tests reach them only through commands and [`Store`].

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use quorate::backup::catalog;
use quorate::backup::catalog::Scope;
use quorate::backup::file::{FileReader, FileWriter};
use quorate::backup::manifest::{MANIFEST, Manifest};
use quorate::backup::proof::PROOF;
use quorate::backup::store::Store;
use quorate::env::clock::Clock;
use quorate::testkit::processes::free_ports;
use quorate::types::Timestamp;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value as Json;
use tempfile::{NamedTempFile, TempDir};
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep, timeout};

use crate::support::s3::Storage;
use crate::support::{self, READY, Rig, run, until};
use crate::{backup, etcd, recovery};

/// Time limit for a line of the output. It can follow two proofs, or the pause of 30 seconds after a failure.
const LINE_WAIT: Duration = Duration::from_secs(180);
/// The kind of failure after which a backup must not be trusted.
const WRONG_BACKUP: &str = "WRONG_BACKUP";

/// A process that makes an incremental backup every second. Prints its output if the test fails.
pub(crate) struct BackupRun {
    process: Child,
    /// Standard output and standard error, in the order of their lines.
    output: NamedTempFile,
    lines_read: usize,
}

impl BackupRun {
    /// `words` are the place and further options.
    pub(crate) fn start(endpoints: &str, words: &str) -> BackupRun {
        BackupRun::start_with(endpoints, words, BTreeMap::new())
    }

    fn start_with(endpoints: &str, words: &str, variables: BTreeMap<&str, String>) -> BackupRun {
        let output = NamedTempFile::new().unwrap();
        let file = || output.as_file().try_clone().unwrap();
        let words = format!("backup run {words} --changes-every 1s --timeout 60s -o json");
        let mut command = support::command(endpoints, &words);
        command.envs(variables);
        let process = command.stdin(Stdio::null()).stdout(file()).stderr(file()).spawn().unwrap();
        BackupRun { process, output, lines_read: 0 }
    }

    /// Waits for the next backup of any kind, and returns its line.
    pub(crate) async fn next_backup(&mut self) -> Json {
        self.next("a backup", |line| line["backup"].is_string()).await
    }

    /// Waits for the next full backup, and returns its name.
    pub(crate) async fn next_full_backup(&mut self) -> String {
        let line =
            self.next("a full backup", |line| line["backup"].is_string() && line["previous"].is_null()).await;
        line["backup"].as_str().unwrap().to_owned()
    }

    /// Sends SIGTERM, also to a paused process. It must exit with 0.
    pub(crate) async fn terminate(&mut self) {
        self.signal(Signal::TERM);
        self.signal(Signal::CONT);
        assert_eq!(timeout(READY, self.process.wait()).await.unwrap().unwrap().code(), Some(0));
    }

    /// Skips lines until a wanted one.
    async fn next(&mut self, what: &str, is_wanted: impl Fn(&Json) -> bool) -> Json {
        let deadline = Instant::now() + LINE_WAIT;
        loop {
            for (number, line) in self.output().lines().enumerate().skip(self.lines_read) {
                let line: Json = serde_json::from_str(line).unwrap_or_default();
                if is_wanted(&line) {
                    self.lines_read = number + 1;
                    return line;
                }
            }
            assert_eq!(self.process.try_wait().unwrap(), None, "the run has ended before {what}");
            assert!(Instant::now() < deadline, "waited in vain for {what}");
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Pauses the process while a proof has its node, so that the proof cannot end. Returns the process id of the node.
    async fn pause_in_proof(&self) -> u32 {
        let mut node = None;
        until("a proof has its node", async || {
            self.signal(Signal::STOP);
            node = self.child();
            if node.is_none() {
                self.signal(Signal::CONT);
            }
            node.is_some()
        })
        .await;
        node.unwrap()
    }

    fn child(&self) -> Option<u32> {
        let threads = fs::read_dir(format!("/proc/{}/task", self.process.id().unwrap())).unwrap();
        let lists =
            threads.flatten().filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok());
        lists.collect::<String>().split_whitespace().next().map(|child| child.parse().unwrap())
    }

    fn signal(&self, signal: Signal) {
        let id = i32::try_from(self.process.id().unwrap()).unwrap();
        kill_process(Pid::from_raw(id).unwrap(), signal).unwrap();
    }

    fn output(&self) -> String {
        fs::read_to_string(self.output.path()).unwrap_or_default()
    }
}

impl Drop for BackupRun {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- output of backup run\n{}", self.output());
        }
    }
}

/// The place of the backups, and a directory for the other files of a test.
pub(crate) struct Paths {
    /// A new folder in the bucket `QUORATE_TEST_BUCKET`, or else in `directory`.
    pub(crate) place: String,
    pub(crate) directory: TempDir,
}

impl Paths {
    pub(crate) fn new() -> Paths {
        let directory = tempfile::tempdir().unwrap();
        let parent =
            std::env::var("QUORATE_TEST_BUCKET").unwrap_or_else(|_| directory.path().display().to_string());
        Paths { place: format!("{}/{}", parent.trim_end_matches('/'), uuid::Uuid::now_v7()), directory }
    }

    fn store(&self) -> Store {
        Store::open(&self.place, &|name| std::env::var(name).ok()).unwrap()
    }

    /// The words for a run that begins one proof after the other.
    fn proving(&self) -> String {
        format!("{} --prove 1s --prove-dir {}", self.place, self.prove_dir().display())
    }

    fn prove_dir(&self) -> PathBuf {
        self.directory.path().join("proofs")
    }

    fn folders_of_proofs(&self) -> Vec<PathBuf> {
        fs::read_dir(self.prove_dir()).unwrap().map(|entry| entry.unwrap().path()).collect()
    }
}

/// The value of a gauge with a time, in milliseconds since the Unix epoch.
async fn gauge_ms(address: &str, name: &str) -> u64 {
    let mut curl = Command::new("curl");
    curl.args(["-s", "--noproxy", "*", "--max-time", "60"]).arg(format!("http://{address}/metrics"));
    let page = String::from_utf8(curl.output().await.unwrap().stdout).unwrap();
    let seconds = page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok());
    (seconds.unwrap_or_else(|| panic!("{name} is missing: {page}")) * 1_000.0).round() as u64
}

#[tokio::test(flavor = "multi_thread")]
async fn an_encrypted_backup_is_proved_during_writes_and_splits() {
    let (rig, paths) = (etcd::start(3).await, Paths::new());
    let (all, key_file) = (rig.endpoints(), paths.directory.path().join("backup.keys").display().to_string());
    run(&all, &format!("backup new-key {key_file}")).await;
    run(&all, "keyspace create orders --hash --parts 2").await;
    run(&all, "put lasting 1 --ttl 1h").await;
    recovery::etcd_put(&rig.processes.etcd_address(0)).await;
    let changes = backup::start_changes(&rig.client(&[0, 1, 2]));
    let metrics = format!("127.0.0.1:{}", free_ports(1).unwrap()[0]);
    let words = format!("{} --key-file {key_file} --listen-metrics {metrics}", paths.proving());
    let mut backups = BackupRun::start(&all, &words);
    for at in ["3/", "1/"] {
        assert!(backups.next_backup().await["key"].is_string());
        run(&all, &format!("put {at} 1 --keyspace orders")).await;
        run(&all, &format!("put {at}expiring 1 --ttl 1s")).await;
        run(&all, &format!("shard split --at {at}")).await;
    }

    let split_ms = Clock::system().wall_ms();
    let proved_ms = |line: &Json| line["proved"].as_str().and_then(catalog::time_in).unwrap_or_default();
    let proof = backups.next("a proof after the splits", |line| proved_ms(line) > split_ms).await;
    assert!(proof["records"].as_u64() > Some(2), "{proof}");
    assert!(proof["records_in_files_only"].as_u64() >= Some(2), "{proof}");
    for name in ["quorate_backup_timestamp_seconds", "quorate_backup_proof_timestamp_seconds"] {
        until(name, async || gauge_ms(&metrics, name).await >= proved_ms(&proof)).await;
    }
    let listed = run(&all, &format!("backup list {} -o json", paths.place)).await;
    let listed: Json = serde_json::from_str(&listed).unwrap();
    let is_proved = |entry: &Json| entry["backup"] == proof["proved"] && entry["proved"] == true;
    assert!(listed["backups"].as_array().unwrap().iter().any(is_proved), "{listed}");

    for writer in changes {
        assert!(!writer.is_finished(), "a write has failed");
        writer.abort();
    }
    let node = backups.pause_in_proof().await;
    backups.terminate().await;
    assert!(has_ended(node));
    assert_eq!(paths.folders_of_proofs(), Vec::<PathBuf>::new());
    assert!(!backups.output().contains(WRONG_BACKUP));
}

/// Removes the first record of the only backup, and corrects all counts and checksums.
async fn drop_one_record(store: &Store) {
    let folder = store.folders(&Scope::default()).await.unwrap().remove(0);
    let content = store.read(&folder.path(MANIFEST)).await.unwrap().unwrap();
    let mut manifest = Manifest::decode(&content).unwrap();
    let entry = &mut manifest.files[0];
    let path = folder.path(&entry.name);
    let content = store.read(&path).await.unwrap().unwrap();
    let mut reader = FileReader::open(content, entry.range(), entry.to, false).unwrap();
    let mut writer = FileWriter::new(entry.start.clone(), entry.to, false);
    for record in std::iter::from_fn(|| reader.batch().unwrap()).flatten().skip(1) {
        writer.add(record);
    }
    let file = writer.finish(None);
    (entry.records, entry.bytes, entry.sha256) = (file.records, file.bytes.len() as u64, file.sha256());
    store.write(&path, file.bytes).await.unwrap();
    store.write(&folder.path(MANIFEST), manifest.encode()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_record_fails_the_proof_and_causes_a_new_full_backup() {
    let (rig, paths) = (Rig::start_nodes(1, &[]).await, Paths::new());
    let (node, store) = (rig.endpoints(), paths.store());
    let verified_records = async |options: &str| {
        let verified = run(&node, &format!("backup verify {} {options}", paths.place)).await;
        serde_json::from_str::<Json>(&verified).unwrap()["records"].as_u64().unwrap()
    };
    for key in ["a", "b", "c"] {
        run(&node, &format!("put {key} 1")).await;
    }
    run(&node, &format!("backup create {}", paths.place)).await;
    drop_one_record(&store).await;
    assert_eq!(verified_records("-o json").await, 2, "the checksums are correct");

    let mut backups = BackupRun::start(&node, &paths.proving());
    let result =
        backups.next("a proof", |line| line["proved"].is_string() || line["kind"] == WRONG_BACKUP).await;
    let error = result["error"].as_str().unwrap_or_default();
    assert!(error.contains("2 records, where the cluster had 3"), "{result}");
    let full = backups.next_full_backup().await;
    backups.terminate().await;
    assert_eq!(verified_records(&format!("--backup {full} -o json")).await, 3);
    for folder in store.folders(&Scope::default()).await.unwrap() {
        assert!(folder.name >= full || !folder.has(PROOF), "{folder:?}");
    }
}

/// The bucket has a thousand old backups of the cluster, and the manifest of the last one is in an archive class.
#[tokio::test(flavor = "multi_thread")]
async fn an_incremental_backup_needs_few_requests_in_a_bucket_with_100_000_objects() {
    let (rig, paths, storage) = (Rig::start_nodes(1, &[]).await, Paths::new(), Storage::start().await);
    let node = rig.endpoints();
    for shard in 1..12 {
        run(&node, &format!("shard split --at {shard:02} --timeout 60s")).await;
    }
    let cluster =
        quorate::client::Admin::new(rig.client(&[0])).status(None).await.unwrap().cluster.to_string();
    let old = |number: u64| catalog::name_of(Timestamp::from_wall(1_700_000_000_000 + number), 1);
    for name in (0..1_000).map(old) {
        let files = (1..100).map(|number| format!("{number:05}.data")).chain([MANIFEST.to_owned()]);
        files.for_each(|file| storage.add(&catalog::path(&cluster, &name, &file)));
    }
    storage.archive(&catalog::path(&cluster, &old(999), MANIFEST));
    storage.make_reliable();

    let words = format!("s3://backups --keep 7d --prove never --prove-dir {}", paths.prove_dir().display());
    let mut backups = BackupRun::start_with(&node, &words, storage.variables());
    backups.next_full_backup().await;
    for _ in 0..5 {
        assert!(backups.next_backup().await["previous"].is_string());
    }
    backups.terminate().await;
    let requests = storage.requests_between_manifests();
    println!("requests for each backup after the first: {requests:?}");
    assert!(requests.len() >= 5 && requests.iter().all(|count| *count <= 20), "{requests:?}");
    assert_eq!(backups.output().matches("InvalidObjectState").count(), 1);
}

/// In a container, a process without its parent can remain as a zombie.
fn has_ended(process: u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
    status.is_empty() || status.contains("(zombie)")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_run_leaves_neither_its_node_nor_its_data() {
    let (rig, paths) = (Rig::start_nodes(1, &[]).await, Paths::new());
    run(&rig.endpoints(), "put a 1").await;
    let mut killed = BackupRun::start(&rig.endpoints(), &paths.proving());
    let node = killed.pause_in_proof().await;
    let folder = paths.folders_of_proofs().remove(0);
    until("the node has data", async || folder.join("node/data/engine").exists()).await;
    assert!(!has_ended(node));
    killed.process.kill().await.unwrap();
    until("the node ends", async || has_ended(node)).await;
    assert!(!folder.exists());

    // What is left if the node is killed too.
    fs::create_dir_all(folder.join("node/data")).unwrap();
    fs::write(folder.join("log"), "").unwrap();
    let mut restarted = BackupRun::start(&rig.endpoints(), &paths.proving());
    until("the folder is removed", async || !folder.exists()).await;
    assert!(restarted.next_backup().await["previous"].is_string(), "the chain is continued");
    restarted.terminate().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_encrypted_backup_is_proved_only_in_a_chosen_directory() {
    let (rig, paths) = (Rig::start_nodes(1, &[]).await, Paths::new());
    let key_file = paths.directory.path().join("backup.keys").display().to_string();
    run(&rig.endpoints(), &format!("backup new-key {key_file}")).await;

    let mut backups = BackupRun::start(&rig.endpoints(), &format!("{} --key-file {key_file}", paths.place));
    let result =
        backups.next("a proof", |line| line["proved"].is_string() || line["kind"] == "INVALID").await;
    assert!(result["error"].as_str().is_some_and(|error| error.contains("--prove-dir")), "{result}");
    backups.next_backup().await;
    backups.terminate().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proof_that_has_ended_the_run_is_not_repeated_at_its_next_start() {
    let (rig, paths) = (Rig::start_nodes(1, &[]).await, Paths::new());
    let words = format!("{} --prove-dir {}", paths.place, paths.prove_dir().display());
    let mut killed = BackupRun::start(&rig.endpoints(), &words);
    killed.pause_in_proof().await;
    killed.process.kill().await.unwrap();

    let mut restarted = BackupRun::start(&rig.endpoints(), &words);
    until("the proof is put off", async || restarted.output().contains("the next one begins in 11h")).await;
    restarted.next_backup().await;
    assert_eq!(restarted.child(), None);
    restarted.terminate().await;
}
