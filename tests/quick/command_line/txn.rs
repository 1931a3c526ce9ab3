//! `quorate txn`.

use serde_json::json;

use super::{run_command, run_with_stdin};
use crate::fake::{Cluster, Fault};

const TRANSFER: &str = "\
expect         alice 100
expect-absent  transfer/17
put            alice 70
put            bob   130
put            transfer/17 'alice to bob: 30'
";

#[tokio::test(start_paused = true)]
async fn all_lines_are_applied_or_none() {
    let cluster = Cluster::new();
    cluster.store("alice", "100");
    let done = run_with_stdin(&cluster, &["txn"], TRANSFER.as_bytes()).await;
    assert_eq!((done.code, done.err.as_str()), (0, ""));
    assert!(done.out().starts_with("version "), "{}", done.out());
    assert_eq!(run_command(&cluster, &["get", "transfer/17"]).await.out(), "alice to bob: 30");
    let again = run_with_stdin(&cluster, &["txn"], TRANSFER.as_bytes()).await;
    assert_eq!(again.code, 1);
    let why = "error: standard input: line 1: key alice is not as expected: its version is ";
    assert!(again.err.starts_with(why), "{}", again.err);
    assert_eq!(run_command(&cluster, &["get", "alice"]).await.out(), "70");
}

#[tokio::test(start_paused = true)]
async fn a_range_may_have_only_the_keys_that_conditions_name() {
    let cluster = Cluster::new();
    cluster.store("seat/ann", "booked");
    let version = cluster.state().data[&b"seat/ann"[..]].version.0;
    let book = async |range: &str, name: &str| {
        let lines = format!("expect-version seat/ann {version}\n{range}\nput seat/{name} booked\n");
        let done = run_with_stdin(&cluster, &["txn"], lines.as_bytes()).await;
        (done.code, done.err.trim_end().to_owned())
    };
    assert_eq!(book("expect-no-other seat/", "bob").await, (0, String::new()));
    let why = "error: standard input: line 2: range [seat/, seat0) has a key that no condition names";
    assert_eq!(
        book("expect-no-other seat/", "eve").await,
        (1, format!("{why}: seat/bob; nothing was changed"))
    );
    cluster.state().scans_hang = true;
    assert_eq!(book("expect-no-other seat/", "eve").await, (1, format!("{why}; nothing was changed")));
    cluster.state().scans_hang = false;
    assert_eq!(book("expect-no-other-between seat/bob seat/c", "eve").await.0, 1);
    assert_eq!(cluster.state().data.len(), 2);
    assert_eq!(book("expect-no-other-between seat/ seat/bob", "eve").await.0, 0);
}

#[tokio::test(start_paused = true)]
async fn an_unknown_outcome_can_be_resolved_with_the_request_id() {
    let cluster = Cluster::new();
    let lines = b"expect-absent lock\nput lock me\n";
    cluster.state().every_write = Some(Fault::LoseAnswer);
    let unknown = run_with_stdin(&cluster, &["txn", "-o", "json"], lines).await;
    let error: serde_json::Value = serde_json::from_str(&unknown.err).unwrap();
    assert_eq!((unknown.code, &error["kind"]), (5, &json!("UNKNOWN_OUTCOME")));
    cluster.state().every_write = None;
    let id = error["request_id"].as_str().unwrap();
    let known = run_with_stdin(&cluster, &["txn", "--request-id", id, "-o", "json"], lines).await;
    assert_eq!((known.code, &known.json()["request_id"]), (0, &json!(id)));
}

#[tokio::test(start_paused = true)]
async fn files_are_read_as_editors_save_them() {
    let cluster = Cluster::new();
    let text = "put a 'grüß dich'\r\ndelete b\r\n";
    let utf16: Vec<u8> =
        "\u{feff}".encode_utf16().chain(text.encode_utf16()).flat_map(u16::to_le_bytes).collect();
    for bytes in [[b"\xef\xbb\xbf", text.as_bytes()].concat(), utf16] {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), bytes).unwrap();
        let done = run_command(&cluster, &["txn", file.path().to_str().unwrap()]).await;
        assert_eq!((done.code, done.err.as_str()), (0, ""));
        assert_eq!(run_command(&cluster, &["get", "a"]).await.out(), "grüß dich");
    }
    let latin = run_with_stdin(&cluster, &["txn"], b"put a 1\nput b gr\xfc\xdf\n").await;
    assert_eq!(latin.code, 3);
    assert!(latin.err.contains("line 2 is not UTF-8"), "{}", latin.err);
}

#[tokio::test(start_paused = true)]
async fn add_prints_the_new_number() {
    let cluster = Cluster::new();
    assert_eq!(run_command(&cluster, &["add", "visits", "5"]).await.out(), "5\n");
    assert_eq!(run_command(&cluster, &["add", "visits", "-7"]).await.out(), "-2\n");
    let added = run_command(&cluster, &["add", "visits", "1", "-o", "json"]).await.json();
    assert_eq!((&added["key"], &added["value"]), (&json!("visits"), &json!("-1")));
    let lines = b"expect visits -1\nadd visits 3\nadd other 4\n";
    let done = run_with_stdin(&cluster, &["txn"], lines).await;
    assert!(done.out().ends_with("\nvisits\t2\nother\t4\n"), "{}", done.out());
}

#[tokio::test(start_paused = true)]
async fn an_addition_with_an_unknown_outcome_exits_with_5() {
    let cluster = Cluster::new();
    cluster.state().every_write = Some(Fault::LoseAnswer);
    let unknown = run_command(&cluster, &["add", "visits", "1"]).await;
    assert_eq!(unknown.code, 5, "{}", unknown.err);
    assert!(unknown.err.contains("--request-id"), "{}", unknown.err);
}

#[tokio::test(start_paused = true)]
async fn quotes_and_backslashes_inside_a_word_are_stored() {
    let cluster = Cluster::new();
    let values = [("json", r#"{"name":"Ann"}"#), ("path", r"C:\temp\new")];
    let lines = values.map(|(key, value)| format!("put {key} {value}\n")).concat();
    assert_eq!(run_with_stdin(&cluster, &["txn"], lines.as_bytes()).await.code, 0);
    for (key, value) in values {
        assert_eq!(run_command(&cluster, &["get", key]).await.out(), value);
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_for_more_than_ten_minutes_gets_a_warning() {
    let cluster = Cluster::new();
    for (ttl, is_warned) in [("10m", false), ("11m", true)] {
        let done = run_command(&cluster, &["cas", ttl, "me", "--expect-absent", "--ttl", ttl]).await;
        assert_eq!((done.code, done.err.contains("at most 10m")), (0, is_warned), "{}", done.err);
    }
}
