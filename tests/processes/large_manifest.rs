//! The manifest of a backup with terabytes, in a bucket.

#![allow(clippy::unwrap_used)]

use quorate::backup::catalog::{self, Scope};
use quorate::backup::choice::{self, Wanted, WantedKeys};
use quorate::backup::manifest::{FORMAT, FileEntry, MANIFEST, Manifest};
use quorate::backup::store::Store;
use quorate::types::{ClusterId, Key, KeyRange, Timestamp};

use crate::support::machine;
use crate::support::s3::Storage;

const FILES: usize = 250_000;

fn file(number: usize, at: Timestamp) -> FileEntry {
    let bound = |number: usize| Key::from(format!("customers/orders/{number:012}"));
    FileEntry {
        name: format!("{number:05}.data"),
        start: if number == 1 { Key::new() } else { bound(number - 1) },
        end: (number < FILES).then(|| bound(number)),
        from: Timestamp::ZERO,
        to: at,
        records: 60_000,
        bytes: 0,
        longest_key: 29,
        sha256: "7".repeat(64),
    }
}

fn manifest(at: Timestamp) -> Manifest {
    Manifest {
        format: FORMAT,
        needs: Vec::new(),
        program: String::new(),
        key: None,
        cluster: ClusterId([7; 16]).to_string(),
        recovery: None,
        timestamp: at,
        time: catalog::time_of(at),
        start: Key::new(),
        end: None,
        previous: None,
        files: (1..=FILES).map(|number| file(number, at)).collect(),
        missing: Vec::new(),
        outside: Vec::new(),
        definitions: Vec::new(),
        etcd_keyspaces: Vec::new(),
        definitions_complete: true,
        users: None,
        lacks_users: false,
        timeline: None,
    }
}

#[tokio::test]
async fn a_backup_with_250_000_files_is_written_listed_and_opened() {
    let _permit = machine::take_permit();
    let storage = Storage::start().await;
    storage.make_reliable();
    let store = Store::open("s3://backups", &|name| storage.variables().get(name).cloned()).unwrap();

    let manifest = manifest(Timestamp::from_wall(1_766_188_800_000));
    let name = catalog::name_of(manifest.timestamp, 1);
    let path = |file: &str| catalog::path(&manifest.cluster, &name, file);
    let encoded = manifest.encode();
    assert!(encoded.len() > 64 << 20, "other answers of HTTP servers end at 64 MiB");
    manifest.files.iter().for_each(|file| storage.add(&path(&file.name)));
    store.write(&path(MANIFEST), encoded).await.unwrap();

    let folders = store.folders(&Scope::default()).await.unwrap();
    let wanted = Wanted { cluster: None, name: None, at: None, keys: WantedKeys::Range(KeyRange::ALL) };
    let chain = choice::open(&store, &folders, &wanted, &|warning| panic!("{warning}")).await.unwrap();
    assert!(chain.last().manifest == manifest && chain.last().has_files(&store).await.unwrap());
    assert_eq!(chain.files(&KeyRange::ALL).parts.len(), FILES);
}
