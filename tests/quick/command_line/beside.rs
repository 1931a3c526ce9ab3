//! `restore --as`: a keyspace of a backup beside the original.

use super::place::{Place, WITH_KEY, run_advice};
use super::*;

use quorate::types::key::KEY_BYTES_MAX;
use quorate::types::keyspace::{Definition, Keyspace};
use quorate::types::rule::Rule;

/// Runs a command that must succeed in a keyspace. Returns its output.
async fn run_in(cluster: &Cluster, keyspace: &str, words: &[&str]) -> String {
    let result = run_command(cluster, &[words, &["--keyspace", keyspace]].concat()).await;
    assert_eq!(result.code, 0, "{words:?} in {keyspace}: {}", result.err);
    result.out().to_owned()
}

#[tokio::test]
async fn the_copy_has_the_keys_of_the_moment_in_both_layouts() {
    for (name, copy) in [("users", "users-old"), ("orders", "o")] {
        let (cluster, place) = (with_keyspaces().await, Place::new());
        place.create(&cluster, &[]).await;
        run_in(&cluster, name, &["put", "4", "added"]).await;
        run_in(&cluster, name, &["delete", "1"]).await;
        let at = cluster.state().timestamp.0.to_string();
        let then = run_in(&cluster, name, &["export"]).await;
        assert_eq!(then.lines().count(), 3);
        run_in(&cluster, name, &["put", "2", "overwritten"]).await;
        run_in(&cluster, name, &["delete", "3"]).await;
        place.create(&cluster, &["--incremental"]).await;
        let before = values(&cluster);

        run_in(&cluster, name, &["restore", place.path(), "--as", copy, "--to", &at]).await;
        assert_eq!(run_in(&cluster, copy, &["export"]).await, then);
        assert_eq!(run_in(&cluster, copy, &["get", "3"]).await, name);
        let mut others = values(&cluster);
        others.retain(|key, _| !key.starts_with(format!("{copy}/").as_bytes()));
        assert_eq!(others, before);
    }
}

#[tokio::test]
async fn the_copy_gets_the_rules_of_the_original_but_not_its_limit() {
    let (cluster, place) = (with_keyspaces().await, Place::new());
    let rule = |prefix: &'static str| Rule { prefix: prefix.into(), replicas: 5, ..Rule::default() };
    cluster.state().placement.rules.push(rule("users/"));
    cluster.state().placement.settings.insert("keyspace_bytes.users".to_owned(), "1".to_owned());
    place.create(&cluster, &[]).await;
    // In a cluster without the original, the rule comes from the backup.
    for (target, expected) in
        [(cluster, vec![rule("users/"), rule("old/")]), (Cluster::new(), vec![rule("old/")])]
    {
        let settings = target.state().placement.settings.clone();
        run_in(&target, "users", &["restore", place.path(), "--as", "old"]).await;
        assert_eq!(target.state().placement.rules, expected);
        assert_eq!(target.state().placement.settings, settings);
    }
}

#[tokio::test]
async fn a_copy_that_cannot_be_exact_is_refused_before_any_change() {
    let (cluster, place) = (with_keyspaces().await, Place::new());
    let etcd = Keyspace::for_etcd("acme".parse().unwrap());
    cluster.store(etcd.with_prefix(&names::record(b"a")), "record");
    cluster.state().keyspaces.push(Definition { keyspace: etcd, retired: false });
    cluster.store(format!("users/{}", "k".repeat(KEY_BYTES_MAX - "users/".len())), "longest");
    cluster.store("taken/1", "without a keyspace");
    place.create(&cluster, &[]).await;
    let refusals: [(&[&str], &str); 5] = [
        (&["--keyspace", "orders", "--as", "users"], "keyspace users exists"),
        (&["--keyspace", "orders", "--as", "orders"], "needs another name"),
        (&["--keyspace", "orders", "--as", "taken"], "keys with the prefix taken/ exist"),
        (&["--keyspace", "acme", "--as", "old"], "belongs to etcd clients"),
        (&["--keyspace", "users", "--as", "users-old"], "at least 4 characters shorter"),
    ];
    for (more, reason) in refusals {
        let refused = place.refused_by(&cluster, more, 3).await;
        assert!(refused.contains(reason) && refused.contains("nothing was changed"), "{refused}");
    }
    // A name of the same length fits.
    run_in(&cluster, "users", &["restore", place.path(), "--as", "older"]).await;
    assert_eq!(run_in(&cluster, "older", &["export"]).await, run_in(&cluster, "users", &["export"]).await);
}

#[tokio::test]
async fn the_refusal_of_a_deleted_keyspace_names_ways_that_work() {
    let (cluster, place) = (with_keyspaces().await, Place::new());
    cluster.store("other", "kept");
    cluster.state().placement.settings.insert("keyspace_bytes.users".to_owned(), "99".to_owned());
    place.create(&cluster, &[]).await;
    let then = run_in(&cluster, "users", &["export"]).await;
    run_in(&cluster, "users", &["delete", "--all"]).await;
    cluster.state().placement.settings.clear();
    assert_eq!(run_command(&cluster, &["keyspace", "delete", "users"]).await.code, 0);
    let expected = values(&cluster);
    assert_eq!(run_command(&cluster, &["delete", "other"]).await.code, 0);

    let refused = place.run_for_text(&cluster, &["restore", "PLACE"]).await;
    assert!(refused.code == 3 && refused.err.ends_with("add --without-keyspace users\n"), "{}", refused.err);
    let rest = place.run(&cluster, &["restore", "PLACE", "--without-keyspace", "users"]).await;
    assert_eq!((rest.code, &rest.json()["restored"]), (0, &json!(1)), "{}", rest.err);
    assert_eq!(values(&cluster), expected);
    assert!(!cluster.state().placement.settings.contains_key("keyspace_bytes.users"));

    run_advice(&cluster, &refused.err, "restore").await;
    assert_eq!(run_in(&cluster, "users-restored", &["export"]).await, then);
    let imported = run_command(&cluster, &["import", "-", "--keyspace", "users"]).await;
    assert!(imported.code == 4 && imported.err.contains("users was deleted"), "{}", imported.err);
}

#[tokio::test]
async fn a_repetition_continues_an_interrupted_copy_of_the_same_moment() {
    let (cluster, place) = (with_keyspaces().await, Place::new());
    for number in 0..600 {
        cluster.store(format!("users/k{number:03}"), "then");
    }
    place.new_key().await;
    place.create(&cluster, WITH_KEY).await;
    let then = run_in(&cluster, "users", &["export"]).await;

    cluster.state().puts_left = Some(300);
    let more = ["--keyspace", "users", "--as", "old", "--key-file", "KEYS"];
    let interrupted = place.run_for_text(&cluster, &[&["restore", "PLACE"][..], &more].concat()).await;
    assert_eq!(interrupted.code, 3, "{}", interrupted.err);
    cluster.state().puts_left = None;
    let stored = run_in(&cluster, "old", &["export"]).await.lines().count();
    assert!((1..=300).contains(&stored), "{stored}");

    (0..600).for_each(|number| cluster.store(format!("users/k{number:03}"), "now"));
    let (newer, _) = place.create(&cluster, WITH_KEY).await;
    // Neither another moment nor another keyspace can continue it.
    let other_moment = [&more[..], &["--backup", &newer]].concat();
    let refusal = place.refused_by(&cluster, &other_moment, 3).await;
    assert!(refusal.contains("would mix") && refusal.contains(" --keyspace users --as old"), "{refusal}");
    place.refused_by(&cluster, &["--keyspace", "orders", "--as", "old", "--key-file", "KEYS"], 3).await;

    assert_eq!(place.run(&cluster, &[&["restore", "PLACE"][..], &more].concat()).await.code, 0);
    assert_eq!(run_in(&cluster, "old", &["export"]).await, then);
    assert!(place.refused_by(&cluster, &more, 3).await.contains("keyspace old exists"));
}
