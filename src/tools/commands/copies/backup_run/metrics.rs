//! The metrics of `backup run`, in a file and over HTTP. They are times and not ages, so that an alert also works when the
//! command has ended.

use std::future::IntoFuture as _;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::routing::get;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use quorate_base::env::files::draft_of;
use quorate_base::env::sync::Locked;

use crate::commands::common::failure::Failure;
use crate::commands::copies::backup_run::RunArgs;
use crate::commands::copies::gauges;
use crate::commands::copies::gauges::Gauge;

/// The names of all gauges.
pub const NAMES: [&str; 6] = [
    "quorate_backup_timestamp_seconds",
    "quorate_backup_size_bytes",
    "quorate_backup_duration_seconds",
    "quorate_backup_interval_seconds",
    "quorate_backup_proof_timestamp_seconds",
    "quorate_backup_proof_interval_seconds",
];

/// The values of the gauges. Times are in milliseconds since the Unix epoch; 0 if there is none yet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Values {
    pub(super) backup_ms: u64,
    pub(super) bytes: u64,
    pub(super) took: Duration,
    pub(super) proof_ms: u64,
    interval: Duration,
    proof_interval: Option<Duration>,
}

impl Values {
    fn gauges(&self) -> Vec<Gauge> {
        let mut all = gauges::of_backup(self.backup_ms, self.bytes, self.took).to_vec();
        all.push(("backup_interval_seconds", "Wanted time between two backups", self.interval.as_secs_f64()));
        if let Some(interval) = self.proof_interval {
            let proved = self.proof_ms as f64 / 1_000.0;
            all.push(("backup_proof_timestamp_seconds", "Time of the newest backup that was proved", proved));
            all.push((
                "backup_proof_interval_seconds",
                "Wanted time between two proofs",
                interval.as_secs_f64(),
            ));
        }
        all
    }
}

/// Publishes the values until it is dropped.
pub(super) struct Metrics {
    values: Arc<Mutex<Values>>,
    /// What the file has.
    written: Mutex<Option<Values>>,
    file: Option<PathBuf>,
    _server: JoinSet<io::Result<()>>,
}

impl Metrics {
    /// Opens the port. The file keeps the values of an earlier run until the first update.
    pub(super) async fn start(args: &RunArgs) -> Result<Metrics, Failure> {
        let interval = args.changes_every.0.unwrap_or(args.every).min(args.every);
        let values =
            Arc::new(Mutex::new(Values { interval, proof_interval: args.prove.0, ..Values::default() }));
        if let Some(file) = &args.metrics_file {
            let draft = draft_of(file);
            let tried = std::fs::write(&draft, "").and_then(|()| std::fs::remove_file(&draft));
            tried
                .map_err(|error| Failure::bad_input(format!("--metrics-file {}: {error}", file.display())))?;
        }
        let mut server = JoinSet::new();
        if let Some(address) = args.listen_metrics {
            let listener = TcpListener::bind(address).await;
            let listener = listener
                .map_err(|error| Failure::bad_input(format!("--listen-metrics {address}: {error}")))?;
            let values = Arc::clone(&values);
            let answer = move || std::future::ready(gauges::text(&values.locked().gauges()));
            server.spawn(axum::serve(listener, Router::new().route("/metrics", get(answer))).into_future());
        }
        Ok(Metrics { values, written: Mutex::default(), file: args.metrics_file.clone(), _server: server })
    }

    pub(super) fn values(&self) -> Values {
        *self.values.locked()
    }

    /// Changes the values. The error says why the file does not have them.
    pub(super) fn update(&self, change: impl FnOnce(&mut Values)) -> Result<(), String> {
        change(&mut self.values.locked());
        let values = self.values();
        if let Some(file) = self.file.as_ref().filter(|_| *self.written.locked() != Some(values)) {
            gauges::write(file, &values.gauges())
                .map_err(|error| format!("write {}: {error}", file.display()))?;
            *self.written.locked() = Some(values);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_gauges_are_listed() {
        let gauges = Values { proof_interval: Some(Duration::ZERO), ..Values::default() }.gauges();
        assert_eq!(gauges.iter().map(|(name, ..)| format!("quorate_{name}")).collect::<Vec<_>>(), NAMES);
    }
}
