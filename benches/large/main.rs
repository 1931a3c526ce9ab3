//! Nodes with much data: both engines and etcd, one after the other.
//!
//! ```text
//! cargo bench --bench large -- --keys 10000000 --etcd PATH
//! ```
//!
//! The data is below `TMPDIR`. Ten million keys need about 30 GB there.

#[allow(dead_code)]
#[path = "../side-by-side/client.rs"]
mod client;
#[path = "../cluster/mod.rs"]
mod cluster;
#[path = "../side-by-side/connection.rs"]
mod connection;
#[allow(dead_code)]
#[path = "../side-by-side/echo.rs"]
mod echo;
#[allow(dead_code)]
#[path = "../side-by-side/etcd.rs"]
mod etcd;
mod load;
mod stores;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, ValueEnum};
use cluster::Failed;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Puts and gets of random keys
    Requests,
    /// The start after all nodes were killed under load
    Restart,
    /// A new replica of the largest shard on another node
    Replica,
    /// A backup, and its restore into a new cluster
    Restore,
    /// The deletion of a tenth of the keys, and scans behind them
    Deletion,
    /// Disk space after half of the keys were deleted; waits for --history
    Space,
}

#[derive(Debug, Parser)]
#[command(about = "Measures nodes with much data")]
struct Args {
    /// Number of keys
    #[arg(long, default_value_t = 10_000_000)]
    keys: u64,
    /// Length of each value. Values hardly compress
    #[arg(long, default_value_t = 256)]
    value_bytes: usize,
    /// Number of nodes
    #[arg(long, default_value_t = 3)]
    nodes: usize,
    /// Engines of Quorate
    #[arg(long, value_delimiter = ',', num_args = 0.., default_value = "sled,fjall")]
    engines: Vec<String>,
    /// The etcd program; without it, etcd is left out
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// What to measure after the keys are stored
    #[arg(long, value_enum, value_delimiter = ',', num_args = 0.., default_value = "requests,restart,replica,restore,deletion,space")]
    parts: Vec<Part>,
    /// Measured time of puts, and of gets
    #[arg(long, default_value = "20s", value_parser = humantime::parse_duration)]
    window: Duration,
    /// For space: the time after which deleted keys are gone
    #[arg(long, default_value = "20m", value_parser = humantime::parse_duration)]
    history: Duration,
    /// Passed by cargo
    #[arg(long, hide = true)]
    bench: bool,
}

impl Args {
    fn has(&self, part: Part) -> bool {
        self.parts.contains(&part)
    }
}

// One thread for all clients: they wake each other without the system.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failed> {
    let args = Args::parse();
    println!("| store | figure | value |\n|---|---|---|");
    for engine in &args.engines {
        stores::measure_quorate(&args, engine, tempfile::tempdir()?.path()).await?;
    }
    if let Some(program) = &args.etcd {
        stores::measure_etcd(&args, program, tempfile::tempdir()?.path()).await?;
    }
    Ok(())
}
