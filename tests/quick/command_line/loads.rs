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
