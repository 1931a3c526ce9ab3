//! A bad backup stops no new ones, causes no good one to be deleted, and is not restored as another one.

use super::place::{Place, change};
use super::*;

use std::fs;

use quorate::types::{ClusterId, Timestamp};

const PRUNE: &[&str] = &["backup", "prune", "PLACE", "--keep", "1"];
const DATA: &str = "00001.data";
const MANIFEST: &str = "manifest.json";

/// Changes the folder of a backup. The second path is the folder of an earlier one.
type Damage = fn(&Path, &Path);

/// Each with the state that `backup list` then prints.
const DAMAGES: [(Damage, &str); 4] = [
    (|folder, _| fs::remove_file(folder.join(DATA)).unwrap(), "damaged"),
    (|folder, _| fs::write(folder.join(DATA), "cut").unwrap(), "damaged"),
    (replace_by, "damaged"),
    (make_unreadable, "unreadable"),
];

fn replace_by(folder: &Path, earlier: &Path) {
    for file in [DATA, MANIFEST] {
        fs::copy(earlier.join(file), folder.join(file)).unwrap();
    }
}

/// With a link to itself, since access rights would not stop root.
fn make_unreadable(folder: &Path, _: &Path) {
    fs::remove_file(folder.join(MANIFEST)).unwrap();
    std::os::unix::fs::symlink(MANIFEST, folder.join(MANIFEST)).unwrap();
}

/// Changes keys at a second of the cluster's clock, and makes a backup. Returns its name and the one that it continues.
async fn back_up(cluster: &Cluster, place: &Place, second: u64, more: &[&str]) -> (String, Option<String>) {
    cluster.state().timestamp = Timestamp::from_wall(START_MS + second * 1_000);
    change(cluster, second).await;
    place.create(cluster, more).await
}

#[tokio::test]
async fn a_bad_newest_backup_replaces_no_good_one() {
    for (damage, state) in DAMAGES {
        let (cluster, place) = (Cluster::new(), Place::new());
        let (good, _) = back_up(&cluster, &place, 1, &[]).await;
        let (bad, _) = back_up(&cluster, &place, 2, &[]).await;
        damage(&place.folder(&cluster, &bad), &place.folder(&cluster, &good));

        assert_eq!(place.states(&cluster).await, ["complete", state]);
        assert_eq!(place.run(&cluster, PRUNE).await.json()["deleted"], json!([]));
        assert!(place.refused(&[], 1).await.contains(&bad));
        assert_eq!(back_up(&cluster, &place, 3, &["--incremental"]).await.1, Some(good));
        assert_eq!(place.restored(&[]).await, values(&cluster));
    }
}

#[tokio::test]
async fn a_chain_with_a_bad_backup_is_not_continued() {
    for (damage, state) in DAMAGES {
        let (cluster, place) = (Cluster::new(), Place::new());
        let (full, _) = back_up(&cluster, &place, 1, &[]).await;
        let (bad, _) = back_up(&cluster, &place, 2, &["--incremental"]).await;
        back_up(&cluster, &place, 3, &["--incremental"]).await;
        damage(&place.folder(&cluster, &bad), &place.folder(&cluster, &full));

        assert_eq!(place.states(&cluster).await, ["complete", state, "damaged"]);
        assert!(place.refused(&[], 1).await.contains(&bad));
        assert_eq!(back_up(&cluster, &place, 4, &["--incremental"]).await.1, None);
        assert_eq!(place.restored(&[]).await, values(&cluster));
    }
}

#[tokio::test]
async fn a_backup_in_the_folder_of_another_cluster_is_neither_restored_nor_deleted() {
    let (cluster, other, place) = (Cluster::new(), Cluster::new(), Place::new());
    other.state().cluster = ClusterId([9; 16]);
    back_up(&cluster, &place, 1, &[]).await;
    let (foreign, _) = back_up(&other, &place, 2, &[]).await;
    fs::rename(place.folder(&other, &foreign), place.folder(&cluster, &foreign)).unwrap();
    assert!(place.refused(&[], 1).await.contains(&ClusterId([9; 16]).to_string()));

    back_up(&cluster, &place, 3, &[]).await;
    assert_eq!(place.run(&cluster, PRUNE).await.code, 0);
    assert_eq!(place.states(&cluster).await, ["damaged", "complete"]);
}

#[tokio::test]
async fn a_restore_names_a_newer_backup_without_a_manifest() {
    let (cluster, place) = (Cluster::new(), Place::new());
    back_up(&cluster, &place, 1, &[]).await;
    let (newer, _) = back_up(&cluster, &place, 2, &[]).await;
    fs::remove_file(place.folder(&cluster, &newer).join(MANIFEST)).unwrap();
    let planned = place.run(&cluster, &["restore", "PLACE", "--dry-run"]).await;
    assert_eq!(planned.code, 0, "{}", planned.err);
    assert!(planned.err.contains(&format!("skipped backup {newer}")), "{}", planned.err);
}

#[tokio::test]
async fn a_backup_after_the_clock_was_set_back_is_the_newest() {
    let (cluster, place) = (Cluster::new(), Place::new());
    let (old, _) = back_up(&cluster, &place, 3_600, &[]).await;
    back_up(&cluster, &place, 1, &[]).await;
    assert_eq!(place.run(&cluster, PRUNE).await.json()["deleted"], json!([old]));
    assert_eq!(place.restored(&[]).await, values(&cluster));
}
