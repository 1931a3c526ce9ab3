//! Commands, their output and their exit codes, against an in-memory cluster. The tests run in paused tokio
//! time, except where a thread reads a file: paused time does not advance while a thread runs.

#![allow(clippy::unwrap_used, reason = "a test ends at the first surprise")]

use crate::fake;
mod backup;
mod bad_backups;
mod beside;
mod encrypted;
mod engine_advice;
mod incremental;
mod interruptions;
mod jobs;
mod large_shard;
mod loads;
mod moments;
mod place;
mod placing;
mod positions;
mod repeated_restores;
mod revert;
mod scheduled;
mod second_standby;
mod tables;
mod txn;
mod typed;
mod undo;
mod users;
mod watching;

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use fake::{Cluster, Fault, START_MS};
use quorate::cli;
use quorate::client::RequestIds;
use quorate::commands::common::environment::Environment;
use quorate::error::Error;
use quorate::etcd::names;
use quorate::server::ports::{GrpcServer, Stop};
use quorate::testkit::processes::send_signal;
use rustix::process::Signal;
use serde_json::{Value as Json, json};
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// How a suggested command with a position begins.
const PINNED: &str = "quorate --endpoints n1:7400,n2:7400,n3:7400 --cluster c1c1c1c1c1c1c1c1c1c1c1c1c1c1c1c1";

/// The result of a command.
#[derive(Debug, Clone, PartialEq)]
struct CommandResult {
    code: u8,
    out: Vec<u8>,
    err: String,
}

impl CommandResult {
    fn out(&self) -> &str {
        std::str::from_utf8(&self.out).unwrap()
    }

    fn json(&self) -> Json {
        serde_json::from_slice(&self.out).unwrap()
    }

    fn json_lines(&self) -> Vec<Json> {
        let lines = self.out().lines();
        lines.map(|line| serde_json::from_str(line).unwrap()).collect()
    }
}

#[derive(Clone, Default)]
struct Shared(Arc<Mutex<Vec<u8>>>);

impl Shared {
    fn text(&self) -> String {
        String::from_utf8(self.0.lock().unwrap().clone()).unwrap()
    }
}

impl Write for Shared {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().extend(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

fn ids() -> RequestIds {
    static COUNT: AtomicU64 = AtomicU64::new(1);
    RequestIds::new(
        || START_MS,
        || {
            let mut bytes = [0; 10];
            bytes[2..].copy_from_slice(&COUNT.fetch_add(1, Ordering::Relaxed).to_be_bytes());
            bytes
        },
    )
}

/// Runs `quorate --endpoints n1..n3 WORDS` with `stdin` as standard input.
async fn run_with(
    cluster: &Cluster,
    words: &[&str],
    stdin: impl Read + Send + 'static,
    stdout: impl Write + Send + 'static,
) -> (u8, String) {
    run_with_stderr(cluster, words, stdin, stdout, Shared::default()).await
}

/// Standard error can be read in `err` while the command runs.
async fn run_with_stderr(
    cluster: &Cluster,
    words: &[&str],
    stdin: impl Read + Send + 'static,
    stdout: impl Write + Send + 'static,
    err: Shared,
) -> (u8, String) {
    let quorate = ["quorate", "--endpoints", "n1:7400,n2:7400,n3:7400"];
    let line = quorate.iter().chain(words).map(Into::into);
    let cli = match cli::parse(line.collect()) {
        Ok(cli) => cli,
        Err(error) => return (cli::usage_exit_code(&error), error.to_string()),
    };
    let cluster = cluster.clone();
    let channel = move || Arc::new(cluster.clone()) as _;
    let environment = Environment::new(channel, ids, stdin, stdout, err.clone());
    let code = cli::run(cli, environment).await.map_or_else(|failure| failure.exit_code, |()| 0);
    (code, err.text())
}

async fn run_with_stdin(cluster: &Cluster, words: &[&str], stdin: &[u8]) -> CommandResult {
    let out = Shared::default();
    let stdin = std::io::Cursor::new(stdin.to_vec());
    let (code, err) = run_with(cluster, words, stdin, out.clone()).await;
    let out = out.0.lock().unwrap().clone();
    CommandResult { code, out, err }
}

async fn run_command(cluster: &Cluster, words: &[&str]) -> CommandResult {
    run_with_stdin(cluster, words, b"").await
}

fn values(cluster: &Cluster) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let state = cluster.state();
    let pairs = state.data.iter();
    pairs.map(|(key, found)| (key.to_vec(), found.value.to_vec())).collect()
}

#[tokio::test(start_paused = true)]
async fn get_prints_exactly_the_bytes_of_the_value() {
    let cluster = Cluster::new();
    let value = [0, 0xff, b'\n', b'x'];
    cluster.store("a", value.to_vec());
    let result = run_command(&cluster, &["get", "a"]).await;
    assert_eq!((result.code, &result.out[..], result.err.as_str()), (0, &value[..], ""));
}

#[tokio::test(start_paused = true)]
async fn get_prints_version_and_read_time_as_json() {
    let cluster = Cluster::new();
    cluster.store("a", "hello");
    let version = cluster.state().timestamp.0.to_string();
    let result = run_command(&cluster, &["get", "a", "-o", "json"]).await.json();
    assert_eq!(result["key"], "a");
    assert_eq!(result["value"], "hello");
    assert_eq!(result["version"], version);
    assert!(result["as_of"].as_str().unwrap() > version.as_str());

    cluster.store(vec![0xff], vec![0xfe]);
    let result = run_command(&cluster, &["get", "--hex", "ff", "-o", "json"]).await.json();
    assert_eq!((&result["key_base64"], &result["value_base64"]), (&json!("/w=="), &json!("/g==")));
}

#[tokio::test(start_paused = true)]
async fn each_kind_of_error_has_its_exit_code() {
    let cluster = Cluster::new();
    let missing = run_command(&cluster, &["get", "a"]).await;
    assert_eq!((missing.code, missing.out.len()), (4, 0));
    assert_eq!(missing.err, "error: key a does not exist\n");

    let refused = run_command(&cluster, &["get", ""]).await;
    assert_eq!(refused.code, 3);
    assert_eq!(refused.err, "error: key: is empty; nothing was changed\n");

    cluster.expect_new_client();
    cluster.fault(1, Fault::Refuse(Error::NoSpace { free_bytes: 5 }));
    assert_eq!(run_command(&cluster, &["put", "a", "b"]).await.code, 1);

    cluster.state().down.extend([1, 2, 3]);
    let unreachable = run_command(&cluster, &["get", "a", "--timeout", "1s"]).await;
    assert_eq!(unreachable.code, 2);
    assert!(unreachable.err.contains("connection refused"), "{}", unreachable.err);
}

#[tokio::test(start_paused = true)]
async fn invalid_arguments_exit_with_3_and_help_with_0() {
    let cluster = Cluster::new();
    let wrong: &[&[&str]] = &[
        &[],
        &["fetch", "a"],
        &["get"],
        &["get", "a", "--unknown"],
        &["get", "a", "-o", "yaml"],
        &["get", "a", "--timeout", "soon"],
        &["get", "--hex", "xyz"],
        &["get", "a", "--cluster", "12"],
        &["put", "a"],
        &["put", "a", "b", "--file", "c"],
        &["cas", "a", "b"],
        &["cas", "a", "b", "--expect", "c", "--expect-absent"],
        &["delete"],
        &["delete", "a", "--prefix", "b"],
        &["scan", "--start", "b", "--end", "a"],
        &["shard", "transfer-leader", "shard"],
        &["shard", "split"],
        &["shard", "split", "s1"],
        &["shard", "split", "s1", "--at", "m", "--at", "n"],
        &["shard", "split", "s1", "--at", "m", "--count", "2"],
        &["shard", "split", "--prefix", "p"],
        &["shard", "split", "--prefix", "p", "--count", "1"],
        &["shard", "split", "s0", "--at", "m"],
        &["shard", "list", "--prefix", "x", "--hex"],
        &["shard", "explain"],
        &["shard", "explain", "xyz", "--hex"],
        &["shard", "merge"],
        &["shard", "merge", "s0"],
        &["shard", "merge", "xyz", "--hex"],
        &["shard", "move", "s1", "--from", "n1"],
        &["shard", "move", "placement", "--from", "n1", "--to", "n2"],
        &["node", "drain"],
        &["node", "remove"],
        &["operator", "cancel"],
        &["placement", "set", "split_bytes"],
        &["placement", "set", "split_bytes", ""],
        &["placement", "reset"],
        &["rule", "set"],
        &["rule", "set", "a", "--replicas", "2"],
        &["rule", "set", "a", "--require", "zone"],
        &["rule", "set", "a", "--spread", "a b"],
        &["rule", "set", "a", "--require", "zone=a", "--forbid", "zone=a"],
        &["rule", "set", "a", "--file", "b"],
        &["rule", "set", "--file", "b", "--replicas", "3"],
        &["rule", "set", "--file", "/there/is/no/such/file"],
        &["rule", "delete"],
        &["keyspace", "create"],
        &["keyspace", "create", "A"],
        &["keyspace", "create", "a", "--buckets", "4"],
        &["keyspace", "create", "a", "--hash", "--buckets", "3"],
        &["keyspace", "create", "a", "--hash", "--parts", "257"],
        &["keyspace", "create", "a", "--prefix", ""],
        &["keyspace", "delete"],
        &["get", "a", "--keyspace", "A"],
        &["bench", "write"],
        &["put", "a", "b", "--request-id", "00"],
        &["import", "/there/is/no/such/file"],
        &["export", "--resume"],
        &["export", "a", "--resume", "--at", "now"],
        &["export", "a", "--resume", "--at", "5s"],
        &["export", "--at", "yesterday"],
    ];
    for words in wrong {
        let result = run_command(&cluster, words).await;
        assert_eq!(result.code, 3, "{words:?}: {}", result.err);
        assert!(!result.err.is_empty() && result.out.is_empty());
    }
    assert_eq!(cluster.take_calls(), "");
    for words in [["--help"], ["--version"]] {
        assert_eq!(run_command(&cluster, &words).await.code, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn values_are_read_from_the_argument_standard_input_or_a_file() {
    let cluster = Cluster::new();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), [1, 2, 0xff]).unwrap();
    let path = file.path().to_str().unwrap();
    assert_eq!(run_command(&cluster, &["put", "a", "text"]).await.code, 0);
    assert_eq!(run_with_stdin(&cluster, &["put", "b", "-"], b"in\n").await.code, 0);
    assert_eq!(run_command(&cluster, &["put", "c", "--file", path]).await.code, 0);
    assert_eq!(run_command(&cluster, &["put", "--hex", "0001", "ff"]).await.code, 0);
    assert_eq!(run_command(&cluster, &["put", "--base64", "AAI=", "/g=="]).await.code, 0);
    let expected: [(&[u8], &[u8]); 5] = [
        (b"\x00\x01", b"\xff"),
        (b"\x00\x02", b"\xfe"),
        (b"a", b"text"),
        (b"b", b"in\n"),
        (b"c", b"\x01\x02\xff"),
    ];
    let expected = expected.map(|(key, value)| (key.to_vec(), value.to_vec()));
    assert_eq!(values(&cluster), BTreeMap::from(expected));
}

#[tokio::test(start_paused = true)]
async fn text_is_stored_unchanged() {
    let cluster = Cluster::new();
    let stored = async |words: &[&str]| {
        let result = run_command(&cluster, words).await;
        assert_eq!(result.code, 0, "{words:?}: {}", result.err);
        run_command(&cluster, &["get", "a"]).await.out().to_owned()
    };
    for value in ["-5", "-x", "-hello", "-h", "--help", "--no-such-option", "--a=b"] {
        assert_eq!(stored(&["put", "a", value]).await, value);
        assert_eq!(stored(&["put", "a", value, "--timeout", "1s"]).await, value);
    }
    for value in ["--hex", "--", "-o", "--file"] {
        assert_eq!(stored(&["put", "a", "--", value]).await, value);
        let result = run_command(&cluster, &["put", "a", value]).await;
        assert_eq!(result.code, 3, "{value} may be an option without the word after it");
    }
    stored(&["put", "a", "-5"]).await;
    assert_eq!(stored(&["cas", "a", "-6", "--expect", "-5"]).await, "-6");
    let result = run_command(&cluster, &["put", "-k", "v"]).await;
    assert_eq!((result.code, run_command(&cluster, &["get", "-k"]).await.out()), (0, "v"));
    let result = run_command(&cluster, &["put", "a", "-"]).await;
    assert!(result.err.contains("standard input is empty"), "{}", result.err);
}

#[tokio::test(start_paused = true)]
async fn a_value_that_is_too_long_is_rejected_before_it_is_sent() {
    let cluster = Cluster::new();
    let long = vec![b'x'; 1024 * 1024 + 1];
    let result = run_with_stdin(&cluster, &["put", "a", "-"], &long).await;
    assert_eq!((result.code, cluster.take_calls().as_str()), (3, ""));
    assert!(result.err.contains("at most 1048576 bytes"), "{}", result.err);
}

#[tokio::test(start_paused = true)]
async fn an_unknown_outcome_is_reported_with_the_request_id_for_a_retry() {
    let cluster = Cluster::new();
    cluster.state().every_write = Some(Fault::LoseAnswer);
    let result = run_command(&cluster, &["put", "a", "b", "-o", "json"]).await;
    let error: Json = serde_json::from_str(&result.err).unwrap();
    assert_eq!((result.code, &error["exit_code"]), (1, &json!(1)));
    let id = error["request_id"].as_str().unwrap();
    cluster.state().every_write = None;
    let result = run_command(&cluster, &["put", "a", "b", "--request-id", id, "-o", "json"]).await;
    assert_eq!((result.code, &result.json()["request_id"]), (0, &json!(id)));
    assert_eq!(cluster.state().versions.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn cas_writes_only_if_the_expected_value_is_stored() {
    let cluster = Cluster::new();
    let absent = ["cas", "a", "1", "--expect-absent"];
    assert_eq!(run_command(&cluster, &absent).await.code, 0);
    let again = run_command(&cluster, &absent).await;
    assert_eq!(again.code, 1);
    assert!(again.err.contains("key a is not as expected: its version is"), "{}", again.err);
    assert_eq!(run_command(&cluster, &["cas", "a", "2", "--expect", "1"]).await.code, 0);
    assert_eq!(run_command(&cluster, &["cas", "a", "3", "--expect", "1"]).await.code, 1);
    let version = run_command(&cluster, &["get", "a", "-o", "json"]).await.json()["version"].clone();
    let words = ["cas", "a", "4", "--expect-version", version.as_str().unwrap()];
    assert_eq!(run_command(&cluster, &words).await.code, 0);
    assert_eq!(run_command(&cluster, &["cas", "b", "1", "--expect-present"]).await.code, 1);
    assert_eq!(run_command(&cluster, &["get", "a"]).await.out(), "4");
}

#[tokio::test(start_paused = true)]
async fn a_held_lock_and_an_unknown_outcome_have_different_exit_codes() {
    let cluster = Cluster::new();
    let lock = ["cas", "lock", "me", "--expect-absent", "-o", "json"];
    let failed = async |words: &[&str]| {
        let result = run_command(&cluster, words).await;
        let error: Json = serde_json::from_str(&result.err).unwrap();
        (result.code, error)
    };
    cluster.state().every_write = Some(Fault::LoseAnswer);
    let (code, error) = failed(&lock).await;
    assert_eq!((code, &error["kind"]), (5, &json!("UNKNOWN_OUTCOME")));
    assert_eq!((&error["effect"], &error["retry"]), (&json!("unknown"), &json!("same_request_id")));
    cluster.state().every_write = None;
    let (code, error) = failed(&lock).await;
    assert_eq!((code, &error["kind"]), (1, &json!("CONDITION_FAILED")));
    assert_eq!(error["effect"], "none");
    let (code, error) = failed(&["get", "missing", "-o", "json"]).await;
    assert_eq!((code, &error["kind"]), (4, &json!("NOT_FOUND")));
}

#[tokio::test(start_paused = true)]
async fn delete_removes_a_key_or_a_range_and_prints_the_number_of_keys() {
    let cluster = Cluster::new();
    for number in 0..2_500 {
        cluster.store(format!("p/{number:05}"), "v");
    }
    cluster.store("q", "v");
    assert_eq!(run_command(&cluster, &["delete", "q"]).await.out(), "deleted 1\n");
    assert_eq!(run_command(&cluster, &["delete", "q"]).await.out(), "nothing changed\n");
    let result = run_command(&cluster, &["delete", "--prefix", "p/", "-o", "json"]).await;
    let printed = result.json();
    let undo = printed["undo"].as_str().unwrap();
    assert!(undo.starts_with(&format!("{PINNED} revert --prefix p/ --undo ")), "{undo}");
    let before = (cluster.state().history[2_503].version.0 - 1).to_string();
    assert_eq!(printed, json!({ "deleted": 2_500, "before": before, "undo": undo }));
    assert!(cluster.state().data.is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_empty_argument_does_not_select_every_key() {
    let cluster = Cluster::new();
    run_command(&cluster, &["keyspace", "create", "users"]).await;
    run_command(&cluster, &["put", "--keyspace", "users", "a", "1"]).await;
    cluster.store("a", "1");
    cluster.take_calls();
    let unset: [&[&str]; 10] = [
        &["delete", "--prefix", ""],
        &["delete", "--prefix=", "--hex"],
        &["delete", "--start", "", "--base64"],
        &["delete", "--start", "a", "--end", ""],
        &["delete", "--keyspace", "users", "--prefix", ""],
        &["delete", "--keyspace", "", "--all"],
        &["shard", "merge", ""],
        &["shard", "split", "--at", ""],
        &["shard", "split", "s1", "--hex", "--at", ""],
        &["shard", "split", "--prefix", "", "--count", "4"],
    ];
    for words in unset {
        let result = run_command(&cluster, words).await;
        assert_eq!(result.code, 3, "{words:?}: {}{}", result.out(), result.err);
    }
    for option in ["--at", "--prefix"] {
        let count = if option == "--at" { &[][..] } else { &["--count", "4"] };
        let result = run_command(&cluster, &[&["shard", "split", option, ""], count].concat()).await;
        assert_eq!(result.err, format!("error: {option} is empty; nothing was changed\n"));
    }
    assert_eq!((cluster.take_calls().as_str(), values(&cluster).len()), ("", 2));
    let result = run_command(&cluster, &["delete", "--start", "", "--end", "b"]).await;
    assert_eq!(result.out(), "deleted 1\n", "{}", result.err);
}

#[tokio::test(start_paused = true)]
async fn scan_prints_keys_in_order_and_reports_further_ones() {
    let cluster = Cluster::new();
    cluster.store("a", "1");
    cluster.store("b\t", vec![0xff]);
    cluster.store("c", "3");
    let result = run_command(&cluster, &["scan", "--limit", "2"]).await;
    assert_eq!(result.out(), "a\t1\nb\\t\t\\xff\n");
    assert!(result.err.contains("there may be more"), "{}", result.err);
    let result = run_command(&cluster, &["scan", "--reverse", "--keys-only", "--start", "b"]).await;
    assert_eq!((result.out(), result.err.as_str()), ("c\nb\\t\n", ""));
    let lines = run_command(&cluster, &["scan", "-o", "json", "--prefix", "b"]).await.json_lines();
    assert_eq!(lines.len(), 1);
    assert_eq!((&lines[0]["key"], &lines[0]["value_base64"]), (&json!("b\t"), &json!("/w==")));
}

#[tokio::test(start_paused = true)]
async fn a_closed_output_pipe_ends_the_command_without_an_error() {
    struct Gone;
    impl Write for Gone {
        fn write(&mut self, _: &[u8]) -> std::io::Result<usize> {
            Err(std::io::ErrorKind::BrokenPipe.into())
        }
        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }
    let cluster = Cluster::new();
    cluster.store("a", "1");
    for words in [["scan"], ["export"]] {
        let ended = run_with(&cluster, &words, std::io::empty(), Gone).await;
        assert_eq!(ended, (0, String::new()), "{words:?}");
    }
}

fn write_lines(path: &Path, lines: &[String]) {
    std::fs::write(path, lines.join("\n") + "\n").unwrap();
}

fn lines(count: usize) -> Vec<String> {
    let line = |number| json!({ "key": format!("k{number:04}"), "value": format!("v{number}") });
    (1..=count).map(|number| line(number).to_string()).collect()
}

#[tokio::test]
async fn an_export_equals_the_imported_records() {
    let directory = tempfile::tempdir().unwrap();
    let (input, output) = (directory.path().join("in"), directory.path().join("out"));
    let mut all = lines(2_500);
    all.push(r#"{"key_base64":"/w==","value":"grüß\u0000\n"}"#.to_string());
    all.insert(7, r#"{"key":"k0007b","value_base64":"/wA="}"#.to_string());
    write_lines(&input, &all);
    let cluster = Cluster::new();
    let (input, output) = (input.to_str().unwrap(), output.to_str().unwrap());
    let result = run_command(&cluster, &["import", input]).await;
    assert_eq!(result.code, 0, "{}", result.err);
    assert!(result.out().starts_with("imported 2502 records"), "{}", result.out());
    assert!((2..=64).contains(&cluster.state().busiest), "{}", cluster.state().busiest);

    let result = run_command(&cluster, &["export", output]).await;
    assert_eq!((result.code, result.out.len()), (0, 0), "{}", result.err);
    assert!(result.err.starts_with("exported 2502 records"), "{}", result.err);
    let parse = |line: &str| serde_json::from_str::<Json>(line).unwrap();
    let expected: Vec<Json> = all.iter().map(|line| parse(line)).collect();
    let exported = std::fs::read_to_string(output).unwrap();
    assert_eq!(exported.lines().map(parse).collect::<Vec<Json>>(), expected);
    assert!(!Path::new(&format!("{output}.partial")).exists());
}

#[tokio::test]
async fn invalid_lines_of_a_file_are_reported_before_the_import_writes() {
    let directory = tempfile::tempdir().unwrap();
    let input = directory.path().join("in");
    let mut all = lines(5);
    all[1] = "{".to_string();
    all[3] = r#"{"key":"","value":"x"}"#.to_string();
    write_lines(&input, &all);
    let cluster = Cluster::new();
    let result = run_command(&cluster, &["import", input.to_str().unwrap()]).await;
    assert_eq!((result.code, cluster.take_calls().as_str()), (3, ""));
    assert!(result.err.contains("nothing was imported; line 2: "), "{}", result.err);
    assert!(result.err.contains("; line 4: the key is empty"), "{}", result.err);
}

#[tokio::test]
async fn an_import_from_standard_input_stops_at_an_invalid_line_and_can_resume_there() {
    let cluster = Cluster::new();
    let mut all = lines(200);
    all[149] = "no JSON".to_string();
    let result = run_with_stdin(&cluster, &["import", "-"], all.join("\n").as_bytes()).await;
    assert_eq!(result.code, 3);
    let advice = format!("149 records were stored; to continue: {PINNED} import - --job ");
    assert!(result.err.contains(&advice) && result.err.ends_with(" --from-line 150\n"), "{}", result.err);
    all[149] = lines(150)[149].clone();
    let words = ["import", "-", "--from-line", "150"];
    let result = run_with_stdin(&cluster, &words, all.join("\n").as_bytes()).await;
    assert!(result.out().starts_with("imported 51 records"), "{}{}", result.out(), result.err);
    assert_eq!(cluster.state().data.len(), 200);
}

#[tokio::test]
async fn a_stopped_import_resumes_without_losing_a_record() {
    let cluster = Cluster::new();
    cluster.state().puts_left = Some(700);
    let all = lines(1_000).join("\n");
    let result = run_with_stdin(&cluster, &["import", "-"], all.as_bytes()).await;
    assert_eq!(result.code, 3);
    assert!(result.err.contains("700 records were stored; to continue: quorate"), "{}", result.err);
    let from = result.err.trim().rsplit(' ').next().unwrap();
    let from_number: usize = from.parse().unwrap();
    assert!((1..=701).contains(&from_number), "{from}");
    cluster.state().puts_left = None;
    let words = ["import", "-", "--from-line", from];
    let result = run_with_stdin(&cluster, &words, all.as_bytes()).await;
    assert_eq!(result.code, 0, "{}", result.err);
    assert_eq!(cluster.state().data.len(), 1_000);
}

#[tokio::test]
async fn an_import_continues_after_a_time_without_a_leader() {
    let cluster = Cluster::new();
    cluster.state().leader = None;
    let election = async {
        tokio::time::sleep(Duration::from_millis(700)).await;
        cluster.state().leader = Some(2);
    };
    let all = lines(300).join("\n");
    let (result, ()) = tokio::join!(run_with_stdin(&cluster, &["import", "-"], all.as_bytes()), election);
    assert_eq!((result.code, cluster.state().data.len()), (0, 300), "{}", result.err);
}

#[tokio::test]
async fn the_later_of_two_records_with_the_same_key_is_kept() {
    let cluster = Cluster::new();
    // The first put of the key gets no answer, and is sent again when the others may be done.
    cluster.state().hang_value = Some("1".into());
    let input = [("first", "x"), ("a", "1"), ("b", "x"), ("a", "2"), ("a", "3")];
    let line = |(key, value)| json!({ "key": key, "value": value }).to_string();
    let input = input.map(line).join("\n");
    let result = run_with_stdin(&cluster, &["import", "-"], input.as_bytes()).await;
    assert_eq!(result.code, 0, "{}", result.err);
    assert_eq!(values(&cluster)[b"a".as_slice()], b"3");
}

#[tokio::test]
async fn an_import_respects_its_rate_limit() {
    let cluster = Cluster::new();
    let all = lines(300).join("\n");
    let started = tokio::time::Instant::now();
    let words = ["import", "-", "--rate", "500", "-o", "json"];
    let result = run_with_stdin(&cluster, &words, all.as_bytes()).await;
    assert_eq!((result.code, &result.json()["records"]), (0, &json!(300)));
    let seconds = started.elapsed().as_secs_f64();
    assert!((0.5..3.0).contains(&seconds), "{seconds}");
}

#[tokio::test(start_paused = true)]
async fn a_stopped_export_resumes_at_its_position() {
    let directory = tempfile::tempdir().unwrap();
    let output = directory.path().join("out");
    let output = output.to_str().unwrap();
    let cluster = Cluster::new();
    for number in 0..2_500 {
        cluster.store(format!("k{number:04}"), "v");
    }
    cluster.state().pages_left = Some(1);
    let result = run_command(&cluster, &["export", output]).await;
    assert_eq!(result.code, 1, "{}", result.err);
    let command = format!("; to continue: {PINNED} export {output} --resume --at ");
    assert!(result.err.contains(&command), "{}", result.err);
    assert!(!Path::new(output).exists());
    let partial = format!("{output}.partial");
    let first = records_in(&std::fs::read(&partial).unwrap());
    // A crash may have left an incomplete last line.
    let mut torn = std::fs::OpenOptions::new().append(true).open(&partial).unwrap();
    torn.write_all(b"{\"key\":\"k9").unwrap();
    cluster.state().pages_left = None;
    // The export continues at its moment, which lacks this key.
    cluster.store("later", "v");
    let result = run_command(&cluster, &["export", output, "--resume"]).await;
    assert_eq!(result.code, 0, "{}", result.err);
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
    let all = records_in(&std::fs::read(output).unwrap());
    assert_eq!(all.len(), 2_500);
    assert!(all.starts_with(&first) && all.is_sorted());
}

#[tokio::test(start_paused = true)]
async fn an_export_that_has_lost_its_moment_continues_only_per_shard() {
    let directory = tempfile::tempdir().unwrap();
    let output = directory.path().join("out");
    let output = output.to_str().unwrap();
    let cluster = Cluster::new();
    (0..2_500).for_each(|number| cluster.store(format!("k{number:04}"), "v"));
    cluster.state().pages_left = Some(1);
    assert_eq!(run_command(&cluster, &["export", output]).await.code, 1);

    cluster.state().oldest = quorate::types::Timestamp::MAX;
    cluster.state().pages_left = None;
    let lost = run_command(&cluster, &["export", output, "--resume"]).await;
    assert!(lost.code == 3 && lost.err.ends_with("--resume --per-shard\n"), "{}", lost.err);

    cluster.state().pages_left = Some(1);
    assert_eq!(run_command(&cluster, &["export", output, "--resume", "--per-shard"]).await.code, 1);
    cluster.state().pages_left = None;
    let mixed = run_command(&cluster, &["export", output, "--resume"]).await;
    assert!(mixed.code == 3 && mixed.err.contains("does not have one moment"), "{}", mixed.err);

    assert_eq!(run_command(&cluster, &["export", output, "--resume", "--per-shard"]).await.code, 0);
    assert_eq!(records_in(&std::fs::read(output).unwrap()).len(), 2_500);
}

#[tokio::test(start_paused = true)]
async fn lists_into_a_pipe_have_no_default_limit() {
    let cluster = Cluster::new();
    (0..1_500).for_each(|number| cluster.store(format!("k{number:04}"), "v"));
    for command in ["scan", "ls"] {
        let listed = run_command(&cluster, &[command]).await;
        assert_eq!((listed.out().lines().count(), listed.err.as_str()), (1_500, ""), "{command}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_export_at_one_timestamp_prints_it_and_resumes_at_it() {
    let directory = tempfile::tempdir().unwrap();
    let output = directory.path().join("out");
    let output = output.to_str().unwrap();
    let cluster = Cluster::new();
    for number in 0..2_500 {
        cluster.store(format!("k{number:04}"), "v");
    }
    cluster.split("k1200");
    let whole = run_command(&cluster, &["export", "--at", "now"]).await;
    assert!(whole.err.contains(" at timestamp "), "{}", whole.err);
    assert_eq!(records_in(&whole.out).len(), 2_500);
    cluster.state().pages_left = Some(1);
    let result = run_command(&cluster, &["export", output, "--at", "now"]).await;
    let (_, resume) = result.err.trim_end().split_once("n3:7400 ").unwrap();
    assert!(resume.contains(" --at 1"), "{resume}");
    cluster.state().pages_left = None;
    let result = run_command(&cluster, &resume.split(' ').collect::<Vec<_>>()).await;
    assert_eq!(result.code, 0, "{}", result.err);
    assert!(std::fs::read(output).unwrap() == whole.out);
}

/// A cluster with the same three keys in an ordered keyspace, in a hash keyspace and outside of keyspaces.
async fn with_keyspaces() -> Cluster {
    let cluster = Cluster::new();
    run_command(&cluster, &["keyspace", "create", "users"]).await;
    run_command(&cluster, &["keyspace", "create", "orders", "--hash"]).await;
    for key in ["1", "2", "3"] {
        run_command(&cluster, &["put", key, "raw"]).await;
        for name in ["users", "orders"] {
            let put = ["put", "--keyspace", name, key, name];
            assert_eq!(run_command(&cluster, &put).await.code, 0);
        }
    }
    cluster
}

#[tokio::test]
async fn a_backup_can_be_restored_and_read() {
    let directory = tempfile::tempdir().unwrap();
    let backup = directory.path().join("all");
    let backup = backup.to_str().unwrap();
    let cluster = with_keyspaces().await;
    let result = run_command(&cluster, &["export", backup]).await;
    assert_eq!(result.code, 0, "{}", result.err);
    let restored = Cluster::new();
    for created in [true, false] {
        let result = run_command(&restored, &["import", backup]).await;
        assert_eq!(result.code, 0, "{}", result.err);
        assert_eq!(result.err.contains("created keyspace orders"), created);
        assert_eq!(values(&restored), values(&cluster));
    }
    for name in ["users", "orders"] {
        let got = run_command(&restored, &["get", "--keyspace", name, "2"]).await;
        assert_eq!(got.out(), name);
    }

    // Without the definitions, the format is that of all releases.
    let result = run_command(&cluster, &["export", backup, "--without-keyspaces"]).await;
    assert_eq!(result.code, 0, "{}", result.err);
    assert!(!std::fs::read_to_string(backup).unwrap().contains("hash_keyspace"));
    let restored = Cluster::new();
    run_command(&restored, &["keyspace", "create", "orders", "--hash"]).await;
    assert_eq!(run_command(&restored, &["import", backup]).await.code, 0);
    assert_eq!(values(&restored), values(&cluster));
}

#[tokio::test(start_paused = true)]
async fn an_import_warns_of_a_unix_time_as_time_to_live() {
    let cluster = Cluster::new();
    for (ttl_s, warns) in [(86_400, false), (1_800_000_000, true)] {
        let line = format!(r#"{{"key":"a","value":"1","ttl_s":{ttl_s}}}"#);
        let result = run_with_stdin(&cluster, &["import", "-"], line.as_bytes()).await;
        assert_eq!((result.code, result.err.contains("means 57 years")), (0, warns), "{}", result.err);
    }
}

/// A cluster with two records, one of them of an etcd client, which has made 200 revisions.
fn with_etcd() -> Cluster {
    let cluster = Cluster::new();
    let etcd = names::keyspace();
    for revision in 2..202 {
        cluster.store(etcd.with_prefix(&names::revision(revision)), "changes");
    }
    cluster.store(etcd.with_prefix(&names::record(b"a")), "record");
    cluster.store("z", "1");
    cluster
}

#[tokio::test]
async fn keys_of_etcd_clients_are_imported_into_a_new_cluster_only() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("all");
    let file = file.to_str().unwrap();
    let cluster = with_etcd();
    run_command(&cluster, &["export", file]).await;
    cluster.state().data.remove(b"z".as_slice());

    let refused = run_command(&cluster, &["import", file]).await;
    let command =
        format!("quorate --endpoints n1:7400,n2:7400,n3:7400 import {file} --without-etcd --from-line 1\n");
    assert_eq!(refused.code, 3);
    assert!(
        refused.err.contains("; nothing was imported; ") && refused.err.ends_with(&command),
        "{}",
        refused.err
    );
    assert!(!values(&cluster).contains_key(b"z".as_slice()));
    let others = run_command(&cluster, &["import", file, "--without-etcd"]).await;
    assert!(others.out().starts_with("imported 1 record,"), "{}", others.err);

    // The import is interrupted after the records of etcd clients, and continues with its last record.
    let new = Cluster::new();
    new.state().puts_left = Some(2);
    let stopped = run_command(&new, &["import", file, "--in-flight", "1"]).await;
    let (_, command) = stopped.err.trim_end().rsplit_once("n3:7400 ").unwrap();
    assert!(command.ends_with(" --from-line 202"), "{command}");
    let revisions = names::keyspace().stored_range(&names::revisions_from(0));
    let newest = || new.state().data.keys().rfind(|key| revisions.contains(key)).cloned();
    assert_eq!(newest(), None, "the etcd API answers nothing yet");
    new.state().puts_left = None;
    let result = run_command(&new, &command.split(' ').collect::<Vec<_>>()).await;
    assert_eq!(result.code, 0, "{}", result.err);
    assert!(newest().unwrap() > names::keyspace().with_prefix(&names::revision(202)));
}

#[tokio::test(start_paused = true)]
async fn internal_keys_of_etcd_clients_can_be_left_out() {
    let cluster = with_etcd();
    cluster.store("\0a", "0");
    let scanned = run_command(&cluster, &["scan", "--keys-only"]).await;
    assert_eq!((scanned.out(), scanned.err.as_str()), ("\\u{0}a\nz\n", ""));
    let reverse = run_command(&cluster, &["scan", "--keys-only", "--reverse", "--limit", "1"]).await;
    let (hint, cursor) = reverse.err.trim().rsplit_once(' ').unwrap();
    assert_eq!(
        (reverse.out(), hint),
        ("z\n", "there may be more keys: see --limit, or continue with --cursor")
    );
    let rest = run_command(&cluster, &["scan", "--keys-only", "--reverse", "--cursor", cursor]).await;
    assert_eq!((rest.out(), rest.err.as_str()), ("\\u{0}a\n", ""));
    let outside = run_command(&cluster, &["scan", "--prefix", "z", "--cursor", cursor]).await;
    assert!(outside.err.contains("cursor: must be"), "{}", outside.err);
    let internal = run_command(&cluster, &["scan", "--prefix", "\0etcd/", "--limit", "0"]).await;
    assert_eq!(internal.out().lines().count(), 201);
    let exported = run_command(&cluster, &["export", "--without-etcd"]).await;
    assert_eq!(records_in(&exported.out).len(), 2, "{}", exported.err);
}

#[tokio::test]
async fn records_can_be_imported_into_a_keyspace_with_different_buckets() {
    let cluster = with_keyspaces().await;
    let exported = run_command(&cluster, &["export", "--keyspace", "orders", "--start", "2"]).await;
    assert_eq!(exported.code, 0, "{}", exported.err);
    let mut lines = records_in(&exported.out);
    lines.sort();
    let line = |key: &str| json!({ "key": key, "value": "orders" }).to_string();
    assert_eq!(lines, [line("2"), line("3")]);
    let other = Cluster::new();
    let import = ["import", "-", "--keyspace", "sales"];
    let result = run_with_stdin(&other, &import, &exported.out).await;
    assert_eq!(result.code, 4);
    assert!(
        result
            .err
            .contains("to create it: quorate --endpoints n1:7400,n2:7400,n3:7400 keyspace create sales"),
        "{}",
        result.err
    );
    let create = ["keyspace", "create", "sales", "--hash", "--buckets", "4"];
    assert_eq!(run_command(&other, &create).await.code, 0);
    let result = run_with_stdin(&other, &import, &exported.out).await;
    assert!(result.out().starts_with("imported 2 records"), "{}", result.err);
    let got = run_command(&other, &["get", "--keyspace", "sales", "3"]).await;
    assert_eq!(got.out(), "orders");
}

#[tokio::test(start_paused = true)]
async fn a_stopped_export_of_a_hash_keyspace_resumes_at_its_position() {
    let directory = tempfile::tempdir().unwrap();
    let output = directory.path().join("out");
    let output = output.to_str().unwrap();
    let cluster = with_keyspaces().await;
    let orders = cluster.state().keyspaces[1].keyspace.clone();
    for number in 0..1_500 {
        cluster.store(orders.stored_key(format!("k{number}").as_bytes()), "v");
    }
    cluster.state().pages_left = Some(1);
    let export = ["export", output, "--keyspace", "orders"];
    let result = run_command(&cluster, &export).await;
    assert_eq!(result.code, 1, "{}", result.err);
    assert!(result.err.contains("--resume --keyspace orders --at "), "{}", result.err);
    cluster.state().pages_left = None;
    let result = run_command(&cluster, &[&export[..], &["--resume"]].concat()).await;
    assert_eq!(result.code, 0, "{}", result.err);
    let mut all = records_in(&std::fs::read(output).unwrap());
    all.sort();
    all.dedup();
    assert_eq!(all.len(), 1_503);
}

#[tokio::test]
async fn an_import_accepts_common_json_output_or_describes_the_format() {
    let cluster = Cluster::new();
    run_command(&cluster, &["put", "k", "grüß"]).await;
    let scanned = run_command(&cluster, &["scan", "-o", "json"]).await.out;
    let got = run_command(&cluster, &["get", "k", "-o", "json"]).await.out;
    let utf_16 = String::from_utf8(scanned.clone()).unwrap();
    let utf_16 = utf_16.encode_utf16().flat_map(u16::to_le_bytes);
    let utf_16: Vec<u8> = [0xff, 0xfe].into_iter().chain(utf_16).collect();
    let with_mark = [b"\xef\xbb\xbf", &got[..]].concat();
    let array = [b"[", &got[..], b"]"].concat();
    let directory = tempfile::tempdir().unwrap();
    let input = directory.path().join("in");
    for (content, refused) in [
        (&scanned[..], None),
        (&got, None),
        (&utf_16, None),
        (&with_mark, None),
        (&array, None),
        (br#"[{"key":"k","flags":0,"value":"dg=="}]"#, Some("import it with --consul")),
        (b"K=v\n", Some("line 1: the input looks like a .env file")),
        (b"key,value\nk,v\n", Some("line 1: the input looks like a table")),
        (b"\x1f\x8b\x08\0\0\0\0\0", Some("compressed with gzip")),
    ] {
        std::fs::write(&input, content).unwrap();
        for file in [input.to_str().unwrap(), "-"] {
            let other = Cluster::new();
            let result = run_with_stdin(&other, &["import", file], content).await;
            let Some(words) = refused else {
                assert!(result.out().starts_with("imported 1 record, "), "{}", result.err);
                assert_eq!(values(&other), values(&cluster));
                continue;
            };
            assert!(result.code == 3 && result.err.contains(words), "{}", result.err);
            assert!(other.state().data.is_empty());
        }
    }
}

#[tokio::test]
async fn ls_prints_one_level() {
    let cluster = Cluster::new();
    let large = (0..100).map(|number| format!("app/large/{number}"));
    let flat = (10..50).map(|number| format!("flat/{number}"));
    for key in large.chain(flat).chain(["app", "app/", "app/a", "app/a/b/c", "app/z"].map(String::from)) {
        run_command(&cluster, &["put", &key, "v"]).await;
    }

    assert_eq!(run_command(&cluster, &["ls"]).await.out(), "app\napp/\nflat/\n");
    assert_eq!(
        run_command(&cluster, &["ls", "app/"]).await.out(),
        "app/\napp/a\napp/a/\napp/large/\napp/z\n"
    );
    assert_eq!(run_command(&cluster, &["ls", "flat/"]).await.out().lines().count(), 40);
    let first = run_command(&cluster, &["ls", "app/l", "--separator", "g", "-o", "json"]).await;
    assert_eq!(first.out(), "{\"folder\":true,\"key\":\"app/larg\"}\n");
}

fn records_in(bytes: &[u8]) -> Vec<String> {
    let text = std::str::from_utf8(bytes).unwrap();
    text.lines().map(String::from).collect()
}

#[tokio::test(start_paused = true)]
async fn a_stopped_export_to_standard_output_reports_the_next_key() {
    let cluster = Cluster::new();
    for number in 0..1_500 {
        cluster.store(format!("k{number:04}"), "v");
    }
    cluster.state().pages_left = Some(1);
    let result = run_command(&cluster, &["export", "--prefix", "k"]).await;
    assert_eq!(result.code, 1, "{}", result.err);
    let expected =
        format!("to get the remaining records: {PINNED} export --hex --start 6b3039393900 --end 6c --at ");
    assert!(result.err.contains(&expected), "{}", result.err);
    assert_eq!(records_in(&result.out).len(), 1_000);
    cluster.state().pages_left = None;
    let words = ["export", "--hex", "--start", "6b3039393900", "--end", "6c"];
    assert_eq!(records_in(&run_command(&cluster, &words).await.out).len(), 500);
}

#[tokio::test(start_paused = true)]
async fn status_shows_nodes_and_groups_with_their_health() {
    let cluster = Cluster::new();
    let result = run_command(&cluster, &["status"]).await;
    assert_eq!(result.code, 0, "{}", result.err);
    for word in ["placement", "s1", "n3", "leader", "follower", "1.00 GiB", "c1c1c1c1"] {
        assert!(result.out().contains(word), "{word} in\n{}", result.out());
    }
    let json = run_command(&cluster, &["status", "-o", "json"]).await.json();
    assert_eq!((&json["healthy"], &json["nodes"][2]["id"]), (&json!(true), &json!(3)));
    assert_eq!(json["groups"][1]["leader"], 1);
    assert_eq!(json["groups"][1]["replicas"][2]["lag"], 2);

    cluster.state().leader = None;
    let result = run_command(&cluster, &["status"]).await;
    assert_eq!((result.code, result.err.as_str()), (1, "error: no leader: placement, s1\n"));
    cluster.state().down.extend([1, 2, 3]);
    assert_eq!(run_command(&cluster, &["status"]).await.code, 2);
}

#[tokio::test(start_paused = true)]
async fn node_list_includes_nodes_that_do_not_answer() {
    let cluster = Cluster::new();
    cluster.state().down.insert(2);
    cluster.state().not_ready.insert(3);
    let result = run_command(&cluster, &["node", "list", "--wide"]).await;
    assert_eq!(result.code, 0, "{}", result.err);
    let rows: Vec<Vec<&str>> = result
        .out()
        .lines()
        .skip(1)
        .map(|line| line.split("  ").map(str::trim).filter(|cell| !cell.is_empty()).collect())
        .collect();
    let begins = |row: usize, cells: &[&str]| assert_eq!(&rows[row][..cells.len()], cells);
    begins(0, &["n1", "n1", "ready", "up", "serve", "2", "2"]);
    begins(1, &["n2", "n2", "no answer", "dead", "serve", "-", "-"]);
    begins(2, &["n3", "n3", "not ready", "up", "serve", "0", "2"]);
    assert!(rows[1].ends_with(&["02".repeat(16).as_str(), "-", "-", "-", "-", "-", "-"]), "{:?}", rows[1]);
    assert!(result.err.contains("n2"), "{}", result.err);

    let json = run_command(&cluster, &["node", "list", "-o", "json"]).await.json();
    assert_eq!(json[0]["leaders"], 2);
    assert_eq!((&json[1]["id"], &json[1]["reachable"]), (&json!(2), &json!(false)));
    assert_eq!(json[1]["groups"], json!(null));
    assert_eq!(json[2]["node_address"], "n3:7401");
}

#[tokio::test(start_paused = true)]
async fn status_waits_for_leaders() {
    let cluster = Cluster::new();
    cluster.state().down.extend([1, 2, 3]);
    let start = async {
        tokio::time::sleep(Duration::from_secs(5)).await;
        cluster.state().down.clear();
    };
    let (result, ()) = tokio::join!(run_command(&cluster, &["status", "--wait", "20"]), start);
    assert_eq!(result.code, 0, "{}", result.err);
    cluster.state().leader = None;
    let started = tokio::time::Instant::now();
    assert_eq!(run_command(&cluster, &["status", "--wait", "3"]).await.code, 1);
    assert!((2..5).contains(&started.elapsed().as_secs()));
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_leader_is_verified_by_a_read() {
    let cluster = Cluster::new();
    // From here node 1 cannot be reached, but the other nodes can reach it.
    for _ in 0..20 {
        cluster.fault(1, Fault::Refuse(Error::unavailable("n1:7400", "no route")));
    }
    assert_eq!(run_command(&cluster, &["status"]).await.code, 0);
    cluster.state().down.insert(1);
    let result = run_command(&cluster, &["status", "--timeout", "1s"]).await;
    assert_eq!(result.code, 1, "{}", result.err);
}

#[tokio::test(start_paused = true)]
async fn a_leader_without_a_majority_is_an_outage_only_if_its_groups_do_not_answer() {
    let cluster = Cluster::new();
    // Nodes 2 and 3 are only unreachable from here: requests through node 1 succeed.
    cluster.state().down.extend([2, 3]);
    let result = run_command(&cluster, &["status"]).await;
    assert_eq!((result.code, result.err.matches("connection refused").count()), (0, 2), "{}", result.err);

    let outage = "no answer from n2, n3, which leaves placement, s1 without a majority";
    let refusal = Fault::Refuse(Error::unavailable("s1", "no majority of its nodes answers"));
    cluster.fault(1, Fault::Pass);
    (0..1_000).for_each(|_| cluster.fault(1, refusal.clone()));
    let status = run_command(&cluster, &["status"]).await;
    assert!(status.code == 1 && status.err.contains(outage), "{}", status.err);

    cluster.state().faults.clear();
    cluster.state().leader = None;
    let get = run_command(&cluster, &["get", "a"]).await;
    assert!(get.code == 2 && get.err.contains(outage), "{}", get.err);
}

#[tokio::test(start_paused = true)]
async fn health_checks_only_the_first_endpoint() {
    let cluster = Cluster::new();
    assert_eq!(run_command(&cluster, &["health"]).await.out(), "ready\n");
    assert_eq!(cluster.take_calls(), "n1 status");
    cluster.state().not_ready.insert(1);
    assert_eq!(run_command(&cluster, &["health"]).await.code, 1);
    cluster.state().down.insert(1);
    assert_eq!(run_command(&cluster, &["health"]).await.code, 2);
}

#[tokio::test(start_paused = true)]
async fn transfer_moves_the_leader() {
    let cluster = Cluster::new();
    let words = ["shard", "transfer-leader", "s1", "--to", "n2"];
    let result = run_command(&cluster, &words).await;
    assert_eq!((result.code, cluster.state().leader), (0, Some(2)), "{}", result.err);
    assert_eq!(result.out(), "n2 leads s1\n");
    let again = run_command(&cluster, &words).await;
    assert_eq!((again.code, again.out()), (0, "n2 leads s1\n"));

    let words = ["shard", "transfer-leader", "s1", "--to", "n0"];
    let result = run_command(&cluster, &words).await;
    assert_eq!((result.code, cluster.state().leader), (4, Some(2)));
    assert!(result.err.contains("node n0 does not exist"), "{}", result.err);
}

#[tokio::test(start_paused = true)]
async fn shard_list_shows_shards_in_the_order_of_their_keys() {
    let cluster = Cluster::new();
    cluster.split("m");
    cluster.split("c");
    cluster.state().leaders.insert(2, 3);
    let result = run_command(&cluster, &["shard", "list"]).await;
    assert_eq!(result.code, 0, "{}", result.err);
    let lines = result.out().lines();
    let rows: Vec<Vec<&str>> = lines.map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(rows[0], ["SHARD", "START", "END", "LEADER", "REPLICAS"]);
    assert_eq!(rows[1][..4], ["s1", "-", "c", "n1"]);
    assert_eq!(rows[2][..4], ["s3", "c", "m", "n1"]);
    assert_eq!(rows[3][..4], ["s2", "m", "-", "n3"]);
    assert_eq!(rows[3][4..], ["n1,", "n2,", "n3"]);
    let wide = run_command(&cluster, &["shard", "list", "--wide"]).await;
    let last = wide.out().lines().last().unwrap().trim_end();
    assert!(
        last.ends_with("n1 follower, n2 follower, n3 leader  2.1    34            12    2.00 KiB"),
        "{last}"
    );

    let words = ["shard", "list", "--prefix", "b", "-o", "json"];
    let shards = run_command(&cluster, &words).await.json()["shards"].clone();
    let expected = json!([{
        "shard": "s1", "start": "", "end": "c", "epoch": { "bounds": 3, "conf": 1 }, "leader": 1, "leader_name": "n1",
        "replicas": [
            { "replica": 11, "node": 1, "node_name": "n1", "role": "leader" },
            { "replica": 12, "node": 2, "node_name": "n2", "role": "follower" },
            { "replica": 13, "node": 3, "node_name": "n3", "role": "follower" },
        ],
    }]);
    assert_eq!(shards, expected);

    cluster.state().down.insert(2);
    let result = run_command(&cluster, &["shard", "list"]).await;
    assert!(result.out().contains("n2 silent") && result.err.starts_with("n2: "));
}

fn starts(cluster: &Cluster) -> Vec<String> {
    let state = cluster.state();
    let starts = state.shards.iter().map(|shard| &shard.range.start);
    starts.map(|key| key.escape_ascii().to_string()).collect()
}

#[tokio::test(start_paused = true)]
async fn shard_split_splits_at_the_given_key_and_only_once() {
    let cluster = Cluster::new();
    let words = ["shard", "split", "s1", "--at", "m"];
    let result = run_command(&cluster, &words).await;
    assert_eq!((result.code, result.out()), (0, "split s1 at m; the new shard is s2\n"), "{}", result.err);
    let again = run_command(&cluster, &words).await;
    let existed = "1 split already existed\n";
    assert_eq!((again.code, again.out()), (0, existed));
    let result = run_command(&cluster, &["shard", "split", "s2", "--hex", "--at", "63"]).await;
    assert_eq!(result.code, 3);
    assert!(result.err.contains("the key is in s1, not in s2"));
    assert_eq!(starts(&cluster), ["", "m"]);
}

#[tokio::test(start_paused = true)]
async fn shard_split_accepts_several_keys_in_different_shards() {
    let cluster = Cluster::new();
    let result = run_command(&cluster, &["shard", "split", "--at", "p", "--at", "c"]).await;
    let cuts = "split s1 at p; the new shard is s2\nsplit s1 at c; the new shard is s3\n";
    assert_eq!((result.code, result.out()), (0, cuts), "{}", result.err);
    assert_eq!(starts(&cluster), ["", "c", "p"]);
}

#[tokio::test(start_paused = true)]
async fn shard_split_divides_a_prefix_evenly() {
    let cluster = Cluster::new();
    for at in ["p", "p\u{40}", "q"] {
        cluster.split(at);
    }
    let words = ["shard", "split", "--prefix", "p", "--count", "4"];
    let result = run_command(&cluster, &[&words[..], &["-o", "json"]].concat()).await;
    assert_eq!(result.code, 0, "{}", result.err);
    let result = result.json();
    assert_eq!((&result["cuts"].as_array().unwrap().len(), &result["existed"]), (&2, &json!(1)));
    assert_eq!(result["cuts"][0]["right"]["end"], "q");
    assert_eq!(starts(&cluster), ["", "p", "p@", "p\\x80", "p\\xc0", "q"]);
    let again = run_command(&cluster, &words).await;
    assert_eq!(again.out(), "3 splits already existed\n");

    for number in 0..2_000 {
        cluster.store(format!("user/{number:04}"), "v");
    }
    let words = ["shard", "split", "--prefix", "user/", "--count", "4"];
    assert_eq!(run_command(&cluster, &words).await.code, 0);
    assert_eq!(starts(&cluster)[6..], ["user/05", "user/1", "user/15"]);
}

#[tokio::test(start_paused = true)]
async fn a_split_whose_answer_is_lost_is_reported_as_done() {
    let cluster = Cluster::new();
    // The first requests to node 1 read the state of the cluster, check the endpoints, and choose the cluster.
    cluster.fault(1, Fault::Pass);
    cluster.fault(1, Fault::Pass);
    cluster.fault(1, Fault::Pass);
    cluster.fault(1, Fault::LoseAnswer);
    let result = run_command(&cluster, &["shard", "split", "s1", "--at", "m"]).await;
    assert_eq!(result.code, 0, "{}", result.err);
    assert_eq!(starts(&cluster), ["", "m"]);
}

#[tokio::test(start_paused = true)]
async fn scan_and_delete_cover_all_shards() {
    let cluster = Cluster::new();
    for number in 0..2_500 {
        cluster.store(format!("k{number:04}"), "v");
    }
    for at in ["k0300", "k0301", "k1800", "x"] {
        cluster.split(at);
    }
    for words in
        [&["scan", "--limit", "0", "--keys-only"][..], &["scan", "--limit", "0", "--keys-only", "--reverse"]]
    {
        let result = run_command(&cluster, words).await;
        let keys: Vec<&str> = result.out().lines().collect();
        assert_eq!((keys.len(), result.err.as_str()), (2_500, ""), "{words:?}");
        assert!(keys.is_sorted() || keys.iter().rev().is_sorted());
    }
    let result = run_command(&cluster, &["delete", "--prefix", "k0"]).await;
    assert_eq!(result.out(), "deleted 1000\n");
    let result = run_command(&cluster, &["delete", "--all"]).await;
    assert_eq!(result.out(), "deleted 1500\n");
}

#[tokio::test(start_paused = true)]
async fn an_import_writes_shard_by_shard_and_continues_after_a_split() {
    let cluster = Cluster::new();
    cluster.split("k0500");
    let all = lines(1_000).join("\n");
    let words = ["import", "-"];
    let result = run_with_stdin(&cluster, &words, all.as_bytes()).await;
    assert_eq!(result.code, 0, "{}", result.err);
    assert_eq!(cluster.state().data.len(), 1_000);
    let writes = cluster.take_calls().matches("write").count();
    assert!(writes < 700, "{writes} writes for 1000 records");

    // Batches for the former shard are rejected, and are then written in halves.
    let splits = async {
        while !cluster.state().calls.iter().any(|call| call.ends_with("status")) {
            tokio::task::yield_now().await;
        }
        // The import has just got its routes.
        (1..10).for_each(|number| cluster.split(format!("k{:04}", 100 * number + 64)));
        std::future::pending::<CommandResult>().await
    };
    let result = tokio::select! {
        biased;
        result = splits => result,
        result = run_with_stdin(&cluster, &words, all.as_bytes()) => result,
    };
    assert_eq!(result.code, 0, "{}", result.err);
    assert_eq!(cluster.state().versions.len(), 2_000);
    let writes = cluster.take_calls().matches("write").count();
    assert!(writes < 500, "{writes} writes for 1000 records");
    assert_eq!(cluster.state().shards.len(), 11);
}

#[tokio::test(start_paused = true)]
async fn an_export_contains_every_key_once_despite_splits() {
    let cluster = Cluster::new();
    for number in 0..4_500 {
        cluster.store(format!("k{number:04}"), "v");
    }
    for (page, at) in [(1, "k0500"), (1, "k1700"), (2, "k1701"), (3, "k4000")] {
        let mut state = cluster.state();
        state.cuts.entry(page).or_default().push(at.into());
    }
    let result = run_command(&cluster, &["export"]).await;
    assert_eq!(result.code, 0, "{}", result.err);
    let records = records_in(&result.out);
    assert_eq!((records.len(), cluster.state().shards.len()), (4_500, 5));
    assert!(records.is_sorted_by(|one, other| one < other));
}

#[tokio::test(start_paused = true)]
async fn a_node_of_another_cluster_is_rejected() {
    let cluster = Cluster::new();
    let other = "00000000000000000000000000000001";
    let result = run_command(&cluster, &["put", "a", "b", "--cluster", other]).await;
    assert_eq!(result.code, 3, "{}", result.err);
    let own = fake::cluster_id().to_string();
    assert_eq!(run_command(&cluster, &["put", "a", "b", "--cluster", &own]).await.code, 0);
}

#[tokio::test]
async fn bench_reports_rates_and_percentiles() {
    let cluster = Cluster::new();
    for kind in ["put", "get", "mixed", "scan"] {
        let words = ["bench", kind, "--clients", "8", "--duration", "150ms", "--keys", "50", "-o", "json"];
        let result = run_command(&cluster, &words).await;
        assert_eq!(result.code, 0, "{}", result.err);
        let report = result.json();
        assert!(report["ops"].as_u64().unwrap() > 0);
        assert_eq!((&report["clients"], &report["errors"]), (&json!(8), &json!({})));
        let row = if kind == "mixed" { "get" } else { kind };
        assert!(report[row]["p99_us"].as_u64() >= report[row]["p50_us"].as_u64());
    }
    assert_eq!(cluster.state().data.len(), 50);
    let words = ["bench", "put", "--duration", "50ms"];
    let result = run_command(&cluster, &words).await;
    assert!(result.out().contains("P99 MS"), "{}", result.out());
    cluster.state().down.extend([1, 2, 3]);
    let words = ["bench", "put", "--duration", "50ms", "--timeout", "100ms"];
    assert_eq!(run_command(&cluster, &words).await.code, 2);
}

#[tokio::test]
async fn synopses_of_manual_pages_show_the_values_of_options() {
    let directory = tempfile::tempdir().unwrap();
    run_command(&Cluster::new(), &["manual-pages", directory.path().to_str().unwrap()]).await;
    let page = std::fs::read_to_string(directory.path().join("quorate-etcd-copy.1")).unwrap();
    let text = [r"\fB", r"\fI", r"\fR", r"\"].iter().fold(page, |text, markup| text.replace(markup, ""));
    for option in ["] --from URL", "[--prefix KEY]", "[--finish]"] {
        assert!(text.contains(option), "{option}: {text}");
    }
}

#[tokio::test]
async fn completions_include_only_the_visible_commands() {
    let result = run_command(&Cluster::new(), &["completions", "bash"]).await;
    assert!(!result.out().contains("make-data-directory") && !result.out().contains("--faults-file"));
    assert!(result.out().contains("transfer") && result.out().contains("--from-line"));
}

/// The in-memory cluster with real ports, for tests of the binary.
struct ClusterWithPorts {
    cluster: Cluster,
    endpoints: String,
    stop: CancellationToken,
    listeners: Vec<tokio::task::JoinHandle<quorate::error::Result<()>>>,
    _ready: watch::Sender<bool>,
}

impl ClusterWithPorts {
    async fn start() -> ClusterWithPorts {
        let cluster = Cluster::new();
        let stop = CancellationToken::new();
        let (ready, is_ready) = watch::channel(true);
        let mut listeners = Vec::new();
        for node in 1..=3 {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap().to_string();
            cluster.state().addresses[node - 1] = address;
            let listener_task = GrpcServer::new(cluster.service(node as u64), || ids().next());
            let stop = Stop { token: stop.clone(), grace: Duration::from_secs(1) };
            let is_ready = is_ready.clone();
            let serve = async move { listener_task.serve_clients(listener, is_ready, stop).await };
            listeners.push(tokio::spawn(serve));
        }
        let endpoints = cluster.state().addresses.join(",");
        ClusterWithPorts { cluster, endpoints, stop, listeners, _ready: ready }
    }

    async fn quorate(&self, words: &[&str]) -> CommandResult {
        let output = Command::new(env!("CARGO_BIN_EXE_quorate"))
            .args(words)
            .env("QUORATE_ENDPOINTS", &self.endpoints)
            .stdin(std::process::Stdio::null())
            .output()
            .await
            .unwrap();
        CommandResult {
            code: u8::try_from(output.status.code().unwrap()).unwrap(),
            out: output.stdout,
            err: String::from_utf8(output.stderr).unwrap(),
        }
    }

    async fn end(self) {
        self.stop.cancel();
        for listener_task in self.listeners {
            listener_task.await.unwrap().unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_binary_uses_real_ports() {
    let served = ClusterWithPorts::start().await;
    let put = served.quorate(&["put", "greeting", "hello"]).await;
    assert_eq!(put.code, 0, "{}", put.err);
    assert_eq!(served.quorate(&["get", "greeting"]).await.out, b"hello");
    let missing = served.quorate(&["get", "nothing"]).await;
    assert_eq!((missing.code, missing.err.as_str()), (4, "error: key nothing does not exist\n"));
    let usage = served.quorate(&["get"]).await;
    assert!(usage.code == 3 && usage.err.contains("Usage: quorate get [OPTIONS] <KEY>\n"), "{}", usage.err);
    assert_eq!(served.quorate(&["get", ""]).await.code, 3);
    let usage = served.quorate(&["get", "-o", "json"]).await;
    let usage: Json = serde_json::from_str(&usage.err).unwrap();
    assert_eq!((&usage["kind"], &usage["exit_code"]), (&json!("INVALID"), &json!(3)));
    let cas = served.quorate(&["cas", "greeting", "x", "--expect", "bye"]).await;
    assert_eq!(cas.code, 1, "{}", cas.err);
    let status = served.quorate(&["status"]).await;
    assert_eq!(status.code, 0, "{}", status.err);
    assert_eq!(served.quorate(&["health"]).await.out, b"ready\n");
    let bench = ["bench", "mixed", "--duration", "200ms", "--keys", "100", "-o", "json"];
    let bench = served.quorate(&bench).await;
    assert_eq!((bench.code, &bench.json()["errors"]), (0, &json!({})), "{}", bench.err);
    served.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_binary_imports_and_exports_over_real_ports() {
    let served = ClusterWithPorts::start().await;
    let directory = tempfile::tempdir().unwrap();
    let (input, output) = (directory.path().join("in"), directory.path().join("out"));
    let all = lines(3_000);
    write_lines(&input, &all);
    let import = served.quorate(&["import", input.to_str().unwrap()]).await;
    assert_eq!(import.code, 0, "{}", import.err);
    let export = served.quorate(&["export", output.to_str().unwrap()]).await;
    assert_eq!(export.code, 0, "{}", export.err);
    assert_eq!(records_in(&std::fs::read(&output).unwrap()), all);
    assert_eq!(served.cluster.state().versions.len(), 3_000);
    served.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_import_reports_at_once_how_to_resume() {
    let served = ClusterWithPorts::start().await;
    let directory = tempfile::tempdir().unwrap();
    let input = directory.path().join("in");
    write_lines(&input, &lines(2_000));
    let import = Command::new(env!("CARGO_BIN_EXE_quorate"))
        .arg("import")
        .arg(&input)
        .args(["--rate", "200"])
        .env("QUORATE_ENDPOINTS", &served.endpoints)
        .stderr(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    while served.cluster.state().versions.len() < 20 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    send_signal(import.id().unwrap(), Signal::INT).unwrap();
    let output = import.wait_with_output().await.unwrap();
    let err = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1), "{err}");
    assert!(err.starts_with("to undo the import: ") && err.contains("\nerror: interrupted; "), "{err}");
    let from: usize = err.trim().rsplit(' ').next().unwrap().parse().unwrap();
    let stored = served.cluster.state().versions.len();
    assert!(stored < 1_000 && from <= stored + 1, "{stored}: {err}");
    served.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_commands_report_how_much_is_done() {
    let served = ClusterWithPorts::start().await;
    served.cluster.store("a", "1");
    served.cluster.state().scans_hang = true;
    let interrupted = async |words: &[&str], call: &str, calls: usize| {
        served.cluster.take_calls();
        let command = Command::new(env!("CARGO_BIN_EXE_quorate"))
            .args(words)
            .env("QUORATE_ENDPOINTS", &served.endpoints)
            .stdout(std::process::Stdio::piped())
            .stderr(std::process::Stdio::piped())
            .spawn()
            .unwrap();
        while served.cluster.state().calls.iter().filter(|seen| seen.ends_with(call)).count() < calls {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        send_signal(command.id().unwrap(), Signal::INT).unwrap();
        let output = command.wait_with_output().await.unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (output.status.code(), text(output.stdout), text(output.stderr))
    };
    let (code, _, err) = interrupted(&["export"], "scan", 1).await;
    assert_eq!((code, err.as_str()), (Some(1), "error: after 0 records: interrupted; repeat the command\n"));
    // The third write of two clients follows an answer. Without one, the command has nothing to report.
    let (code, out, err) =
        interrupted(&["bench", "put", "--clients", "2", "--duration", "60s"], "write", 3).await;
    assert!(code == Some(0) && out.contains("P99 MS"), "{out}{err}");
    served.cluster.state().every_write = Some(Fault::Hang);
    let (code, _, err) = interrupted(&["delete", "--all"], "write", 1).await;
    assert!(code == Some(1) && err.contains("\nerror: after 0 keys were deleted"), "{err}");
    served.end().await;
}

#[tokio::test]
async fn the_binary_exits_with_2_if_no_node_listens() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    drop(listener);
    let words = ["get", "a", "--endpoints", &address, "--timeout", "500ms"];
    let output = Command::new(env!("CARGO_BIN_EXE_quorate")).args(words).output().await.unwrap();
    assert_eq!(output.status.code(), Some(2), "{output:?}");
}

#[tokio::test(start_paused = true)]
async fn keys_of_different_keyspaces_are_separate() {
    let cluster = Cluster::new();
    let result = run_command(&cluster, &["keyspace", "create", "users"]).await;
    let line = "created keyspace users: ordered, prefix users/\n";
    assert_eq!((result.code, result.out()), (0, line));
    let hash = ["keyspace", "create", "orders", "--hash", "--buckets", "4"];
    let result = run_command(&cluster, &hash).await;
    let line = "created keyspace orders: 4 buckets in 4 parts, prefix orders/\n";
    assert_eq!(result.out(), line);
    assert_eq!(run_command(&cluster, &hash).await.code, 3, "it is taken");
    run_command(&cluster, &["put", "a", "raw"]).await;
    for keyspace in ["users", "orders"] {
        let put = ["put", "--keyspace", keyspace, "a", keyspace];
        assert_eq!(run_command(&cluster, &put).await.code, 0);
        let got = run_command(&cluster, &["get", "--keyspace", keyspace, "a"]).await;
        assert_eq!(got.out(), keyspace);
        let scan = ["scan", "--keyspace", keyspace];
        let scan = run_command(&cluster, &scan).await;
        assert_eq!(scan.out(), format!("a\t{keyspace}\n"));
        assert_eq!(scan.err.contains("bucket by bucket"), keyspace == "orders");
    }
    assert_eq!(run_command(&cluster, &["get", "a"]).await.out(), "raw");
    let keys: Vec<Vec<u8>> = values(&cluster).into_keys().collect();
    assert_eq!(keys.len(), 3);
    assert_eq!(keys[2], b"users/a");
    let cas = ["cas", "--keyspace", "users", "a", "new", "--expect", "users"];
    assert_eq!(run_command(&cluster, &cas).await.code, 0);
    assert_eq!(run_command(&cluster, &cas).await.code, 1, "it is another now");

    let delete = ["keyspace", "delete", "orders"];
    assert_eq!(run_command(&cluster, &delete).await.code, 3, "it has keys");
    let all = ["delete", "--keyspace", "orders", "--all"];
    assert_eq!(run_command(&cluster, &all).await.out(), "deleted 1\n");
    let result = run_command(&cluster, &delete).await;
    assert_eq!((result.code, result.err.as_str()), (0, ""));
    let listed = run_command(&cluster, &["keyspace", "list", "-o", "json"]).await.json();
    let users = json!({
        "name": "users", "prefix": "users/", "kind": "ordered", "deleted": false, "bytes": 2_048, "limit_bytes": null,
    });
    assert_eq!(listed, json!({ "keyspaces": [users] }));
    let listed = run_command(&cluster, &["keyspace", "list", "--deleted"]).await;
    let row = " orders  orders/  hash     4        4      deleted ";
    assert!(listed.out().contains(row), "{}", listed.out());
    let gone = run_command(&cluster, &["get", "--keyspace", "orders", "a"]).await;
    assert_eq!(gone.code, 4);
    assert!(gone.err.contains("there is no keyspace orders"), "{}", gone.err);
}
