//! Records the metrics, and renders them for Prometheus.

use std::sync::atomic::Ordering;
use std::sync::{LazyLock, OnceLock};

use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};

use crate::telemetry::metrics::declarations::*;
use crate::telemetry::metrics::{HANDLES, IS_INSTALLED, keyspaces};
use crate::telemetry::process;

static RECORDER: OnceLock<PrometheusHandle> = OnceLock::new();

/// Starts to record metrics. Call this once, before the first update, because earlier updates are lost.
/// Further calls have no effect.
pub fn install() {
    RECORDER.get_or_init(|| {
        let mut builder = PrometheusBuilder::new();
        for Declared(name, kind, ..) in DECLARED {
            if let Kind::Histogram(buckets) = kind {
                builder = builder
                    .set_buckets_for_metric(Matcher::Full((*name).to_owned()), buckets)
                    .expect("the buckets above are not empty");
            }
        }
        let recorder = builder.build_recorder();
        let handle = recorder.handle();
        // Fails only if a test has installed another recorder. Then nothing is recorded here.
        let _ = metrics::set_global_recorder(recorder);
        describe();
        LazyLock::force(&HANDLES);
        metrics::gauge!(BUILD_INFO, "version" => env!("CARGO_PKG_VERSION")).set(1.0);
        IS_INSTALLED.store(true, Ordering::Release);
        handle
    });
}

fn describe() {
    for Declared(name, kind, unit, help) in DECLARED {
        match kind {
            Kind::Counter => metrics::describe_counter!(*name, *unit, *help),
            Kind::Gauge => metrics::describe_gauge!(*name, *unit, *help),
            Kind::Histogram(_) => metrics::describe_histogram!(*name, *unit, *help),
        }
    }
}

/// All metrics in the Prometheus text format; empty before [`install`].
pub fn render() -> String {
    let Some(recorder) = RECORDER.get() else {
        return String::new();
    };
    recorder.render() + &keyspaces::render() + &process::render()
}

/// The durations of syncs of the log under another name, as a histogram in the Prometheus text format.
pub fn render_log_syncs(name: &str) -> String {
    let text = render();
    let lines = text.lines().filter(|line| line.contains(LOG_SYNC_DURATION));
    lines.map(|line| line.replace(LOG_SYNC_DURATION, name) + "\n").collect()
}

/// Aggregates the recorded values of histograms. Their memory grows with each update until this is called, so
/// call it every few seconds, even if the metrics are not read.
pub fn upkeep() {
    if let Some(recorder) = RECORDER.get() {
        recorder.run_upkeep();
    }
}
