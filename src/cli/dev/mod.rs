//! `quorate dev`: runs a local cluster, each node as a child process.
//!
//! A child stops when its standard input is closed, so it never outlives this process. Each child has its own
//! process group: Ctrl-C reaches only this process, which then stops the children.

mod plan;
mod readiness;
mod process;
mod cluster;
mod control;
mod temporary_nodes;
mod temporary;

use std::path::PathBuf;
use std::sync::Arc;

use self::cluster::Cluster;
use self::plan::Plan;
use crate::cli::shared_memory;
use quorate_base::env::files::{DiskFiles, Files, keep_new_files_private};
use quorate_server::start::options::DECLARATIONS;
use quorate_tools::commands::common::context::Context;
use quorate_tools::commands::common::failure::Failure;

/// The options of `quorate serve` whose variables have an effect here, or are also meant for other commands.
const EXPECTED_VARIABLES: [&str; 5] = ["log", "engine", "tls_dir", "tls_name", "traces"];

const ENGINES: [&str; 2] = ["sled", "fjall"];

/// The end of the help text.
const HELP: &str = "\
Examples:
  Three nodes with their data in ./.quorate-dev:
    quorate dev

  Three nodes with TLS:
    quorate dev --tls

  Five nodes with another directory, on ports 9000, 9001, 9002, 9010, ...:
    quorate dev --dir /tmp/play --nodes 5 --base-port 9000

To start with an empty cluster, stop it and remove the directory.

With --temporary, each line of standard input is a command, and gets one line as its answer:
  kill NODE, pause NODE, resume NODE, restart NODE
  leader KEY [KEYSPACE], kill-leader KEY [KEYSPACE]    with percent-encoding in KEY, as in a URL

Exit codes: 0 stopped by Ctrl-C, 1 or 2 the cluster could not start, 3 invalid input";

/// Options of `quorate dev`.
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = HELP)]
pub struct Args {
    /// Directory for data and logs; an existing cluster in it is started again
    #[arg(long, value_name = "DIR", default_value = ".quorate-dev")]
    dir: PathBuf,

    /// Number of nodes [default: 3, or as in the existing cluster]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=9))]
    nodes: Option<u16>,

    /// Client port of the first node. Its node port is 1 higher and its HTTP port 2 higher. The ports of each
    /// further node are 10 higher [default: 7400, or as in the existing cluster]. The etcd API is on port 2379
    /// with the default ports, otherwise 3 higher than the client port, and the HTTP API is 4 higher. Each of the two is left out if its
    /// port is in use
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..=65_000))]
    base_port: Option<u16>,

    /// Use TLS, with certificates that are created in the directory `certs`. Also moves an existing cluster to
    /// TLS, which then keeps it
    #[arg(long)]
    tls: bool,

    /// Domain below which clients of etcd choose a keyspace by the name of the host, such as acme.etcd.localhost
    #[arg(long, value_name = "DOMAIN", default_value = "etcd.localhost")]
    etcd_domain: String,

    /// Storage engine of the nodes. An existing cluster is converted [default: QUORATE_ENGINE, sled, or as in the existing
    /// cluster]
    #[arg(long, value_name = "ENGINE", value_parser = ENGINES)]
    engine: Option<String>,

    /// Run a cluster for a test, on free ports and in a new directory below TMPDIR. Prints its addresses when it is ready.
    /// When standard input is closed, kills the nodes and removes their data
    #[arg(long, conflicts_with_all = ["dir", "base_port"])]
    temporary: bool,
}

/// Runs the cluster until it is stopped.
pub async fn run(mut args: Args, context: &Context) -> Result<(), Failure> {
    keep_new_files_private();
    for variable in ignored_variables(|name| std::env::var_os(name).is_some()) {
        eprintln!("warning: {variable} is ignored; it is for `quorate serve`");
    }
    args.engine = args.engine.or_else(|| engine_of_variable(std::env::var("QUORATE_ENGINE").ok()?));

    if args.temporary { temporary::run(&args, context).await } else { run_lasting(&args).await }
}

async fn run_lasting(args: &Args) -> Result<(), Failure> {
    DiskFiles.create_dir_all(&args.dir)?;
    let _lock = DiskFiles.lock(&args.dir.join("lock")).map_err(|error| match error.kind() {
        std::io::ErrorKind::WouldBlock => Failure::bad_input(format!(
            "another `quorate dev` uses {}; stop it, or choose another --dir",
            args.dir.display()
        )),
        _ => Failure::from(error).with_context(format!("lock {}", args.dir.display())),
    })?;

    let (mut plan, found) = Plan::resolve(args)?;
    plan.check_ports()?;
    plan.create_certificates()?;
    plan.find_optional_ports();
    plan.save()?;
    shared_memory::maybe_warn(plan.nodes.into());

    let mut cluster = Cluster::start(Arc::new(plan))?;
    let outcome = cluster.run_until_stopped(found).await;
    println!("stopping");
    cluster.stop().await?;
    outcome?;
    println!("stopped; the data is in {}", args.dir.display());
    Ok(())
}

/// A value that names no engine does not prevent the start.
fn engine_of_variable(value: String) -> Option<String> {
    let is_engine = ENGINES.contains(&value.as_str());
    if !is_engine && !value.is_empty() {
        eprintln!("warning: QUORATE_ENGINE is ignored; it must be sled or fjall, not {value:?}");
    }
    is_engine.then_some(value)
}

/// The variables of `quorate serve` that are set, and that the nodes do not get.
fn ignored_variables(is_set: impl Fn(&str) -> bool) -> Vec<String> {
    let keys = DECLARATIONS.iter().map(|declared| declared.key).chain(["config"]);
    let keys = keys.filter(|key| !EXPECTED_VARIABLES.contains(key));
    keys.map(|key| format!("QUORATE_{}", key.to_uppercase())).filter(|name| is_set(name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_variable_without_an_engine_is_ignored() {
        let engines = ["fjall", "", "rocks"].map(|value| engine_of_variable(value.to_owned()));
        assert_eq!(engines, [Some("fjall".to_owned()), None, None]);
    }

    #[test]
    fn variables_without_an_effect_are_named() {
        let set = ["QUORATE_CACHE_BYTES", "QUORATE_ENGINE", "QUORATE_LOG", "QUORATE_ENDPOINTS"];
        assert_eq!(ignored_variables(|name| set.contains(&name)), ["QUORATE_CACHE_BYTES"]);
    }
}
