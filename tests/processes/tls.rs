//! A cluster with TLS: what other programs see, and a new CA for all certificates while clients write and hold a lock.

#![allow(clippy::unwrap_used)]

use crate::support;

use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use support::Rig;
use tokio::time::{Instant, sleep};

/// The promise for new certificates.
const RELOADED_WITHIN: Duration = Duration::from_secs(15);

/// Runs `quorate cert` in `dir`.
pub(crate) fn cert(dir: &Path, arguments: &[&str]) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    let output = command.arg("cert").args(arguments).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{arguments:?}: {}", text(&output));
}

/// Three nodes with TLS. Clients use the certificate `orders`.
pub(crate) async fn start(dir: &Path) -> Rig {
    cert(dir, &["node", "n1=*.etcd.test", "n2", "n3"]);
    cert(dir, &["client", "orders"]);
    let mut rig = Rig::new(Path::new(env!("CARGO_BIN_EXE_quorate")), dir, &[]);
    support::tls::use_certificates(&mut rig, &dir.join("certs"), "orders");
    rig.processes.start_all().unwrap();
    rig.ready(&[0, 1, 2]).await;
    rig
}

/// Connects with `openssl s_client` and verifies the name of nodes. Returns its output.
fn connect(dir: &Path, address: &str, arguments: &[&str]) -> String {
    let output = Command::new("openssl")
        .args(["s_client", "-connect", address, "-CAfile", "certs/ca.crt", "-verify_return_error"])
        .args(["-verify_hostname", "node.quorate"])
        .args(arguments)
        .current_dir(dir)
        .stdin(Stdio::null())
        .output();
    text(&output.unwrap())
}

pub(crate) fn text(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in:\n{text}");
    }
}

fn check_connections(dir: &Path, rig: &Rig) {
    let processes = &rig.processes;
    let (clients, nodes, http) =
        (processes.client_address(0), processes.node_address(0), processes.http_address(0));
    let verified = "Verify return code: 0 (ok)";
    assert_contains(&connect(dir, &clients, &["-alpn", "h2"]), &[verified, "ALPN protocol: h2", "TLSv1.3"]);
    assert_contains(&connect(dir, &clients, &["-tls1_2"]), &[verified, "TLSv1.2"]);
    assert_contains(&connect(dir, &http, &["-alpn", "http/1.1"]), &[verified, "ALPN protocol: http/1.1"]);
    let old = ["-tls1_1", "-cipher", "ALL:@SECLEVEL=0"];
    assert_contains(&connect(dir, &clients, &old), &["alert", "Cipher is (NONE)"]);
    let as_client = ["-cert", "certs/orders/tls.crt", "-key", "certs/orders/tls.key", "-ign_eof"];
    assert_contains(&connect(dir, &nodes, &as_client), &["alert access denied"]);
}

/// The serial number of the certificate that a node presents to a new connection.
fn serial(dir: &Path, address: &str) -> String {
    let command = format!(
        "openssl s_client -connect {address} -CAfile certs/ca.crt </dev/null 2>/dev/null | openssl x509 -noout -serial"
    );
    text(&Command::new("sh").args(["-c", &command]).current_dir(dir).output().unwrap())
}

/// Waits until each node has loaded its files `times` times since its start.
async fn wait_reloaded(rig: &Rig, times: usize) {
    let begun = Instant::now();
    let has = |node| rig.processes.log(node).matches("new certificates are in use").count() >= times;
    while !(0..3).all(has) {
        assert!(begun.elapsed() < RELOADED_WITHIN, "the certificates are not reloaded");
        sleep(Duration::from_millis(50)).await;
    }
}

/// Holds a lock until the standard input of the result is closed.
async fn hold_lock(dir: &Path, rig: &Rig) -> tokio::process::Child {
    let mut lock = tokio::process::Command::new(env!("CARGO_BIN_EXE_quorate"));
    lock.args([
        "lock",
        "lock/a",
        "--ttl",
        "10s",
        "--tls-dir",
        "certs/orders",
        "--endpoints",
        &rig.endpoints(),
    ]);
    lock.args(["--", "sh", "-c", "touch held; cat"]);
    lock.current_dir(dir).stdin(Stdio::piped()).stderr(Stdio::piped());
    let holder = lock.kill_on_drop(true).spawn().unwrap();
    support::until("the lock is held", async || dir.join("held").exists()).await;
    holder
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_ca_replaces_the_old_one_without_a_failed_write_or_a_lost_lock() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut rig = start(dir).await;
    check_connections(dir, &rig);
    let writers = support::write(&rig.nodes, "tls/", 5);
    support::wait_acknowledged(&writers, 50, "at the start").await;

    let holder = hold_lock(dir, &rig).await;

    let clients = rig.processes.client_address(0);
    let first = serial(dir, &clients);
    assert!(first.starts_with("serial="), "{first}");
    cert(dir, &["ca", "--replace"]);
    wait_reloaded(&rig, 1).await;
    cert(dir, &["node", "n1", "n2", "n3"]);
    cert(dir, &["client", "orders"]);
    wait_reloaded(&rig, 2).await;
    assert_ne!(serial(dir, &clients), first);
    cert(dir, &["ca", "--remove-old"]);
    let is_closing = |node| rig.processes.log(node).contains("certificate is no longer accepted");
    support::until("the old connections are closed", async || (0..3).all(is_closing)).await;
    // The connections end after 3 seconds, and a lock that is not renewed would end after 10.
    sleep(Duration::from_secs(14)).await;
    let held = holder.wait_with_output().await.unwrap();
    assert!(held.status.success(), "{}", text(&held));
    support::wait_acknowledged(&writers, 50, "with a new CA").await;
    support::stop_and_verify(writers, &rig.nodes).await;

    // A restarted node connects to the others again.
    rig.processes.kill(0).unwrap();
    rig.processes.start(0).unwrap();
    rig.ready(&[0, 1, 2]).await;
}
