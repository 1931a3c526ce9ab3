//! Tests of the data directory and its identity file.

use std::fs;

use quorate_api::wire::request::InitialNode;
use quorate_base::env::files::DiskFiles;
use quorate_base::types::node::StartId;

use super::*;
use crate::node::members::identity_file::header;
use crate::node::members::initial_nodes::InitialNodeList;

fn opened(path: &Path, name: &str, number: u8) -> Result<DataDirectory, IdentityError> {
    DataDirectory::open(Arc::new(DiskFiles), path, name, Incarnation([number; 16]))
}

/// A released lock may be held a little longer by a child process that another test is starting.
fn opened_again(path: &Path, name: &str) -> Result<DataDirectory, IdentityError> {
    loop {
        match opened(path, name, 2) {
            Err(IdentityError::InUse { .. }) => std::thread::yield_now(),
            other => return other,
        }
    }
}

fn record(number: u8) -> FormationRecord {
    let initial_node = InitialNode {
        name: "n1".into(),
        incarnation: Incarnation([number; 16]),
        node_address: "127.0.0.1:7401".into(),
        client_address: "127.0.0.1:7400".into(),
    };
    let list = InitialNodeList::new("token".into(), vec![initial_node]);
    FormationRecord { confirmed: vec![list.clone()], formed: Some(list), joined: None }
}

#[test]
fn the_incarnation_and_the_record_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("deep/data");
    let mut first = opened(&path, "n1", 1).unwrap();
    assert_eq!(first.record(), &FormationRecord::default());
    first.save(record(1)).unwrap();
    drop(first);
    let again = opened_again(&path, "n1").unwrap();
    assert_eq!(again.incarnation(), Incarnation([1; 16]));
    assert_eq!(again.record(), &record(1));
    assert_eq!(again.formed().unwrap().node_of(again.incarnation()), Some(NodeId(1)));
    assert_eq!(again.node(), Some(NodeId(1)));
}

#[test]
fn starts_are_stored_and_a_refused_start_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let start = |id: usize| Start { id: StartId(id as u64), node_address: "127.0.0.1:7401".into() };
    let mut directory = opened(dir.path(), "n1", 1).unwrap();
    directory.save(record(1)).unwrap();
    for id in 0..STARTS_MAX + 3 {
        directory.record_start(start(id)).unwrap();
    }
    directory.remove_last_start().unwrap();
    drop(directory);
    let again = opened_again(dir.path(), "n1").unwrap();
    assert_eq!(again.record(), &record(1));
    assert_eq!(again.starts().len(), STARTS_MAX - 1);
    assert_eq!(again.starts().last(), Some(&start(STARTS_MAX + 1)));
}

#[test]
fn a_joined_node_keeps_its_id_and_the_list_of_initial_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let list = record(1).formed.unwrap();
    let mut joined = opened(dir.path(), "n9", 9).unwrap();
    let joins = joined.record().with_joined(list.clone(), NodeId(9));
    joined.save(joins).unwrap();
    drop(joined);
    let again = opened_again(dir.path(), "n9").unwrap();
    assert_eq!(again.node(), Some(NodeId(9)));
    assert_eq!(again.formed().unwrap().cluster, list.id());
}

#[test]
fn a_locked_directory_is_refused_until_the_lock_is_released() {
    let dir = tempfile::tempdir().unwrap();
    let first = opened(dir.path(), "n1", 1).unwrap();
    let error = opened(dir.path(), "n1", 2).unwrap_err();
    assert!(matches!(error, IdentityError::InUse { .. }), "{error}");
    drop(first);
    opened_again(dir.path(), "n1").unwrap();
}

#[test]
fn truncated_and_damaged_files_are_detected() {
    let dir = tempfile::tempdir().unwrap();
    drop(opened(dir.path(), "n1", 1).unwrap());
    let file = dir.path().join(IDENTITY);
    let whole = fs::read(&file).unwrap();
    let refused = |bytes: &[u8]| {
        let error = Identity::decode(bytes).unwrap_err();
        assert!(matches!(error, DecodeError::Damaged(_)), "{error:?}");
    };
    for length in 0..whole.len() {
        refused(&whole[..length]);
    }
    for position in 0..whole.len() {
        let mut flipped = whole.clone();
        flipped[position] ^= 0x04;
        refused(&flipped);
    }
    Identity::decode(&whole).unwrap();
}

#[test]
fn a_newer_format_is_refused_and_the_error_names_the_version_to_use() {
    let dir = tempfile::tempdir().unwrap();
    drop(opened(dir.path(), "n1", 1).unwrap());
    let mut text = format!("{}\nunknown content\n", header(99, "3.2.1"));
    text.push_str(&format!("crc32c {:08x}\n", crc32c::crc32c(text.as_bytes())));
    fs::write(dir.path().join(IDENTITY), text).unwrap();
    let error = opened_again(dir.path(), "n1").unwrap_err();
    assert!(matches!(error, IdentityError::Format { found: 99, .. }), "{error}");
    assert!(error.to_string().contains("use quorate 3.2.1"), "{error}");
}

/// Opens a directory with an identity file as that format wrote it.
fn example(dir: &Path, format: u32, checksum: &str) -> Result<DataDirectory, IdentityError> {
    let list = concat!(
        r#"{"cluster":"d8aee1296c3a7a4764755a67c92c914b","token":"token","founders":[{"name":"n1","#,
        r#""incarnation":"000102030405060708090a0b0c0d0e0f","#,
        r#""node_address":"127.0.0.1:7401","client_address":"127.0.0.1:7400"}]}"#
    );
    let text = format!(
        "{}{{{},\"confirmed\":[{list}],\"formed\":{list}}}\ncrc32c {checksum}\n",
        format_args!("quorate identity format {format} written by 0.1.0\n"),
        r#""name":"n1","incarnation":"000102030405060708090a0b0c0d0e0f""#,
    );
    fs::write(dir.join(IDENTITY), text).unwrap();
    opened(dir, "n1", 2)
}

#[test]
fn an_older_format_is_refused_and_the_error_lists_the_alternatives() {
    let dir = tempfile::tempdir().unwrap();
    let error = example(dir.path(), 1, "eff12b0a").unwrap_err();
    assert!(matches!(error, IdentityError::Older { found: 1, .. }), "{error}");
    let message = error.to_string();
    for way in ["older build of quorate 0.1.0", "--join", "export"] {
        assert!(message.contains(way), "{message}");
    }
}

#[test]
fn an_example_of_format_three_is_read_and_gets_the_present_format() {
    let dir = tempfile::tempdir().unwrap();
    let directory = example(dir.path(), 3, "8b722e62").unwrap();
    let written = fs::read_to_string(dir.path().join(IDENTITY)).unwrap();
    assert!(written.starts_with("quorate identity format 12 "), "{written}");
    assert_eq!(directory.incarnation().to_string(), "000102030405060708090a0b0c0d0e0f");
    assert_eq!(directory.formed().unwrap().initial_nodes.len(), 1);
}

#[test]
fn a_directory_of_another_node_or_without_an_identity_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    drop(opened(dir.path(), "n1", 1).unwrap());
    let error = opened_again(dir.path(), "n2").unwrap_err();
    assert!(matches!(error, IdentityError::OtherName { .. }), "{error}");
    fs::remove_file(dir.path().join(IDENTITY)).unwrap();
    fs::create_dir(dir.path().join(WAL)).unwrap();
    fs::write(dir.path().join(WAL).join("1"), "data").unwrap();
    let error = opened_again(dir.path(), "n1").unwrap_err();
    assert!(matches!(error, IdentityError::Missing { .. }), "{error}");
}
