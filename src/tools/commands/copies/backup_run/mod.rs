//! `quorate backup run`: makes full and incremental backups, deletes old ones, and proves one from time to time.
//!
//! `jobs.rs` runs these four jobs side by side. `agenda.rs` decides when a job looks at the place, and [`crate::backup::schedule`]
//! what is due there.

pub mod metrics;
pub mod node;
mod prove;
mod agenda;
mod steps;
mod reporter;
mod jobs;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use humantime::format_duration;
use tokio::signal::unix::{SignalKind, signal};

use quorate_base::env::files::keep_new_files_private;
use quorate_base::types::size::Bytes;

use crate::commands::common::context::Context;
use crate::commands::common::environment::temporary_directory;
use crate::commands::common::failure::Failure;
use crate::commands::common::global::parse_time;
use crate::commands::copies::backup_common::open_store;
use crate::commands::copies::backup_keys::EncryptionArgs;
use crate::commands::copies::backup_run::jobs::Jobs;
use crate::commands::copies::backup_run::metrics::Metrics;
use crate::commands::copies::backup_run::steps::Steps;

/// A backup can be continued for 9 minutes. The rest is for delays and one retry.
const CHANGES_INTERVAL_MAX: Duration = Duration::from_secs(8 * 60);
/// Longer times are mistakes, and could not be added to a clock.
const TIME_MAX: Duration = Duration::from_secs(100 * 366 * 24 * 3_600);

#[derive(Debug, Args)]
#[command(after_help = "\
Runs until it is stopped. After a failure it prints the cause, and tries again in 30 seconds; a
proof waits for the next backup, and a deletion for an hour. The backups in the place are its only
state, so a restart continues the schedule, and a second run on the same place shares the work. The
key file is read again for each backup.

--keep counts back from the newest complete backup, so failures never delete the last good one. The
last proved backup is kept in any case, and so are as many full ones as --keep divided by --every.

A proof compares a new backup with the cluster, restores it into a temporary node on this machine, and
compares again. That node stores all data unencrypted, in a new folder below --prove-dir. So with
--key-file, proofs fail until you choose that directory; backups continue.

Example:
  quorate backup run /backups --keep 7d
  quorate backup run s3://backups/quorate --keep 30d --key-file backup.keys --prove-dir /encrypted/proofs
  quorate backup run /backups --every 1h --changes-every 1m --keep 2d --prove weekly")]
pub struct RunArgs {
    /// Directory or s3://BUCKET/PATH for the backups of one or more clusters
    place: String,
    /// Interval of full backups
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = parse_duration)]
    every: Duration,
    /// Interval of incremental backups: at most 8m, or `never`
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = parse_changes_interval)]
    changes_every: Interval,
    /// Keep every moment of this time restorable, such as 7d, and delete older backups [default: keep all]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    keep: Option<Duration>,
    /// Interval of proofs: hourly, daily, weekly, never, or a time such as 12h
    #[arg(long, value_name = "TIME", default_value = "daily", value_parser = parse_interval)]
    prove: Interval,
    /// Directory for the temporary node of a proof. It needs three times the size of all keys and values, and 1 GiB
    /// [default without --key-file: TMPDIR, or /var/tmp]
    #[arg(long, value_name = "DIR")]
    prove_dir: Option<PathBuf>,
    #[command(flatten)]
    encryption: EncryptionArgs,
    /// Maximum rate of reading from each node, per second; 0 for no limit
    #[arg(long, value_name = "SIZE", default_value = "64MiB")]
    rate: Bytes,
    /// Keep the times of the last backup and proof in this file, for the textfile collector of Prometheus' node_exporter
    #[arg(long, value_name = "FILE")]
    metrics_file: Option<PathBuf>,
    /// Serve the same metrics at http://IP:PORT/metrics
    #[arg(long, value_name = "IP:PORT")]
    listen_metrics: Option<SocketAddr>,
}

/// The time between two repetitions; `None` for never.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Interval(Option<Duration>);

impl RunArgs {
    fn prove_dir(&self) -> PathBuf {
        self.prove_dir.clone().unwrap_or_else(temporary_directory)
    }

    /// Data that is encrypted in the backups is stored in clear text only where the user has said so.
    fn check_may_prove(&self) -> Result<(), Failure> {
        if self.encryption.key_file.is_none() || self.prove_dir.is_some() {
            return Ok(());
        }
        Err(Failure::bad_input(
            "the backups are encrypted, but the temporary node of a proof would store their data in clear text; name a \
             directory on an encrypted disk with --prove-dir, or use --prove never",
        ))
    }

    /// `None` if no incremental backup fits between two full ones.
    fn changes_interval(&self) -> Option<Duration> {
        self.changes_every.0.filter(|interval| *interval < self.every)
    }

    fn summary(&self) -> String {
        let how_often = |Interval(interval)| match interval {
            Some(interval) => format!("every {}", format_duration(interval)),
            None => "never".to_owned(),
        };
        let kept = match self.keep {
            Some(keep) => format!("for {}", format_duration(keep)),
            None => "all, since --keep is not given".to_owned(),
        };
        let [full, changes, proofs] =
            [Interval(Some(self.every)), self.changes_every, self.prove].map(how_often);
        format!(
            "{}: full backups: {full}; incremental ones: {changes}; proofs: {proofs}; kept: {kept}",
            self.place
        )
    }
}

/// Fails only at the start, for a mistake in the options that no retry can mend.
pub async fn run(args: RunArgs, context: &Context) -> Result<(), Failure> {
    keep_new_files_private();
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    if let Some(file) = args.encryption.key_file.as_ref().filter(|file| file.exists() && !file.is_file()) {
        let file = file.display();
        return Err(Failure::bad_input(format!(
            "key file {file}: must be a regular file, since it is read for each backup"
        )));
    }
    open_store(&args.place, args.encryption.key_file.as_deref())?;
    context.admin()?;
    if args.prove.0.is_some() && args.check_may_prove().is_ok() {
        node::check_dir(&args.prove_dir())?;
    }
    let metrics = Metrics::start(&args).await?;
    context.environment.notify(args.summary());
    let steps = Steps::new(&args, &metrics, context);
    let jobs = futures::future::join(Jobs::new(&steps).run(), steps.sweep());
    // Dropping the jobs ends and deletes the node of a proof.
    tokio::select! {
        biased;
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
        _ = Box::pin(jobs) => {}
    }
    context.environment.notify("stopped");
    Ok(())
}

fn parse_duration(text: &str) -> Result<Duration, String> {
    match parse_time(text)? {
        time if time < Duration::from_secs(1) => Err("must be at least 1s".to_owned()),
        time if time > TIME_MAX => Err("must be at most 100 years".to_owned()),
        time => Ok(time),
    }
}

fn parse_interval(text: &str) -> Result<Interval, String> {
    let time = match text {
        "never" => return Ok(Interval(None)),
        "hourly" => "1h",
        "daily" => "1d",
        "weekly" => "7d",
        time if time.starts_with(char::is_alphabetic) => {
            return Err("must be hourly, daily, weekly, never, or a time such as 12h".to_owned());
        }
        time => time,
    };
    parse_duration(time).map(Some).map(Interval)
}

fn parse_changes_interval(text: &str) -> Result<Interval, String> {
    let interval = parse_interval(text)?;
    match interval.0 > Some(CHANGES_INTERVAL_MAX) {
        true => {
            Err("must be at most 8m, because shards keep their changes for only 10 minutes; or use `never`"
                .to_owned())
        }
        false => Ok(interval),
    }
}
