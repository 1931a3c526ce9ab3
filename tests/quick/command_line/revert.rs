//! What `revert` refuses, and what it leaves to clients.

use super::place::{Place, WITH_KEY, run_advice};
use super::*;

use quorate::types::request::Mutation;
use quorate::types::{ClusterId, ShardId, Timestamp};

/// Two shards with the keys `a1`, `a2` and `x`.
fn filled() -> Cluster {
    let cluster = Cluster::new();
    cluster.split("m");
    for key in ["a1", "a2", "x"] {
        cluster.store(key, "right");
    }
    cluster
}

fn now(cluster: &Cluster) -> String {
    cluster.state().timestamp.0.to_string()
}

/// Makes a backup, and returns the command that reverts all keys to its moment.
async fn back_up(place: &Place, cluster: &Cluster, options: &[&str]) -> String {
    let created = place.run(cluster, &[&["backup", "create", "PLACE"], options].concat()).await.json();
    format!("revert --all --yes --backups PLACE --to {}", created["timestamp"].as_str().unwrap())
}

async fn refused(place: &Place, cluster: &Cluster, words: &str, code: u8, advice: &str) {
    let before = values(cluster);
    let result = place.run_for_text(cluster, &words.split(' ').collect::<Vec<_>>()).await;
    assert_eq!((result.code, values(cluster)), (code, before), "{words}: {}", result.err);
    assert!(
        result.err.contains(advice) && result.err.contains("nothing was changed"),
        "{words}: {}",
        result.err
    );
}

#[tokio::test]
async fn a_backup_that_lacks_keys_or_is_of_another_cluster_deletes_nothing() {
    let (cluster, other) = (filled(), filled());
    let [of_prefix, of_other, partial, encrypted] = [(); 4].map(|()| Place::new());
    other.state().cluster = ClusterId([9; 16]);
    let to_other = back_up(&of_other, &other, &[]).await;
    let to_prefix = back_up(&of_prefix, &cluster, &["--prefix", "a"]).await;
    encrypted.new_key().await;
    let to_encrypted = back_up(&encrypted, &cluster, WITH_KEY).await;
    cluster.state().without_majority = Some(ShardId(1));
    let to_partial = back_up(&partial, &cluster, &["--timeout", "200ms"]).await;
    cluster.state().without_majority = None;
    let right = values(&cluster);
    cluster.store("new", "wrong");
    // As after a restore into a new cluster, which had no keys an hour ago.
    refused(&of_other, &cluster, "revert --all --yes --backups PLACE --to 1h", 4, "--from-cluster").await;
    let oldest = cluster.state().timestamp;
    cluster.state().oldest = oldest;

    refused(&of_prefix, &cluster, &to_prefix, 4, "no complete backup").await;
    refused(&partial, &cluster, &to_partial, 4, "no complete backup").await;
    refused(&of_other, &cluster, &to_other, 4, "--from-cluster").await;
    refused(&encrypted, &cluster, &to_encrypted, 3, "use a --key-file").await;
    refused(&encrypted, &cluster, &format!("{to_encrypted} --key-file missing"), 3, "key file missing").await;
    refused(&of_prefix, &cluster, "revert --prefix a --yes --backups PLACE --to 1h", 4, "the nearest ones")
        .await;

    let from_other = format!("{to_other} --from-cluster {}", other.state().cluster);
    assert_eq!(of_other.run_for_text(&cluster, &from_other.split(' ').collect::<Vec<_>>()).await.code, 0);
    assert_eq!(values(&cluster), right);
    run_command(&cluster, &["keyspace", "create", "h", "--hash"]).await;
    refused(&of_other, &cluster, &from_other, 3, "keyspace h is not the same").await;
}

#[tokio::test]
async fn a_backup_of_a_copy_of_the_cluster_is_used_only_if_it_is_asked_for() {
    // Without a backup of its own, the cluster only lacks the marks of the copy. With one, it has other marks.
    for has_own_backup in [false, true] {
        let cluster = filled();
        let copy = filled();
        let place = Place::new();
        copy.state().process = 2;
        copy.store("a1", "of the copy");
        let to_copy = back_up(&place, &copy, &[]).await;

        let later = Timestamp::from_wall(copy.state().timestamp.wall_ms() + 1_000);
        cluster.state().timestamp = later;
        cluster.state().oldest = later;
        cluster.store("new", "right");
        if has_own_backup {
            place.create(&cluster, &[]).await;
        }
        refused(&place, &cluster, &to_copy, 4, "a copy of this cluster").await;

        let asked_for = format!("{to_copy} --from-cluster {}", cluster.state().cluster);
        let result = place.run_for_text(&cluster, &asked_for.split(' ').collect::<Vec<_>>()).await;
        assert_eq!(values(&cluster), values(&copy), "{}", result.err);
    }
}

#[tokio::test]
async fn only_a_confirmed_revert_of_named_keys_changes_them() {
    let (cluster, place) = (filled(), Place::new());
    let to = now(&cluster);
    cluster.store("a1", "wrong");
    run_command(&cluster, &["keyspace", "create", "etcd", "--etcd"]).await;
    refused(&place, &cluster, &format!("revert --all --to {to}"), 3, "add --yes").await;
    refused(&place, &cluster, &format!("revert --prefix= --yes --to {to}"), 3, "--all").await;
    refused(&place, &cluster, "revert --all --yes --to 2100-01-01T00:00:00Z", 3, "future").await;
    refused(&place, &cluster, &format!("revert --keyspace etcd --yes --to {to}"), 3, "etcdctl get --rev")
        .await;
    refused(&place, &cluster, "history --keyspace etcd a", 3, "etcdctl get --rev").await;
    let wrong = values(&cluster);
    let planned = run_command(&cluster, &["revert", "--all", "--to", &to, "--dry-run", "--yes"]).await;
    assert!(planned.out().starts_with("update a1\n") && values(&cluster) == wrong, "{planned:?}");
}

#[tokio::test]
async fn a_range_deletion_names_the_command_that_undoes_only_the_deletion() {
    let cluster = filled();
    let mut expected = values(&cluster);
    let deleted = run_command(&cluster, &["delete", "--prefix", "a"]).await;
    for key in ["a2", "a3"] {
        cluster.store(key, "client");
        expected.insert(key.into(), "client".into());
    }
    run_advice(&cluster, &format!("{} --yes", deleted.err.lines().next().unwrap()), "revert").await;
    assert_eq!(values(&cluster), expected);
}

#[tokio::test]
async fn a_revert_skips_a_key_that_a_client_writes_after_the_comparison() {
    let cluster = filled();
    let to = now(&cluster);
    cluster.store("a1", "wrong");
    cluster.store("a2", "wrong");
    // The first page is read for the clock, before the timestamp of the comparison is chosen.
    cluster.state().changes_before_page.insert(2, vec![Mutation::put("a1".into(), "client".into(), None)]);
    let result = run_command(&cluster, &["revert", "--all", "--yes", "--to", &to]).await;
    let found: Vec<_> = values(&cluster).into_values().collect();
    assert_eq!(found, [&b"client"[..], b"right", b"right"], "a revert has overwritten a client");
    assert!(result.code == 1 && result.out().starts_with("skip a1\n"), "{result:?}");
}

#[tokio::test]
async fn a_history_shortens_long_values_only_in_its_table() {
    let (cluster, place) = (filled(), Place::new());
    let value = "v".repeat(5_000);
    cluster.store("long", value.clone());
    place.create(&cluster, &[]).await;

    let id = cluster.state().cluster.to_string();
    let words = ["history", "long", "--backups", "PLACE", "--from-cluster", &id];
    let table = place.run_for_text(&cluster, &words).await;
    assert!(table.out.len() < 500 && table.out().contains("v… (5000 bytes"), "{}", table.out());
    assert_eq!(place.run(&cluster, &words).await.json_lines()[0]["value"], value);
}
