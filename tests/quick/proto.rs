//! Checks of the files in `proto/`, the reference of the interface: every declaration has a comment, and
//! incompatible changes are detected.

#![allow(clippy::unwrap_used)]

use std::fs;

use sha2::{Digest, Sha256};

const FILES: [&str; 6] = ["kv", "cluster", "admin", "placement", "error", "transport"];

/// The API of etcd, whose names are given.
const ETCD: [&str; 3] = ["../../etcd/rpc", "../../etcd/lock", "../../etcd/election"];

fn lines(name: &str) -> Vec<String> {
    let text = fs::read_to_string(format!("proto/quorate/v1/{name}.proto")).unwrap();
    text.lines().map(|line| line.trim().to_owned()).collect()
}

fn is_declaration(line: &str) -> bool {
    let begins = |word: &str| line.starts_with(word);
    let field = line.ends_with(';') && line.contains(" = ") && !begins("syntax") && !begins("option ");
    let block = ["message ", "enum ", "service ", "rpc ", "oneof "].into_iter().any(begins);
    (field || block) && !begins("//")
}

#[test]
fn every_declaration_in_the_proto_files_has_a_comment() {
    for name in FILES.into_iter().chain(ETCD) {
        let lines = lines(name);
        for (before, line) in lines.iter().zip(&lines[1..]) {
            let explained = before.starts_with("//");
            assert!(!is_declaration(line) || explained, "{name}.proto: say what this is: {line}");
        }
    }
}

#[test]
fn enums_start_at_unspecified() {
    for name in FILES {
        let lines = lines(name);
        for (at, line) in lines.iter().enumerate() {
            if line.starts_with("enum ") {
                let first = lines[at..].iter().find(|line| line.contains(" = ")).unwrap();
                assert!(first.ends_with("_UNSPECIFIED = 0;"), "{name}.proto: {first}");
            }
        }
    }
}

#[test]
fn keys_and_values_are_bytes() {
    for line in lines("kv") {
        let fields = [" key = ", " keys = ", " value = ", " start = ", " end = ", " resume_key = "];
        if fields.iter().any(|field| line.contains(field)) {
            assert!(line.contains("bytes "), "{line}");
        }
    }
}

#[test]
fn generated_code_matches_the_proto_files() {
    let listed = fs::read_to_string("src/api/generated/checksums").unwrap();
    assert_eq!(listed.lines().count(), FILES.len() + 4 + 2 * ETCD.len());
    for line in listed.lines() {
        let (listed, file) = line.split_once("  ").unwrap();
        let hash = Sha256::digest(fs::read(format!("proto/{file}")).unwrap());
        assert_eq!(
            hash.iter().map(|byte| format!("{byte:02x}")).collect::<String>(),
            listed,
            "proto/{file} has changed: cargo run --manifest-path proto/generate/Cargo.toml"
        );
    }
}

/// The messages, enums and services that generated code has in the module of a file.
fn names_in(file: &str) -> Vec<String> {
    let names = lines(file).into_iter().flat_map(|line| match line.split(' ').collect::<Vec<_>>()[..] {
        ["message" | "enum" | "service", name, ..] => vec![name.to_owned()],
        ["import", "public", path] => {
            names_in(path.trim_start_matches("\"quorate/v1/").trim_end_matches(".proto\";"))
        }
        _ => Vec::new(),
    });
    names.collect()
}

/// Programs in other languages import each name from the module of its file. Lines are only ever added to the list.
#[test]
fn no_released_name_leaves_its_file() {
    for line in include_str!("proto_released.txt").lines() {
        let (file, released) = line.split_once(": ").unwrap();
        let names = names_in(file);
        let lost: Vec<&str> =
            released.split(' ').filter(|name| !names.iter().any(|known| known == name)).collect();
        assert!(lost.is_empty(), "{file}.proto has lost {lost:?}; import their new file publicly");
    }
}
