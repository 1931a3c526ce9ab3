//! How much of its speed a user keeps beside a user that floods the cluster, and beside one that sends to a shard without a
//! majority. Both users run `quorate bench` on the machine of the three nodes.
//!
//! `cargo bench --bench neighbors`
//!
//! Each turn beside the second user is compared with the turns alone before and after it, since the speed of the machine
//! changes.

#[path = "cluster/mod.rs"]
mod cluster;

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use clap::Parser;
use cluster::{Cluster, Failed, PROGRAM};
use tokio::process::Command;
use tokio::time::sleep;

const NODES: usize = 3;
/// The node with the only replica of the keys below `lost/`.
const LOST: usize = 2;
/// The time in which the second user connects and the nodes notice what it does. It has its own column.
const ONSET_SECONDS: u64 = 5;
/// Time for placement to apply a rule, and for the nodes to notice a lost one.
const SETTLING: Duration = Duration::from_secs(10);

#[derive(Parser)]
#[command(about = "Measure the speed of one user beside a user that floods the cluster")]
struct Args {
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
    /// Turns beside the second user, for each line
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(2..))]
    rounds: u64,
    /// Passed by cargo
    #[arg(long, hide = true)]
    bench: bool,
}

/// Runs commands as a user of a cluster.
struct Users {
    endpoints: String,
    certs: PathBuf,
}

#[tokio::main]
async fn main() -> Result<(), Failed> {
    let args = Args::parse();
    let dir = tempfile::tempdir()?;
    let mut cluster = Cluster::start_with_tls(dir.path().to_owned(), NODES).await?;
    let endpoints = [0, 1].map(|node| cluster.processes.client_address(node)).join(",");
    let users = Users { endpoints, certs: dir.path().join("certs") };
    users.create().await?;
    println!(
        "| the second user | first user alone, per second | share in the first {ONSET_SECONDS} s | afterwards | in each round |"
    );
    println!("|---|---|---|---|---|");
    compare(&users, &args, "floods the cluster", "bench/").await?;
    users.run("n1", &format!("rule set lost/ --replicas 1 --require node=n{}", LOST + 1)).await?;
    sleep(SETTLING).await;
    cluster.processes.kill(LOST)?;
    sleep(SETTLING).await;
    if users.run("second", "put lost/key value --timeout 2s").await.is_ok() {
        return Err("the shard of lost/ has a majority".into());
    }
    compare(&users, &args, "floods a shard without a majority", "lost/").await
}

async fn compare(users: &Users, args: &Args, what: &str, prefix: &str) -> Result<(), Failed> {
    let mut alone = vec![users.first(args, args.seconds).await?];
    let (mut at_onset, mut beside) = (Vec::new(), Vec::new());
    for _ in 0..args.rounds {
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
    let (at_onset, beside) = (shares(&at_onset, &alone), shares(&beside, &alone));
    let each: Vec<String> = beside.iter().map(|share| format!("{share:.0}")).collect();
    let (at_onset, beside) = (with_error(&at_onset), with_error(&beside));
    println!("| {what} | {:.0} | {at_onset} | {beside} | {} |", mean(&alone), each.join(", "));
    Ok(())
}

/// Each speed in percent of the speeds alone before and after it.
fn shares(beside: &[f64], alone: &[f64]) -> Vec<f64> {
    beside.iter().zip(alone.windows(2)).map(|(beside, alone)| 100.0 * beside / mean(alone)).collect()
}

/// The mean and its standard error.
fn with_error(shares: &[f64]) -> String {
    let mean = mean(shares);
    let squares: f64 = shares.iter().map(|share| (share - mean).powi(2)).sum();
    let count = shares.len() as f64;
    format!("{mean:.0} ± {:.0} %", (squares / (count - 1.0) / count).sqrt())
}

fn mean(numbers: &[f64]) -> f64 {
    numbers.iter().sum::<f64>() / numbers.len() as f64
}

impl Users {
    async fn create(&self) -> Result<(), Failed> {
        self.run("n1", "role set all --prefix bench/ --read --write").await?;
        self.run("n1", "role set lost --prefix lost/ --read --write").await?;
        for user in ["first", "second"] {
            cluster::create_certificate(&self.certs, "client", user)?;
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
