//! Backups and standbys read one large shard in several ranges, and get each key once.

use super::loads::sender_of;
use super::place::Place;
use super::*;

use quorate::standby::run::Run;
use quorate::standby::source::Source;
use quorate::standby::target::Target;
use quorate::types::request::Mutation;
use sha2::{Digest, Sha256};

/// One shard with 36 pages, whose keys have two distant prefixes.
fn uneven() -> Cluster {
    let emails = (0..10_000_u32).map(|number| format!("email/{:08x}", number.wrapping_mul(0x9e37_79b9)));
    let users = (0..26_000).map(|number| format!("user/{number:09}"));
    let puts = emails.chain(users).map(|key| Mutation::put(key.into(), "v".into(), None));

    let cluster = Cluster::new();
    cluster.state().change(puts.collect());
    cluster
}

fn data_files(place: &Place, cluster: &Cluster, backup: &str) -> usize {
    let entries = std::fs::read_dir(place.folder(cluster, backup)).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    paths.filter(|path| path.extension().is_some_and(|extension| extension == "data")).count()
}

#[tokio::test]
async fn a_backup_reads_one_shard_from_all_nodes_also_while_it_is_split() {
    let cluster = uneven();
    cluster.state().cuts.insert(12, vec!["user/000020500".into()]);
    let place = Place::new();

    let (name, _) = place.create(&cluster, &[]).await;
    let calls = cluster.take_calls();
    assert!(["n1 scan", "n2 scan", "n3 scan"].iter().all(|call| calls.contains(call)), "{calls}");
    let files = data_files(&place, &cluster, &name);
    assert!((3..=5).contains(&files), "{files} files");

    let verified = place.run(&cluster, &["backup", "verify", "PLACE"]).await;
    let exported = run_command(&cluster, &["export"]).await;
    let hash: String = Sha256::digest(exported.out).iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(verified.json()["sha256"], hash);
}

#[tokio::test]
async fn a_divided_incremental_backup_has_all_versions() {
    let cluster = Cluster::new();
    cluster.store("first", "v");
    let place = Place::new();
    place.create(&cluster, &[]).await;

    // A page has two versions, so most pages end within a key.
    for version in 0..3 {
        for number in 0..60 {
            cluster.store(format!("user/{number:03}"), version.to_string());
        }
    }
    let (name, previous) = place.create(&cluster, &["--incremental"]).await;
    assert!(previous.is_some());
    assert!(data_files(&place, &cluster, &name) > 2);

    let manifest = std::fs::read(place.folder(&cluster, &name).join("manifest.json")).unwrap();
    assert_eq!(quorate::backup::manifest::Manifest::decode(&manifest).unwrap().records(), 180);
    assert_eq!(place.restored(&[]).await, values(&cluster));
}

#[tokio::test(start_paused = true)]
async fn a_standby_divides_one_shard_for_its_first_copy_and_for_many_changes() {
    let source = uneven();
    let standby = Cluster::new();
    let copied = (Source::new(sender_of(&source)), fake::cluster_id());
    let mut run = Run::start(copied, Target::new(sender_of(&standby))).await.unwrap();

    for round in ["first copy", "changes"] {
        assert_eq!(run.next().await, Ok(None), "{round}");
        // One for the survey, and one for each range.
        let raises = source.take_calls().matches("raise").count();
        assert!(raises > 2, "{round}: {raises}");
        let stored = values(&standby);
        assert!(values(&source).iter().all(|(key, value)| stored.get(key) == Some(value)), "{round}");

        for number in 0..40 {
            source.store(format!("user/{number:09}"), round);
        }
    }
}
