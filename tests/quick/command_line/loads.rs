//! Imports, restores and first copies of a standby: their writes in progress, and overloaded clusters.

use super::*;

use quorate::client::{Sender, sender};
use quorate::standby::run::Run;
use quorate::standby::source::Source;
use quorate::standby::target::Target;
use quorate::types::standby::is_internal_key;
use tokio::time::sleep;

/// Refuses all writes for longer than any time limit of a request, while the work runs. Needs paused time.
async fn despite_overload<T>(cluster: &Cluster, work: impl Future<Output = T>) -> T {
    let overloaded = Error::Overloaded { queue: "writes".into(), retry_after: Duration::from_secs(1) };
    cluster.state().every_write = Some(Fault::Refuse(overloaded));
    let recovery = async {
        sleep(Duration::from_secs(200)).await;
        cluster.state().every_write = None;
    };
    tokio::join!(work, recovery).0
}

#[tokio::test(start_paused = true)]
async fn an_import_outlasts_overload_after_a_lost_answer() {
    let cluster = Cluster::new();
    cluster.fault(1, Fault::LoseAnswer);
    let all = lines(3).join("\n");
    let result = despite_overload(&cluster, run_with_stdin(&cluster, &["import", "-"], all.as_bytes())).await;
    assert_eq!((result.code, cluster.state().versions.len()), (0, 3), "{}", result.err);
}

#[tokio::test]
async fn a_restore_writes_neighboring_keys_concurrently_despite_overload() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().to_str().unwrap();
    let (cluster, restored) = (Cluster::new(), Cluster::new());
    (0..5_000).for_each(|number| cluster.store(format!("k{number:04}"), "v"));
    assert_eq!(run_command(&cluster, &["backup", "create", path]).await.code, 0);
    restored.split("k1000");
    tokio::time::pause();
    let result = despite_overload(&restored, run_command(&restored, &["restore", path])).await;
    assert!(result.out().starts_with("restored 5000 records"), "{}", result.err);
    assert!(values(&restored) == values(&cluster));
    assert!(restored.state().busiest >= 8);
}

pub(super) fn sender_of(cluster: &Cluster) -> Arc<Sender> {
    let (endpoints, options) = (vec!["n1:7400".to_owned()], sender::Options::default());
    Arc::new(Sender::new(Arc::new(cluster.clone()), endpoints, Arc::new(ids()), options).unwrap())
}

/// Starts a run whose first copy has ten pages and several parts.
async fn first_copy(source: &Cluster, standby: &Cluster) -> Run {
    (0..10_000).for_each(|number| source.store(format!("k{number:04}"), vec![0_u8; 1_500]));
    let source = (Source::new(sender_of(source)), fake::cluster_id());
    Run::start(source, Target::new(sender_of(standby))).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_first_copy_outlasts_overload_and_compares_pages_only_up_to_the_last_key() {
    let (source, standby) = (Cluster::new(), Cluster::new());
    let mut run = first_copy(&source, &standby).await;
    standby.store("k1500 is surplus", "v");
    standby.take_calls();
    assert_eq!(despite_overload(&standby, run.next()).await, Ok(None));
    assert_eq!(standby.take_calls().matches("scan").count(), 4, "two pages, and the rest after each");
    let mut copied = values(&standby);
    copied.retain(|key, _| !is_internal_key(key));
    assert!(copied == values(&source));
}

#[tokio::test(start_paused = true)]
async fn a_round_waits_for_a_delayed_write_of_an_earlier_part_while_later_parts_are_stored() {
    let (source, standby) = (Cluster::new(), Cluster::new());
    let mut run = first_copy(&source, &standby).await;
    source.store("k0000", "delayed");
    standby.state().hang_value = Some("delayed".into());
    assert_eq!(run.next().await, Ok(None));
    let state = standby.state();
    let last = state.versions.iter().rfind(|(key, _)| key.starts_with(b"k")).unwrap();
    assert!(state.data.contains_key(b"k0000".as_slice()) && last.0 < "k0256", "{last:?}");
}

#[tokio::test(start_paused = true)]
async fn an_import_of_large_values_has_about_4_mib_in_progress() {
    let cluster = Cluster::new();
    let line = |number| json!({ "key": format!("k{number}"), "value": "v".repeat(512 * 1024) }).to_string();
    let all = Vec::from_iter((0..30).map(line)).join("\n");

    let result = run_with_stdin(&cluster, &["import", "-"], all.as_bytes()).await;
    assert_eq!((result.code, cluster.state().data.len()), (0, 30), "{}", result.err);
    assert!(cluster.state().busiest <= 8, "{}", cluster.state().busiest);
}
