//! Runs `quorate doctor`.

use serde_json::Value as Json;
use tokio::time::Instant;

use super::{READY, command, run};

/// Raises the limits that the machine of a test may reach by itself. `flags` are empty, or begin with a space.
pub async fn ignore_machine(endpoints: &str, flags: &str) {
    for setting in ["full_percent 100", "slow_min 200ms"] {
        run(endpoints, &format!("placement set {setting}{flags}")).await;
    }
}

/// The output in JSON, after a second of watching.
pub async fn report(endpoints: &str, flags: &str) -> Json {
    let output = command(endpoints, &format!("doctor --duration 1s -o json{flags}")).output().await.unwrap();
    let report: Json = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    assert_eq!(output.status.code(), Some(i32::from(report["findings"][0].is_object())), "{report:#}");
    report
}

/// Waits until the first finding has this kind and contains this text, and returns the report. Nodes need some seconds to
/// measure a change.
pub async fn wait_first(endpoints: &str, flags: &str, kind: &str, text: &str) -> Json {
    let end = Instant::now() + READY;
    loop {
        let report = report(endpoints, flags).await;
        let first = &report["findings"][0];
        if first["kind"] == kind && first.to_string().contains(text) {
            return report;
        }
        assert!(Instant::now() < end, "the first finding is not {kind} with {text:?}: {report}");
    }
}
