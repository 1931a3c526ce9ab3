//! Encrypted backups: what their files show, damage, rotation, wrong keys, and key files.

use super::place::{Place, WITH_KEY, change};
use super::*;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use quorate::backup::file::sha256;
use quorate::types::ShardId;
use quorate::types::keyspace::Keyspace;
use quorate::types::rule::Rule;

const INCREMENTAL_WITH_KEY: &[&str] = &["--incremental", "--key-file", "KEYS"];

/// A cluster with two shards and a keyspace, and a full and an incremental backup of it. Also returns the id of their key.
async fn backed_up() -> (Cluster, Place, String) {
    let (cluster, place) = (with_keyspaces().await, Place::new());
    let id = place.new_key().await;
    cluster.split("m");
    change(&cluster, 0).await;
    let (full, _) = place.create(&cluster, WITH_KEY).await;
    change(&cluster, 1).await;
    assert_eq!(place.create(&cluster, INCREMENTAL_WITH_KEY).await.1, Some(full));
    (cluster, place, id)
}

/// All files below a folder, sorted.
fn files_in(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<PathBuf> =
        entries.flat_map(|path| if path.is_dir() { files_in(&path) } else { vec![path] }).collect();
    files.sort();
    files
}

/// Whether a file has the marker, as it is or at any position of a text in base64.
fn shows(place: &Place, marker: &str) -> bool {
    let encoded = (0..3).map(|skipped| {
        let rest = &marker[skipped..];
        BASE64.encode(&rest[..rest.len() / 3 * 3])
    });
    let forms: Vec<String> = encoded.chain([marker.to_owned()]).collect();
    files_in(Path::new(place.path())).iter().any(|file| {
        let content = String::from_utf8_lossy(&fs::read(file).unwrap()).into_owned();
        forms.iter().any(|form| content.contains(form.as_str()))
    })
}

/// `verify` without and with the key, and `restore`, must fail and name the backup of one of these files.
async fn assert_damaged(place: &Place, files: &[&Path]) {
    let mut messages = vec![place.refused(WITH_KEY, 1).await];
    for key in [&[][..], WITH_KEY] {
        let verified = place.run(&Cluster::new(), &[&["backup", "verify", "PLACE"], key].concat()).await;
        assert_eq!((verified.code, verified.out()), (1, ""), "{files:?} {key:?}: {}", verified.err);
        messages.push(verified.err);
    }
    let backups = files.iter().map(|file| file.parent().unwrap().file_name().unwrap().to_str().unwrap());
    let backups: Vec<&str> = backups.collect();
    for message in messages {
        assert!(backups.iter().any(|backup| message.contains(backup)), "{files:?}: {message}");
    }
}

#[tokio::test(start_paused = true)]
async fn no_file_shows_keys_values_or_names() {
    // They have no four letters in common, which the compression would replace.
    let markers = [
        "kilimanjaro1",
        "valparaiso22",
        "guadalajara3",
        "stellenbosch",
        "novosibirsk4",
        "reykjavik555",
        "thessaloniki",
    ];
    let [key, value, changed, split, keyspace, rule, tenant] = markers;
    let (cluster, clear, encrypted) = (Cluster::new(), Place::new(), Place::new());
    encrypted.new_key().await;
    cluster.store(key, value);
    cluster.split(split);
    assert_eq!(run_command(&cluster, &["keyspace", "create", keyspace]).await.code, 0);
    cluster.state().placement.rules.push(Rule { prefix: rule.into(), ..Rule::default() });
    cluster.store(Keyspace::for_etcd(tenant.parse().unwrap()).with_prefix(&names::record(b"a")), "1");

    // A full backup, an incremental one, and one that lists a shard as missing.
    for (without_majority, code) in [(None, 0), (None, 0), (Some(ShardId(2)), 6)] {
        cluster.state().without_majority = without_majority;
        for (place, option) in [(&clear, &[][..]), (&encrypted, WITH_KEY)] {
            let words = [&["backup", "create", "PLACE", "--incremental"], option].concat();
            let created = place.run(&cluster, &words).await;
            assert_eq!(created.code, code, "{}", created.err);
        }
        cluster.store(key, changed);
    }
    for marker in markers {
        assert!(shows(&clear, marker), "the check does not find {marker}");
        assert!(!shows(&encrypted, marker), "{marker} is not encrypted");
    }
}

#[tokio::test]
async fn a_changed_or_shortened_file_is_refused() {
    let (cluster, place, _) = backed_up().await;
    let files = files_in(Path::new(place.path()));
    assert_eq!(files.len(), 6, "each backup has two data files and a manifest");
    for file in &files {
        let whole = fs::read(file).unwrap();
        let mut changed = whole.clone();
        changed[whole.len() / 2] ^= 1;
        for content in [&changed[..], &whole[..whole.len() - 1]] {
            fs::write(file, content).unwrap();
            assert_damaged(&place, &[file.as_path()]).await;
        }
        fs::write(file, whole).unwrap();
    }
    assert_eq!(place.restored(WITH_KEY).await, values(&cluster));
}

#[tokio::test]
async fn swapped_files_are_refused() {
    let (cluster, place, _) = backed_up().await;
    let swap = |one: &Path, other: &Path| {
        let content = fs::read(one).unwrap();
        fs::copy(other, one).unwrap();
        fs::write(other, content).unwrap();
    };
    let files = files_in(Path::new(place.path()));
    // Data files of one backup, data files of two backups, and the manifests.
    for (one, other) in [(0, 1), (3, 4), (0, 3), (2, 5)] {
        let (one, other) = (files[one].as_path(), files[other].as_path());
        swap(one, other);
        assert_damaged(&place, &[one, other]).await;
        swap(one, other);
    }
    assert_eq!(place.restored(WITH_KEY).await, values(&cluster));
}

#[tokio::test]
async fn the_key_detects_a_change_with_corrected_checksums() {
    let (cluster, place, _) = backed_up().await;
    let files = files_in(Path::new(place.path()));
    let (data, manifest) = (&files[3], &files[5]);
    let mut content = fs::read(data).unwrap();
    let before = sha256(&content);
    content[0] ^= 1;
    let text = fs::read_to_string(manifest).unwrap().replace(&before, &sha256(&content));
    let (fields, _) = text.rsplit_once(",\n  \"sha256\"").unwrap();
    fs::write(manifest, format!("{fields},\n  \"sha256\": \"{}\"\n}}\n", sha256(fields.as_bytes()))).unwrap();
    fs::write(data, content).unwrap();

    let without_key = place.run(&cluster, &["backup", "verify", "PLACE"]).await;
    assert_eq!(without_key.code, 0, "the checksums must be right: {}", without_key.err);
    assert_eq!(place.run(&cluster, &["backup", "verify", "PLACE", "--key-file", "KEYS"]).await.code, 1);
    let refused = place.refused(WITH_KEY, 1).await;
    assert!(refused.contains("was changed after it was encrypted"), "{refused}");
}

#[tokio::test]
async fn every_moment_around_a_rotation_can_be_restored() {
    let (cluster, place) = (Cluster::new(), Place::new());
    let old = place.new_key().await;
    place.create(&cluster, WITH_KEY).await;
    let before = change(&cluster, 0).await;
    place.create(&cluster, INCREMENTAL_WITH_KEY).await;
    let between = change(&cluster, 1).await;
    let new = place.new_key().await;
    assert_eq!(place.create(&cluster, INCREMENTAL_WITH_KEY).await.1, None, "it must be a full copy");
    let after = change(&cluster, 2).await;
    assert!(place.create(&cluster, INCREMENTAL_WITH_KEY).await.1.is_some());
    for (at, expected) in before.iter().chain(&between).chain(&after) {
        let to = at.0.to_string();
        assert_eq!(place.restored(&["--key-file", "KEYS", "--to", &to]).await, *expected, "at {at}");
    }

    // Only the moments between the last backup with the old key and the first with the new one need both.
    let (only_old, only_new) = (place.file_with_key(&old), place.file_with_key(&new));
    for (file, (at, expected)) in [(&only_old, &before[2]), (&only_new, &after[2])] {
        assert_eq!(place.restored(&["--key-file", file, "--to", &at.0.to_string()]).await, *expected);
    }
    for (file, needed) in [(&only_old, &new), (&only_new, &old)] {
        let refused = place.refused(&["--key-file", file, "--to", &between[2].0.0.to_string()], 3).await;
        assert!(refused.contains(&format!("needs key {needed}")), "{refused}");
    }
}

#[tokio::test]
async fn a_wrong_or_missing_key_is_named_and_is_no_damage() {
    let (cluster, place, id) = backed_up().await;
    let wrong = place.file_with_key(&place.new_key().await);
    let verified = place.run(&cluster, &["backup", "verify", "PLACE", "--key-file", &wrong]).await;
    assert_eq!(verified.code, 3, "{}", verified.err);
    let mut messages = vec![verified.err];
    for more in [&[][..], &["--dry-run"], &["--keyspace", "users"]] {
        messages.push(place.refused(more, 3).await);
        messages.push(place.refused(&[more, &["--key-file", wrong.as_str()]].concat(), 3).await);
    }
    for message in messages {
        let error: Json = serde_json::from_str(&message).unwrap();
        assert_eq!((&error["kind"], &error["effect"]), (&json!("NEEDS_KEY"), &json!("none")), "{message}");
        assert!(message.contains(&format!("needs key {id}")) && !message.contains("damaged"), "{message}");
    }
}

#[tokio::test]
async fn verify_prints_the_hash_of_the_records_only_with_the_key() {
    let (cluster, place, id) = backed_up().await;
    let hash = sha256(&run_command(&cluster, &["export"]).await.out);
    let with_key = place.run_for_text(&cluster, &["backup", "verify", "PLACE", "--key-file", "KEYS"]).await;
    assert_eq!(with_key.out(), format!("{hash}  -\n"), "{}", with_key.err);
    let without_key = place.run_for_text(&cluster, &["backup", "verify", "PLACE"]).await;
    assert_eq!((without_key.code, without_key.out()), (0, ""), "{}", without_key.err);
    assert!(without_key.err.contains(&id), "{}", without_key.err);
}

#[tokio::test]
async fn list_and_prune_need_no_key() {
    let (cluster, place, old) = backed_up().await;
    let new = place.new_key().await;
    place.create(&cluster, WITH_KEY).await;
    let needed_keys = async || {
        let listed = place.run(&cluster, &["backup", "list", "PLACE"]).await;
        listed.json()["needed_keys"].clone()
    };
    let listed = place.listed(&cluster).await;
    let keys: Vec<&str> = listed.iter().map(|backup| backup["key"].as_str().unwrap()).collect();
    assert_eq!(keys, [&old, &old, &new].map(String::as_str));
    assert_eq!(place.states(&cluster).await, ["complete"; 3]);
    assert_eq!(needed_keys().await.as_array().unwrap().len(), 2);

    let pruned = place.run(&cluster, &["backup", "prune", "PLACE", "--keep", "1"]).await;
    assert_eq!(pruned.json()["deleted"], json!([listed[0]["backup"], listed[1]["backup"]]));
    assert_eq!(needed_keys().await, json!([new]));
    assert_eq!(place.restored(&["--key-file", &place.file_with_key(&new)]).await, values(&cluster));
}

#[tokio::test]
async fn clear_text_follows_an_encrypted_backup_only_on_request() {
    let (cluster, place, id) = backed_up().await;
    let files = files_in(Path::new(place.path()));
    for more in [&[][..], &["--incremental"], &["--prefix", "users/"]] {
        let refused = place.run(&cluster, &[&["backup", "create", "PLACE"], more].concat()).await;
        assert_eq!(refused.code, 3, "{more:?}: {}", refused.err);
        assert!(refused.err.contains(&id) && refused.err.contains("--unencrypted"), "{}", refused.err);
    }
    assert_eq!(files_in(Path::new(place.path())), files);
    assert_eq!(place.create(&cluster, &["--incremental", "--unencrypted"]).await.1, None);
    assert_eq!(place.restored(&[]).await, values(&cluster));
}

#[tokio::test]
async fn a_reader_with_a_key_takes_clear_text_only_on_request() {
    let (cluster, place) = (Cluster::new(), Place::new());
    place.new_key().await;
    change(&cluster, 0).await;
    let (clear, _) = place.create(&cluster, &[]).await;
    assert!(place.refused(WITH_KEY, 3).await.contains("--unencrypted"));
    assert_eq!(place.run(&cluster, &["backup", "verify", "PLACE", "--key-file", "KEYS"]).await.code, 3);
    assert_eq!(place.restored(&["--key-file", "KEYS", "--unencrypted"]).await, values(&cluster));

    // This moment is in an encrypted backup that continues the clear one.
    let (at, expected) = change(&cluster, 1).await.remove(2);
    place.create(&cluster, WITH_KEY).await;
    place.create(&cluster, INCREMENTAL_WITH_KEY).await;
    let to = at.0.to_string();
    let refused = place.refused(&["--key-file", "KEYS", "--to", &to], 3).await;
    assert!(refused.contains(&format!("backup {clear} is not encrypted")), "{refused}");
    assert_eq!(place.restored(&["--key-file", "KEYS", "--to", &to, "--unencrypted"]).await, expected);
    assert_eq!(place.restored(WITH_KEY).await, values(&cluster));
}

#[tokio::test]
async fn key_files_from_other_editors_are_read() {
    let (cluster, place, _) = backed_up().await;
    let (line, file) = (fs::read_to_string(place.file("keys")).unwrap(), place.file("edited"));
    let crlf = format!("# for backups\r\n\r\n{}\r\n", line.trim());
    let with_mark = format!("\u{feff}{}", line.trim());
    let utf16: Vec<u8> = format!("\u{feff}{crlf}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (content, can_grow) in [(crlf.as_bytes(), true), (with_mark.as_bytes(), true), (&utf16[..], false)] {
        fs::write(&file, content).unwrap();
        assert_eq!(place.restored(&["--key-file", &file]).await, values(&cluster));
        // Another key must not make the first one unreadable.
        let added = run_command(&cluster, &["backup", "new-key", &file]).await;
        assert_eq!(added.code, if can_grow { 0 } else { 3 }, "{}", added.err);
        assert_eq!(fs::read(&file).unwrap() != content, can_grow);
        assert_eq!(place.restored(&["--key-file", &file]).await, values(&cluster));
    }
}

#[tokio::test]
async fn a_missing_or_empty_key_file_never_means_clear_text() {
    let (cluster, place) = (Cluster::new(), Place::new());
    let file = place.file("keys");
    for content in [None, Some(""), Some("# no key yet\n")] {
        if let Some(content) = content {
            fs::write(&file, content).unwrap();
        }
        for command in [&["backup", "create"][..], &["backup", "run"], &["backup", "verify"], &["restore"]] {
            let refused = place.run(&cluster, &[command, &["PLACE"], WITH_KEY].concat()).await;
            assert_eq!(refused.code, 3, "{command:?} {content:?}: {}", refused.err);
            assert!(refused.err.contains(&format!("key file {file}")), "{}", refused.err);
        }
    }
    assert_eq!(cluster.take_calls(), "");
    assert!(files_in(Path::new(place.path())).is_empty());
}

#[tokio::test]
async fn only_the_owner_of_the_key_file_sees_the_secret() {
    let (cluster, place) = (with_keyspaces().await, Place::new());
    let added = place.run_for_text(&cluster, &["backup", "new-key", "KEYS"]).await;
    assert_eq!(fs::metadata(place.file("keys")).unwrap().permissions().mode() & 0o777, 0o600);
    let content = fs::read_to_string(place.file("keys")).unwrap();
    let line = content.trim();
    // The secret is the end of the line. The mistyped key lacks its last letter, but has this part.
    let secret = &line[line.len() - 30..line.len() - 10];
    let mistyped = place.file("mistyped");
    fs::write(&mistyped, &line[..line.len() - 1]).unwrap();

    let mut results = vec![added];
    let commands: [(&[&str], u8); 8] = [
        (&["backup", "create", "PLACE", "--key-file", "KEYS"], 0),
        (&["backup", "list", "PLACE"], 0),
        (&["backup", "verify", "PLACE", "--key-file", "KEYS"], 0),
        (&["restore", "PLACE", "--key-file", "KEYS", "--again"], 0),
        (&["restore", "PLACE", "--key-file", &mistyped], 3),
        (&["restore", "PLACE", "--key-file", line], 3),
        (&["backup", "new-key", &mistyped], 3),
        (&["backup", "new-key", line], 3),
    ];
    for (words, code) in commands {
        for result in [place.run(&cluster, words).await, place.run_for_text(&cluster, words).await] {
            assert_eq!(result.code, code, "{words:?}: {}", result.err);
            results.push(result);
        }
    }
    for result in results {
        assert!(
            !result.out().contains(secret) && !result.err.contains(secret),
            "{}{}",
            result.out(),
            result.err
        );
    }
    assert!(!shows(&place, secret));
}
