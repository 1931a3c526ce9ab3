//! The command `quorate doctor`: watches the cluster for some seconds, and prints what is wrong.
//!
//! `watch.rs` collects the observations, and `findings` turns them into findings with the rules of the other files.

mod observations;
mod finding;
mod repairs;
mod availability;
mod node_ports;
mod disks;
mod speed;
mod large_writes;
mod borders;
mod merges;
mod traffic;
mod memory;
mod processors;
mod upkeep;
mod report;
mod probes;
mod watch;
#[cfg(test)]
mod tests;

use std::time::Duration;

use clap::Args;

use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::doctor::finding::Finding;
use crate::commands::doctor::observations::Observations;

#[derive(Debug, Args)]
#[command(after_help = "\
Prints the worst problem first, each with its evidence and a next step. It changes nothing, needs the
level view, and works without a majority. It ends at the latest --timeout after --duration. With the
level operate, it also checks the timestamps of shards.

Exits with 0 without findings, with 1 if there are some, and with 2 if no node answers. Advice to
merge shards is no finding.

Example:
  quorate doctor
  quorate doctor --duration 1m -o json")]
pub struct DoctorArgs {
    /// How long to watch the cluster
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = decode_duration)]
    duration: Duration,
}

fn decode_duration(text: &str) -> Result<Duration, String> {
    let duration = quorate_base::types::duration::parse(text)?;
    let is_valid = (Duration::from_secs(1)..=Duration::from_secs(600)).contains(&duration);
    is_valid.then_some(duration).ok_or_else(|| "must be from 1s to 10m".to_owned())
}

/// Fails without a message if there are findings.
pub async fn run(args: DoctorArgs, context: &Context) -> Result<(), Failure> {
    let observations = watch::watch(args.duration, context).await?;
    let findings = findings(&observations);
    if context.is_json() {
        context.print_json(report::json(&findings, &observations))?;
    } else {
        context.environment.print(report::text(&findings, &observations))?;
    }
    if findings.is_empty() { Ok(()) } else { Err(Failure { message: None, ..Failure::error("") }) }
}

/// What is wrong, the worst first.
fn findings(seen: &Observations) -> Vec<Finding> {
    let rules = [
        availability::findings,
        node_ports::findings,
        disks::findings,
        speed::findings,
        large_writes::findings,
        borders::findings,
        traffic::findings,
        memory::findings,
        processors::findings,
        upkeep::findings,
    ];
    let mut findings: Vec<Finding> = rules.iter().flat_map(|rules| rules(seen)).collect();
    findings.sort_by_key(|finding| finding.kind);
    findings
}
