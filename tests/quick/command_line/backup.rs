//! Backups and restores that are interrupted, incomplete or damaged.

use super::place::Place;
use super::*;

use quorate::etcd::names;
use quorate::types::keyspace::Keyspace;
use quorate::types::{ClusterId, Key, NodeId, Timestamp};
use sha2::{Digest, Sha256};

/// A cluster with three shards, and with one keyspace of each kind.
async fn filled() -> Cluster {
    let cluster = with_keyspaces().await;
    for number in 0..2_500 {
        cluster.store(format!("k{number:04}"), format!("v{number}"));
    }
    cluster.split("k1000");
    cluster.split("orders/\0");
    cluster
}

fn backups(result: &CommandResult) -> Vec<Json> {
    result.json()["backups"].as_array().unwrap().clone()
}

#[track_caller]
fn assert_code(result: &CommandResult, code: u8) {
    assert_eq!(result.code, code, "{}", result.err);
}

#[tokio::test]
async fn an_interrupted_backup_is_never_taken_for_a_complete_one() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().to_str().unwrap();
    let cluster = filled().await;
    let mut interrupted = 0;
    for pages in 0.. {
        cluster.state().pages_left = Some(pages);
        let created = run_command(&cluster, &["backup", "create", path]).await;
        let listed = run_command(&cluster, &["backup", "list", path, "-o", "json"]).await;
        let states = backups(&listed).into_iter().map(|backup| backup["state"].clone());
        if created.code == 0 {
            assert_eq!(states.filter(|state| *state == "complete").count(), 1);
            break;
        }
        assert_code(&created, 1);
        assert!(created.err.contains("the backup is unfinished"), "{}", created.err);
        assert!(states.into_iter().all(|state| state == "unfinished"));
        assert_code(&run_command(&cluster, &["restore", path]).await, 4);
        interrupted += 1;
    }
    assert!(interrupted >= 3, "{interrupted}");
    cluster.state().pages_left = None;
    let verified = run_command(&cluster, &["backup", "verify", path, "-o", "json"]).await;
    let exported = run_command(&cluster, &["export"]).await;
    let hash: String = Sha256::digest(exported.out).iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(verified.json()["sha256"], hash);
}

#[tokio::test]
async fn only_the_restored_keys_of_another_cluster_begin_a_new_history() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().to_str().unwrap();
    let cluster = filled().await;
    assert_code(&run_command(&cluster, &["backup", "create", path]).await, 0);
    let begun = async |target: &Cluster, options: &[&str]| {
        assert_code(&run_command(target, &[&["restore", path][..], options].concat()).await, 0);
        target.take_calls().matches("begin").count()
    };
    assert_eq!(begun(&cluster, &[]).await, 0);

    let other = Cluster::new();
    other.state().cluster = ClusterId([9; 16]);
    assert_eq!(begun(&other, &["--keyspace", "users", "--as", "copy"]).await, 0);
    assert_eq!(begun(&other, &["--prefix", "k1"]).await, 1);
    assert!(starts(&other).windows(2).any(|pair| pair == ["k1", "k2"]), "{:?}", starts(&other));
}

#[tokio::test]
async fn an_interrupted_restore_continues_and_keeps_newer_data() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().to_str().unwrap();
    let cluster = filled().await;
    assert_code(&run_command(&cluster, &["backup", "create", path]).await, 0);
    let restored = Cluster::new();
    restored.split("k0100");
    restored.store("k0042", "newer");
    let mut interrupted = 0;
    loop {
        restored.state().puts_left = Some(400);
        let result = run_command(&restored, &["restore", path]).await;
        if result.code == 0 {
            break;
        }
        assert!(result.err.contains("to continue, repeat the command"), "{}", result.err);
        assert!(!result.err.contains("nothing was changed"), "{}", result.err);
        interrupted += 1;
    }
    assert!(interrupted >= 3, "{interrupted}");
    let mut expected = values(&cluster);
    expected.insert(b"k0042".to_vec(), b"newer".to_vec());
    assert!(values(&restored) == expected);
    let got = run_command(&restored, &["get", "--keyspace", "orders", "2"]).await;
    assert_eq!(got.out(), "orders");
}

#[tokio::test]
async fn a_finished_restore_does_not_bring_back_deleted_keys() {
    let (source, restored, place) = (with_keyspaces().await, Cluster::new(), Place::new());
    restored.state().cluster = ClusterId([9; 16]);
    source.store("voucher", "unused");
    place.create(&source, &[]).await;
    let restore = async |more: &[&str]| {
        assert_code(&place.run(&restored, &[&["restore", "PLACE"], more].concat()).await, 0);
    };
    restore(&["--without-keyspace", "users"]).await;
    assert_code(&run_command(&restored, &["delete", "voucher"]).await, 0);

    source.store("later", "1");
    place.create(&source, &[]).await;
    for more in [&["--without-keyspace", "users"][..], &[], &["--prefix", "v"]] {
        assert!(place.refused_by(&restored, more, 3).await.contains("add --again"));
    }

    restore(&["--keyspace", "users"]).await;
    restore(&["--again"]).await;
    assert_eq!(values(&restored), values(&source));
}

#[tokio::test]
async fn a_cluster_takes_its_own_backup_again_only_if_that_is_newer_than_the_restore() {
    let (cluster, place) = (Cluster::new(), Place::new());
    for _ in 0..2 {
        cluster.store("k", "v");
        place.create(&cluster, &[]).await;
        assert_code(&place.run(&cluster, &["restore", "PLACE"]).await, 0);
        assert_code(&run_command(&cluster, &["delete", "k"]).await, 0);
        place.refused_by(&cluster, &[], 3).await;
    }
}

#[tokio::test]
async fn limits_are_restored_after_the_records() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().to_str().unwrap();
    let (cluster, restored) = (filled().await, Cluster::new());
    cluster.state().placement.settings.insert("keyspace_bytes.orders".to_owned(), "1".to_owned());
    assert_code(&run_command(&cluster, &["backup", "create", path]).await, 0);
    restored.state().puts_left = Some(400);
    assert_code(&run_command(&restored, &["restore", path]).await, 3);
    assert!(restored.state().placement.settings.is_empty());
    restored.state().puts_left = None;
    assert_code(&run_command(&restored, &["restore", path]).await, 0);
    assert_eq!(restored.state().placement.settings, cluster.state().placement.settings);
}

#[tokio::test]
async fn a_part_of_a_backup_can_be_restored() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().to_str().unwrap();
    let cluster = filled().await;
    assert_code(&run_command(&cluster, &["backup", "create", path]).await, 0);
    for (only, count) in [(["--prefix", "k00"], 100), (["--keyspace", "orders"], 3), (["--prefix", "x"], 0)] {
        let restored = Cluster::new();
        let plan = ["restore", path, "--dry-run", "-o", "json"];
        let plan = run_command(&restored, &[&plan[..], &only].concat()).await;
        assert_eq!((plan.code, values(&restored).len()), (0, 0), "{}", plan.err);
        assert_eq!(plan.json()["records"], count);
        assert_code(&run_command(&restored, &[&["restore", path][..], &only].concat()).await, 0);
        assert_eq!(values(&restored).len(), count, "{only:?}");
    }
    let missing = run_command(&cluster, &["restore", path, "--keyspace", "nothing"]).await;
    assert_code(&missing, 4);
}

#[tokio::test]
async fn a_dry_run_counts_the_missing_keys_and_a_restore_of_nothing_says_why() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().to_str().unwrap();
    let cluster = filled().await;
    assert_code(&run_command(&cluster, &["backup", "create", path]).await, 0);
    for (prefix, reason) in [("k", "the cluster has all selected keys"), ("x", "the backup has none")] {
        let nothing = run_command(&cluster, &["restore", path, "--prefix", prefix]).await;
        assert_code(&nothing, 0);
        assert!(nothing.err.contains(reason) && nothing.err.contains("--to"), "{}", nothing.err);
    }
    assert_code(&run_command(&cluster, &["delete", "--start", "k0997", "--end", "k1004"]).await, 0);
    let counts = async |more: &[&str]| {
        let words = ["restore", path, "--prefix", "k", "--dry-run", "-o", "json"];
        let plan = run_command(&cluster, &[&words[..], more].concat()).await.json();
        (plan["records"].clone(), plan["missing"].clone())
    };
    assert_eq!(counts(&[]).await, (json!(2_500), json!(7)));
    cluster.state().down.extend([1, 2, 3]);
    assert_eq!(counts(&["--timeout", "100ms"]).await, (json!(2_500), Json::Null));
}

#[tokio::test]
async fn a_prefix_inside_a_hash_keyspace_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().to_str().unwrap();
    let cluster = with_keyspaces().await;
    for (prefix, code) in [("orders/", 0), ("orders/1", 3), ("users/1", 0), ("", 0)] {
        for command in [&["backup", "create"][..], &["restore", "--again"]] {
            let result = run_command(&cluster, &[command, &[path, "--prefix", prefix]].concat()).await;
            assert_code(&result, code);
            assert_eq!(result.err.contains("use --prefix orders/"), code == 3, "{prefix}: {}", result.err);
        }
    }
}

#[tokio::test]
async fn revisions_of_etcd_clients_do_not_go_back() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().to_str().unwrap();
    let cluster = Cluster::new();
    let keyspaces = ["etcd", "acme"].map(|name| Keyspace::for_etcd(name.parse().unwrap()));
    let kept = [names::record(b"a"), names::lease(5), names::attachment(5, b"a")];
    let replaced = [
        names::token(),
        names::compacted(),
        names::revision(6),
        names::revision(7),
        names::member(NodeId(1)),
    ];
    for key in kept.iter().chain(&replaced) {
        keyspaces.iter().for_each(|keyspace| cluster.store(keyspace.with_prefix(key), "stored"));
    }
    cluster.store(keyspaces[1].with_prefix(&names::revision(5_000_000_000)), "stored");
    cluster.store("b", "stored");
    assert_code(&run_command(&cluster, &["backup", "create", path]).await, 0);

    let restored = Cluster::new();
    restored.state().puts_left = Some(3);
    assert_code(&run_command(&restored, &["restore", path]).await, 3);
    restored.state().puts_left = None;
    assert_code(&run_command(&restored, &["restore", path]).await, 0);
    let mut data = values(&restored);
    assert_eq!(data.remove(&b"b"[..]).unwrap(), b"stored");
    for (keyspace, newest) in keyspaces.iter().zip([7, 5_000_000_000]) {
        let mut take = |key: &Key| data.remove(&keyspace.with_prefix(key)[..]).unwrap();
        assert!(kept.iter().all(|key| take(key) == b"stored"));
        let compacted: i64 = names::decode("a revision", &take(&names::compacted())).unwrap();
        assert!((newest + 1_000_000_000..newest + 2_000_000_000).contains(&compacted), "{compacted}");
        take(&names::revision(compacted));
    }
    assert!(data.is_empty(), "{data:?}");
    let listed = run_command(&restored, &["keyspace", "list"]).await;
    assert!(listed.out().contains("acme"), "{}", listed.out());

    let refused = run_command(&restored, &["restore", path]).await;
    assert_code(&refused, 3);
    assert!(refused.err.contains("nothing was changed"), "{}", refused.err);
    assert_code(&run_command(&restored, &["restore", path, "--without-etcd", "--again"]).await, 0);
}

#[tokio::test]
async fn a_part_of_the_keys_of_etcd_clients_is_not_restored() {
    let (cluster, directory) = (Cluster::new(), tempfile::tempdir().unwrap());
    let keyspace = Keyspace::for_etcd("etcd".parse().unwrap());
    let record = |key: &[u8]| keyspace.with_prefix(&names::record(key));
    for key in [record(b"a"), record(b"b"), keyspace.with_prefix(&names::revision(6)), "b".into()] {
        cluster.store(key, "stored");
    }
    let first = String::from_utf8(record(b"a").to_vec()).unwrap();
    let [all, part, other] =
        ["all", "part", "other"].map(|name| directory.path().join(name).to_str().unwrap().to_owned());
    for (place, prefix) in [(&all, ""), (&part, &*first), (&other, "b")] {
        assert_code(&run_command(&cluster, &["backup", "create", place, "--prefix", prefix]).await, 0);
    }

    let restored = Cluster::new();
    let restore = async |place: &str, more: &[&str]| {
        run_command(&restored, &[&["restore", place, "-o", "json"], more].concat()).await
    };
    for refused in [restore(&all, &["--prefix", &first]).await, restore(&part, &[]).await] {
        assert_code(&refused, 3);
        let error: Json = serde_json::from_str(refused.err.lines().last().unwrap()).unwrap();
        assert_eq!((&error["kind"], &error["effect"]), (&json!("PART_OF_ETCD_KEYS"), &json!("none")));
        assert!(refused.err.contains("only a part of the keys of etcd clients"), "{}", refused.err);
        assert!(refused.err.contains("nothing was changed"), "{}", refused.err);
    }
    assert_code(&restore(&part, &["--without-etcd"]).await, 0);
    assert!(values(&restored).is_empty());
    // Without any of these keys, no revision is set.
    for done in [restore(&all, &["--prefix", "b"]).await, restore(&other, &["--again"]).await] {
        assert_code(&done, 0);
        assert_eq!(values(&restored).into_keys().collect::<Vec<_>>(), [b"b"]);
    }
    assert_code(&restore(&all, &["--prefix", "\0etcd"]).await, 0);
    assert!(values(&restored).contains_key(&record(b"b")[..]));
}

#[tokio::test]
async fn a_damaged_file_is_named_and_not_restored() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().to_str().unwrap();
    let cluster = filled().await;
    assert_code(&run_command(&cluster, &["backup", "create", path]).await, 0);
    let folder = std::fs::read_dir(directory.path()).unwrap().next().unwrap().unwrap().path();
    let folder = std::fs::read_dir(folder).unwrap().next().unwrap().unwrap().path();
    for entry in std::fs::read_dir(folder).unwrap() {
        let file = entry.unwrap().path();
        let whole = std::fs::read(&file).unwrap();
        let mut flipped = whole.clone();
        *flipped.last_mut().unwrap() ^= 1;
        std::fs::write(&file, flipped).unwrap();
        let verified = run_command(&cluster, &["backup", "verify", path]).await;
        assert_code(&verified, 1);
        let name = file.file_name().unwrap().to_str().unwrap();
        assert!(verified.err.contains(name), "{}", verified.err);
        assert_code(&run_command(&Cluster::new(), &["restore", path]).await, 1);
        std::fs::write(&file, whole).unwrap();
    }
    assert_code(&run_command(&cluster, &["backup", "verify", path]).await, 0);
}

#[tokio::test]
async fn prune_keeps_the_last_proved_backup() {
    let (cluster, place) = (Cluster::new(), Place::new());
    let mut names = Vec::new();
    for number in 0..4 {
        cluster.store("k", number.to_string());
        names.push(place.create(&cluster, &[]).await.0);
    }
    for name in &names[..2] {
        let proof = json!({ "backup": name, "full_backup": name, "records": 1, "records_in_files_only": 0, "seconds": 0 });
        std::fs::write(place.folder(&cluster, name).join("proof.json"), proof.to_string()).unwrap();
    }

    assert_code(&place.run(&cluster, &["backup", "prune", "PLACE", "--keep", "1"]).await, 0);
    let kept: Vec<bool> = names.iter().map(|name| place.folder(&cluster, name).exists()).collect();
    assert_eq!(kept, [false, true, false, true]);
}

#[tokio::test]
async fn wrong_places_and_rates_are_refused() {
    let cluster = Cluster::new();
    for (place, reason) in [("https://there", "is not supported"), ("s3:///path", "name of the bucket")] {
        let result = run_command(&cluster, &["backup", "create", place]).await;
        assert_code(&result, 3);
        assert!(result.err.contains(reason), "{}", result.err);
    }
    assert_eq!(cluster.take_calls(), "");
    let missing = "/there/is/no/such/directory";
    for words in [&["restore", missing][..], &["backup", "list", missing], &["backup", "verify", missing]] {
        let result = run_command(&cluster, words).await;
        assert_code(&result, 4);
        assert!(result.err.contains(missing), "{}", result.err);
    }
}

#[tokio::test]
async fn commands_for_cron_print_nothing_unless_there_is_a_problem() {
    let (cluster, directory) = (Cluster::new(), tempfile::tempdir().unwrap());
    let path = directory.path().to_str().unwrap();
    for words in [&["create", path][..], &["create", path, "--incremental"], &["prune", path, "--keep", "1"]]
    {
        cluster.store("k", "v");
        let done = run_command(&cluster, &[&["backup"], words, &["--quiet"]].concat()).await;
        assert_eq!((done.code, done.out(), &*done.err), (0, "", ""), "{words:?}");
    }
    cluster.state().pages_left = Some(0);
    let failed = run_command(&cluster, &["backup", "create", path, "--quiet"]).await;
    assert!(failed.code == 1 && failed.err.contains("the backup is unfinished"), "{}", failed.err);
}

#[tokio::test]
async fn a_backup_asks_again_if_no_node_answers_at_first() {
    let (cluster, place) = (Cluster::new(), Place::new());
    cluster.store("k", "v");
    for node in 1..=3 {
        cluster.fault(node, Fault::Refuse(Error::unavailable("the node", "connection refused")));
    }

    place.create(&cluster, &[]).await;
    assert_eq!(place.restored(&[]).await, values(&cluster));
}

/// At the same time, neither of the two sees the backup of the other.
#[tokio::test]
async fn a_cluster_and_its_copy_never_share_a_chain() {
    for is_at_same_time in [false, true] {
        let original = Cluster::new();
        let copy = Cluster::new();
        let place = Place::new();
        for cluster in [&original, &copy] {
            cluster.store("balance", "100");
        }
        let (first, _) = place.create(&original, &[]).await;
        copy.state().timeline = original.state().timeline.clone();
        copy.state().process = 2;

        copy.store("test", "fake");
        let (of_copy, previous) = place.create(&copy, &["--incremental"]).await;
        assert_eq!(previous.as_ref(), Some(&first));
        let folder = place.folder(&copy, &of_copy);
        if is_at_same_time {
            std::fs::rename(&folder, place.file("hidden")).unwrap();
        }

        original.store("order", "paid");
        let later = Timestamp::from_wall(copy.state().timestamp.wall_ms() + 1_000);
        original.state().timestamp = later;
        original.store("receipt", "sent");
        let (_, previous) = place.create(&original, &["--incremental"]).await;
        assert_eq!(previous, is_at_same_time.then_some(first), "a backup continues one of a copy");
        if is_at_same_time {
            std::fs::rename(place.file("hidden"), &folder).unwrap();
        }
        assert_eq!(place.restored(&[]).await, values(&original));
    }
}
