//! How much of its speed a user keeps beside a user that floods the cluster, and beside one that sends to a shard without a
//! majority. Both users run `quorate bench` on the machine of the three nodes.
//!
//! Each turn beside the second user is compared with the turns alone before and after it, since the speed of the machine
//! changes.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;
use tokio::time::sleep;

use crate::Failed;
use crate::measure::turns::{Spread, Turns};
use crate::stores::Store;
use crate::stores::cluster::{PROGRAM, Setup, create_certificate};

/// The node with the only replica of the keys below `lost/`.
const LOST: usize = 2;
/// The time in which the second user connects and the nodes notice what it does. It has its own column.
const ONSET_SECONDS: u64 = 5;
/// Time for placement to apply a rule, and for the nodes to notice a lost one.
const SETTLING: Duration = Duration::from_secs(10);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The requests of both users: put, get, mixed or scan
    #[arg(long, default_value = "put")]
    kind: String,
    /// Clients of the first user
    #[arg(long, default_value_t = 16)]
    clients: u64,
    /// Clients of the second user
    #[arg(long, default_value_t = 5_000)]
    flood: u64,
    /// Seconds of a turn. The default includes two moments at which refused requests reach their deadline
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    #[command(flatten)]
    turns: Turns,
}

/// Runs commands as a user of a cluster.
struct Users {
    endpoints: String,
    certs: PathBuf,
}

pub(crate) async fn run(args: &Args, directory: &Path) -> Result<(), Failed> {
    let setup = Setup { has_tls: true, ..Setup::default() };
    let mut store = Store::start_quorate("Quorate", directory, &setup).await?;
    let endpoints = store.cluster()?.addresses()[..LOST].join(",");
    let users = Users { endpoints, certs: store.directory.join("certs") };
    users.create().await?;
    store.wait_at_rest().await?;
    println!(
        "| the second user | first user alone, per second | CPU ms | share in the first {ONSET_SECONDS} s | afterwards |"
    );
    println!("|---|---|---|---|---|");
    compare(&store, &users, args, "floods the cluster", "bench/").await?;
    users.run("n1", &format!("rule set lost/ --replicas 1 --require node=n{}", LOST + 1)).await?;
    sleep(SETTLING).await;
    store.cluster_mut()?.processes.kill(LOST)?;
    sleep(SETTLING).await;
    if users.run("second", "put lost/key value --timeout 2s").await.is_ok() {
        return Err("the shard of lost/ has a majority".into());
    }
    compare(&store, &users, args, "floods a shard without a majority", "lost/").await
}

async fn compare(store: &Store, users: &Users, args: &Args, what: &str, prefix: &str) -> Result<(), Failed> {
    let cpu_before = store.cpu_seconds()?;
    let mut alone = vec![users.first(args, args.seconds).await?];
    let cpu_ms = (store.cpu_seconds()? - cpu_before) * 1_000.0 / (alone[0] * args.seconds as f64);
    let (mut at_onset, mut beside) = (Vec::new(), Vec::new());
    for _ in 0..args.turns.count {
        let flood =
            format!("bench {} --clients {} --prefix {prefix} --no-fill --duration 1h", args.kind, args.flood);
        let mut second = users.command("second", &flood).stderr(Stdio::null()).kill_on_drop(true).spawn()?;
        at_onset.push(users.first(args, ONSET_SECONDS).await?);
        beside.push(users.first(args, args.seconds).await?);
        if let Some(status) = second.try_wait()? {
            return Err(format!("the second user has ended early: {status}").into());
        }
        second.kill().await?;
        alone.push(users.first(args, args.seconds).await?);
    }
    let around: Vec<f64> = alone.windows(2).map(|pair| pair[0].midpoint(pair[1])).collect();
    let (at_onset, beside) = (Spread::of_ratios(&at_onset, &around), Spread::of_ratios(&beside, &around));
    println!("| {what} | {:.0} | {cpu_ms:.3} | {at_onset} | {beside} |", Spread::of(alone).median);
    Ok(())
}

impl Users {
    async fn create(&self) -> Result<(), Failed> {
        // The certificate with which the benchmark watches the cluster has no user.
        self.run("n1", "user create certified").await?;
        self.run("n1", "role set all --prefix bench/ --read --write").await?;
        self.run("n1", "role set lost --prefix lost/ --read --write").await?;
        for user in ["first", "second"] {
            create_certificate(&self.certs, "client", user)?;
            self.run("n1", &format!("user create {user} --role all --role lost --certificate {user}"))
                .await?;
        }
        // Stores the keys.
        self.run("n1", "bench get --duration 1s").await?;
        Ok(())
    }

    /// Requests per second of the first user in one turn.
    async fn first(&self, args: &Args, seconds: u64) -> Result<f64, Failed> {
        let Args { kind, clients, .. } = args;
        let words = format!("bench {kind} --clients {clients} --duration {seconds}s --no-fill -o json");
        let report: serde_json::Value = serde_json::from_slice(&self.run("first", &words).await?)?;
        Ok(report["ops_per_s"].as_f64().ok_or("the report has no speed")?)
    }

    async fn run(&self, user: &str, words: &str) -> Result<Vec<u8>, Failed> {
        let output = self.command(user, words).output().await?;
        match output.status.success() {
            true => Ok(output.stdout),
            false => Err(format!("quorate {words}: {}", String::from_utf8_lossy(&output.stderr)).into()),
        }
    }

    fn command(&self, user: &str, words: &str) -> Command {
        let mut command = Command::new(PROGRAM);
        command.args(words.split(' ')).args(["--endpoints", &self.endpoints]);
        command.arg("--tls-dir").arg(self.certs.join(user));
        command
    }
}
