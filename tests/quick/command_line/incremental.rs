//! Backups that continue others, the state at moments between them, and the choice of the backup.

use super::place::{Place, Values, WITH_KEY, change, run_advice};
use super::*;

use quorate::types::ClusterId;

#[tokio::test]
async fn the_state_at_every_moment_between_backups_can_be_restored() {
    let (cluster, place) = (Cluster::new(), Place::new());
    cluster.split("m");
    change(&cluster, 0).await;
    let first = place.create(&cluster, &["--incremental"]).await;
    assert_eq!(first.1, None, "there is nothing to continue");
    let (mut last, mut moments) = (first.0, Vec::new());
    for round in 1..7 {
        moments.extend(change(&cluster, round).await);
        cluster.split(format!("k{round}"));
        // Full backups by hand do not interrupt the incremental ones.
        if [3, 4].contains(&round) {
            assert_eq!(place.create(&cluster, &[]).await.1, None);
            continue;
        }
        let (name, previous) = place.create(&cluster, &["--incremental"]).await;
        assert_eq!(previous, Some(last));
        last = name;
    }
    for (at, expected) in &moments {
        assert_eq!(place.restored(&["--to", &at.0.to_string()]).await, *expected, "at {at}");
    }
    assert_eq!(place.restored(&[]).await, values(&cluster));
    assert_eq!(
        place.restored(&["--prefix", "a"]).await.len(),
        usize::from(values(&cluster).contains_key(&b"a"[..]))
    );
    let verified = place.run(&cluster, &["backup", "verify", "PLACE"]).await.json();
    assert_eq!(verified["records"], values(&cluster).len());
}

#[tokio::test]
async fn neighboring_shards_without_changes_share_a_file() {
    let (cluster, place) = (Cluster::new(), Place::new());
    for key in ["b", "c", "d", "e"] {
        cluster.store(key, "old");
        cluster.split(key);
    }
    place.create(&cluster, &[]).await;
    for (changed, data_files) in [(&[][..], 1), (&["c"], 3), (&["a", "e"], 3)] {
        for key in changed {
            cluster.store(*key, "new");
        }
        cluster.state().timestamp.0 += 1;
        let (name, previous) = place.create(&cluster, &["--incremental"]).await;
        assert!(previous.is_some());
        assert_eq!(std::fs::read_dir(place.folder(&cluster, &name)).unwrap().count(), data_files + 1);
        assert_eq!(place.restored(&[]).await, values(&cluster));
    }
}

#[tokio::test]
async fn for_a_moment_after_the_last_backup_the_command_that_saves_it_is_named() {
    let (cluster, place) = (Cluster::new(), Place::new());
    place.new_key().await;
    let options = [WITH_KEY, &["--prefix", "k"]].concat();
    place.create(&cluster, &options).await;
    let (at, mut expected) = change(&cluster, 1).await.remove(2);
    expected.retain(|key, _| key.starts_with(b"k"));
    let at = at.0.to_string();
    let options = [&options[..], &["--to", &at]].concat();
    let refused = place.run_for_text(&cluster, &[&["restore", "PLACE"], &options[..]].concat()).await;
    assert_eq!(refused.code, 4, "{}", refused.err);
    run_advice(&cluster, &refused.err, "backup create").await;
    assert_eq!(place.restored(&options).await, expected);
}

#[tokio::test]
async fn a_full_copy_replaces_changes_that_are_not_known_any_more() {
    let (cluster, place) = (Cluster::new(), Place::new());
    change(&cluster, 0).await;
    let (first, _) = place.create(&cluster, &[]).await;
    let between = change(&cluster, 1).await;
    let now = cluster.state().timestamp;
    cluster.state().oldest = now;
    let created = place.run(&cluster, &["backup", "create", "PLACE", "--incremental"]).await;
    assert!(created.err.contains("1 range had to be copied in full"), "{}", created.err);
    assert_eq!(created.json()["previous"], Json::Null);
    assert_eq!(place.restored(&[]).await, values(&cluster));
    let refused = place.refused(&["--to", &between[0].0.0.to_string()], 4).await;
    assert!(refused.contains(&first), "{refused}");
}

#[tokio::test]
async fn nothing_is_deleted_that_a_kept_backup_needs() {
    let (cluster, place) = (Cluster::new(), Place::new());
    let prune = ["backup", "prune", "PLACE", "--keep", "1"];
    for (round, (is_full, deleted)) in
        [(true, 0), (false, 0), (true, 2), (false, 0), (false, 0)].iter().enumerate()
    {
        let moments = change(&cluster, round as u64).await;
        place.create(&cluster, if *is_full { &[] } else { &["--incremental"] }).await;
        let pruned = place.run(&cluster, &prune).await.json();
        assert_eq!(pruned["deleted"].as_array().unwrap().len(), *deleted, "round {round}");
        assert_eq!(place.restored(&[]).await, values(&cluster));
        if round > 2 {
            let (at, expected) = &moments[2];
            assert_eq!(place.restored(&["--to", &at.0.to_string()]).await, *expected);
        }
    }
}

#[tokio::test]
async fn a_restore_never_takes_the_backup_of_another_cluster_or_of_fewer_keys() {
    let (lost, place) = (Cluster::new(), Place::new());
    lost.store("orders/1", "paid");
    lost.store("config/color", "red");
    let whole = values(&lost);
    let (name, _) = place.create(&lost, &[]).await;
    let listed = place.run(&lost, &["backup", "list", "PLACE"]).await.json();
    let moment = listed["backups"][0]["timestamp"].as_str().unwrap().to_owned();
    lost.store("config/color", "blue");
    place.create(&lost, &["--prefix", "config/"]).await;
    let color = |value: &str| Values::from([(b"config/color".to_vec(), value.into())]);
    assert_eq!(place.restored(&[]).await, whole);
    assert_eq!(place.restored(&["--prefix", "config/"]).await, color("blue"));
    assert_eq!(place.restored(&["--prefix", "config/", "--backup", &name]).await, color("red"));
    let pruned = place.run(&lost, &["backup", "prune", "PLACE", "--keep", "1"]).await.json();
    assert_eq!(pruned["deleted"], json!([]));

    // The new cluster has begun with its own backups.
    let new = Cluster::new();
    new.state().cluster = ClusterId([9; 16]);
    new.store("orders/1", "test");
    place.create(&new, &[]).await;
    let ids = [&lost, &new].map(|cluster| cluster.state().cluster.to_string());
    for more in [&[][..], &["--to", &moment], &["--prefix", "config/"]] {
        let refused = place.refused(more, 3).await;
        assert!(ids.iter().all(|id| refused.contains(id)), "{refused}");
    }
    assert_eq!(place.restored(&["--from-cluster", &ids[0]]).await, whole);
    assert_eq!(place.restored(&["--from-cluster", &ids[0], "--to", &moment]).await, whole);
    assert_eq!(place.restored(&["--backup", &name]).await, whole);
}

#[tokio::test]
async fn backups_of_different_prefixes_do_not_replace_each_other() {
    let (cluster, place) = (Cluster::new(), Place::new());
    for prefix in ["config/", "orders/"] {
        cluster.store(format!("{prefix}1"), "value");
        place.create(&cluster, &["--prefix", prefix]).await;
    }
    assert!(place.refused(&[], 3).await.contains("[config/, config0)"));
    assert!(place.refused(&["--prefix", "users/"], 4).await.contains("[users/, users0)"));
    assert_eq!(place.restored(&["--prefix", "config/"]).await.len(), 1);
}

#[tokio::test]
async fn a_missing_backup_is_named_by_the_one_that_needs_it() {
    let (cluster, place) = (Cluster::new(), Place::new());
    let (first, _) = place.create(&cluster, &[]).await;
    change(&cluster, 1).await;
    let (second, _) = place.create(&cluster, &["--incremental"]).await;
    assert_eq!(place.states(&cluster).await, ["complete", "complete"]);
    let folder = std::fs::read_dir(place.path()).unwrap().next().unwrap().unwrap().path();
    std::fs::remove_dir_all(folder.join(&first)).unwrap();
    assert_eq!(place.states(&cluster).await, ["damaged"]);
    let restored = Cluster::new();
    let refused = place.run(&restored, &["restore", "PLACE"]).await;
    assert_eq!(refused.code, 1);
    assert!(refused.err.contains(&first) && refused.err.contains(&second), "{}", refused.err);
    assert!(values(&restored).is_empty());
}
