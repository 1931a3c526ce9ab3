//! Power cuts of three nodes at once: every acknowledged write must be on disk.
//!
//! Each node has an ext4 file system on a loop device. For a power cut, the test stops the processes, shuts
//! the file systems down without flushing their journals, kills the processes and mounts the disks again.
//! Data that was only in the page cache is lost. Copying the directory of a running node would not test this,
//! since the copy includes the page cache.

#![allow(clippy::unwrap_used)]

use crate::support;

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{fs, io};

use quorate::testkit::processes::send_signal;
use rustix::process::Signal;
use support::disk::{Disk, power_tool};
use support::workload::{Answers, Workload};
use support::{FJALL, READY, Rig, SLED};

const ROUNDS: u64 = 20;
const FEW_ROUNDS: u64 = 3;

/// Whether power cuts cannot be tested here. Reports the test as skipped then.
fn cannot_run(test: &str) -> bool {
    let directory = tempfile::tempdir().unwrap();
    let why = match Disk::new(directory.path(), "probe") {
        Ok(_) => return false,
        Err(error) => format!("it needs root, loop devices, e2fsprogs and cc: {error}"),
    };
    support::skip(&format!("power_cut::{test}"), &why);
    true
}

#[test]
fn a_simulated_power_cut_loses_exactly_the_unsynced_data() {
    if cannot_run("the_method") {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    for round in 0..2 {
        let (output, kept) = cut_a_writer(directory.path(), "nosync", round).unwrap();
        assert!(kept < output, "nothing was lost: {output} written, {kept} kept");
        let (output, kept) = cut_a_writer(directory.path(), "sync", round).unwrap();
        assert!(kept >= output, "synced data was lost: {output} written, {kept} kept");
    }
}

/// The number of records that the writer reported before the power cut, and the number found afterwards.
fn cut_a_writer(directory: &Path, mode: &str, round: u64) -> io::Result<(u64, u64)> {
    let disk = Disk::new(directory, &format!("{mode}{round}"))?;
    let file = disk.path().join("records");
    let mut writer = Command::new(power_tool(directory)?)
        .arg("write")
        .arg(&file)
        .arg(mode)
        .stdout(Stdio::piped())
        .spawn()?;
    let mut lines = BufReader::new(writer.stdout.take().unwrap()).lines();
    let output = lines.by_ref().take(200).count() as u64;
    send_signal(writer.id(), Signal::STOP)?;
    disk.cut()?;
    writer.kill()?;
    writer.wait()?;
    let output = output + lines.map_while(Result::ok).count() as u64;
    disk.restore(round)?;
    Ok((output, whole_records(&file)))
}

/// Number of intact records at the start of the file.
fn whole_records(file: &Path) -> u64 {
    let bytes = fs::read(file).unwrap_or_default();
    let whole = bytes.as_chunks::<4096>().0.iter().zip(1u64..).take_while(|(record, number)| {
        let letter = b'a' + (number % 26) as u8;
        record.iter().all(|byte| *byte == letter)
    });
    whole.count() as u64
}

#[tokio::test(flavor = "multi_thread")]
async fn power_cuts_of_all_nodes_lose_no_acknowledged_write() {
    if !cannot_run("three_nodes") {
        cut_repeatedly(tempfile::tempdir().unwrap().path(), SLED).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn fjall_loses_no_acknowledged_write_either() {
    if !cannot_run("fjall") {
        cut_repeatedly(tempfile::tempdir().unwrap().path(), FJALL).await;
    }
}

async fn cut_repeatedly(directory: &Path, engine: &str) {
    let mut site = NodesWithDisks::new(directory, engine);
    let mut rounds = Vec::new();
    for round in 0..support::rounds(ROUNDS, FEW_ROUNDS) {
        // Before every other power cut, a checkpoint allows the log to be compacted.
        let answers = site.round(round, round % 2 == 1).await;
        rounds.push(answers.unwrap_or_else(|lost| panic!("round {round}: {lost}")));
    }
    for (round, answers) in rounds.iter().enumerate() {
        println!("power cut {round}: {answers}");
        answers.check(&site.rig.nodes).await.unwrap_or_else(|lost| panic!("after all power cuts: {lost}"));
    }
}

async fn busy(writers: &Workload, count: u64, what: &str) -> Result<(), String> {
    let reached = writers.wait_acknowledged(count, READY).await;
    let missing = format!("{what}: less than {count} writes in {READY:?}");
    reached.then_some(()).ok_or(missing)
}

/// Three nodes with one disk each.
struct NodesWithDisks {
    rig: Rig,
    // Declared after `rig`: the processes must end before their disks are unmounted.
    disks: Vec<Disk>,
}

impl NodesWithDisks {
    fn new(directory: &Path, engine: &str) -> NodesWithDisks {
        let binary = Path::new(env!("CARGO_BIN_EXE_quorate"));
        let names = ["n1", "n2", "n3"].into_iter();
        let disks = names.map(|name| Disk::new(directory, name).unwrap());
        let disks = disks.collect();
        NodesWithDisks { rig: Rig::new(binary, directory, &[support::SMALL_LOG, &[engine]].concat()), disks }
    }

    /// Writes, cuts the power of all nodes, restores it and checks all answers. Returns the violations as an
    /// error.
    async fn round(&mut self, round: u64, behind_checkpoint: bool) -> Result<Answers, String> {
        let prefix = format!("cut{round:02}/");
        self.rig.processes.start_all().unwrap();
        let before = self.ready().await?;
        let writers = support::write(&self.rig.nodes, &prefix, round);
        busy(&writers, 150, "before the cut").await?;
        let deadline = tokio::time::Instant::now() + READY;
        while behind_checkpoint && self.ready().await? <= before {
            if tokio::time::Instant::now() > deadline {
                return Err(format!("no log was purged within {READY:?}"));
            }
            busy(&writers, 50, "until the log is purged").await?;
        }
        if round % 3 == 2 {
            self.rewrite_engines(round).await;
        }
        self.cut(round).unwrap();
        self.rig.processes.start_all().unwrap();
        self.ready().await?;
        busy(&writers, 50, "after the cut").await?;
        let answers = writers.stop().await;
        answers.check(&self.rig.nodes).await.map(|()| answers)
    }

    /// Returns when one node has just replaced its engine, and another one is doing so.
    async fn rewrite_engines(&self, round: u64) {
        support::run(&self.rig.endpoints(), "node defrag n1 --force").await;
        self.rig.begin_rewrite(1).await;
        tokio::time::sleep(Duration::from_millis(5 * round)).await;
    }

    /// Waits until all nodes are ready. Returns the index up to which every log is compacted.
    async fn ready(&mut self) -> Result<u64, String> {
        let all = [0, 1, 2];
        let ready = self.rig.processes.wait_ready(&all, &self.rig.nodes, READY);
        let statuses = ready.await.map_err(|error| error.to_string())?;
        let purged = statuses.iter().map(|status| support::shard(status).purged_index);
        Ok(purged.min().unwrap_or_default())
    }

    fn cut(&mut self, round: u64) -> io::Result<()> {
        (0..3).try_for_each(|node| self.rig.processes.pause(node))?;
        self.disks.iter().try_for_each(Disk::cut)?;
        self.rig.processes.kill_all()?;
        self.disks.iter().try_for_each(|disk| disk.restore(round))
    }
}
