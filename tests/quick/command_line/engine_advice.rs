//! Imports and restores say in time that their records may outgrow sled.

use super::*;

use quorate::types::engine_advice::LIMIT;

const MIB: u64 = 1024 * 1024;
const ADVICE: &str = "--engine fjall";

/// A cluster whose nodes reach the limit with 12 MiB more.
fn nearly_outgrown() -> Cluster {
    let cluster = Cluster::new();
    cluster.state().placement.shard_bytes = Some(LIMIT.0 - 12 * MIB);
    cluster
}

/// 256 KiB, of which half can be compressed.
fn half_random_value(seed: u64) -> String {
    let mut state = seed;
    let mut value = String::new();
    for _ in 0..8 * 1024 {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        value.push_str(&format!("{state:016x}"));
    }
    value + &"x".repeat(128 * 1024)
}

/// The lines of 17 MiB of records.
fn many_lines() -> String {
    let value = "x".repeat(256 * 1024);
    (0..68).map(|number| format!("{{\"key\":\"k{number:02}\",\"value\":\"{value}\"}}\n")).collect()
}

#[track_caller]
fn assert_advised_once(result: &CommandResult) {
    assert_eq!((result.code, result.err.matches(ADVICE).count()), (0, 1), "{}", result.err);
    assert!(!result.out().contains(ADVICE));
}

#[tokio::test]
async fn an_import_names_fjall_before_its_first_write_or_when_a_pipe_passes_the_limit() {
    let input = many_lines();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), &input).unwrap();
    let path = file.path().to_str().unwrap();

    let cluster = nearly_outgrown();
    cluster.state().puts_left = Some(0);
    let refused = run_command(&cluster, &["import", path]).await;
    assert!(refused.err.starts_with("note: with these records, sled may hold"), "{}", refused.err);

    let piped = run_with_stdin(&nearly_outgrown(), &["import", "-", "--dry-run"], input.as_bytes()).await;
    assert_advised_once(&piped);
}

#[tokio::test]
async fn a_small_import_asks_nothing_and_a_missing_right_only_hides_the_advice() {
    let cluster = nearly_outgrown();
    let small = run_with_stdin(&cluster, &["import", "-"], lines(3).join("\n").as_bytes()).await;
    assert_eq!(small.code, 0, "{}", small.err);
    assert!(!cluster.take_calls().contains("overview"));

    cluster.state().placement.refuses_overview = true;
    let large = run_with_stdin(&cluster, &["import", "-"], many_lines().as_bytes()).await;
    assert_eq!((large.code, large.err.contains(ADVICE)), (0, false), "{}", large.err);
    assert_eq!(cluster.take_calls().matches("overview").count(), 1);
}

#[tokio::test]
async fn a_restore_counts_the_records_of_a_backup_without_their_compression() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().to_str().unwrap();
    let source = Cluster::new();
    (0..68).for_each(|number| source.store(format!("k{number:02}"), half_random_value(number)));
    assert_eq!(run_command(&source, &["backup", "create", path]).await.code, 0);

    let target = nearly_outgrown();
    assert_advised_once(&run_command(&target, &["restore", path, "--dry-run"]).await);
    assert_advised_once(&run_command(&target, &["restore", path]).await);
}
