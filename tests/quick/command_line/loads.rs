//! Imports, restores and first copies of a standby: their writes in progress, and overloaded clusters.

use super::*;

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
