//! How commands read the moments that people give them, and which ones they refuse.

use super::place::Place;
use super::*;

use quorate::env::clock::Clock;
use quorate::types::{ClusterId, Timestamp};

fn set_time(cluster: &Cluster, wall_ms: u64) {
    cluster.state().timestamp = Timestamp::from_wall(wall_ms);
}

async fn run_line(place: &Place, cluster: &Cluster, words: &str) -> CommandResult {
    place.run_for_text(cluster, &words.split(' ').collect::<Vec<_>>()).await
}

#[tokio::test]
async fn each_spelling_with_one_meaning_is_understood_and_others_get_their_correction() {
    let cluster = Cluster::new();
    let revert =
        async |moment: &str| run_command(&cluster, &["revert", "k", "--dry-run", "--to", moment]).await;
    set_time(&cluster, START_MS + 40_000);

    for moment in [
        "2023-11-14T22:04:00Z",
        "2023-11-14 22:04:00 UTC",
        "2023-11-14 22:04Z",
        "2023-11-14T23:04+01:00",
        "2023-11-14T23:04:00+0100",
        "2023-11-14 21:34:00 -0030",
        "2023-11-14 23:04:00+01",
        "2023-11-14T23:04:00,000123456+01:00",
        "Tue Nov 14 22:04:00 UTC 2023",
        "Tue, 14 Nov 2023 22:04:00 GMT",
        "10m",
        "10 minutes ago",
    ] {
        let result = revert(moment).await;
        // This cluster is years behind, so a date appears in a refusal.
        let said = format!("{}{}", result.out(), result.err);
        assert!(said.contains("2023-11-14T22:04:00.000Z"), "{moment}: {said}");
    }

    for (moment, advice) in [
        ("2023-11-14 22:04:00", "write '2023-11-14 22:04:00Z'"),
        ("2023-11-14", "write '2023-11-14T00:00Z'"),
        ("5", "5s, 5m or 5h"),
        ("0", "write now"),
        ("1700000000", "write 2023-11-14T22:13:20.000Z"),
        ("2023-11-14 22:04:00 CST", "must be now"),
        ("2023-11-14 22:04:00 UTC+01", "must be now"),
        ("yesterday", "must be now"),
    ] {
        let result = revert(moment).await;
        assert!(result.code == 3 && result.err.contains(advice), "{moment}: {}", result.err);
    }
}

#[tokio::test]
async fn a_time_is_refused_while_timestamps_are_ahead_and_a_version_still_works() {
    let (cluster, place) = (Cluster::new(), Place::new());
    let now_ms = Clock::system().wall_ms();
    set_time(&cluster, now_ms - 1_000);
    cluster.store("k", "outdated");
    place.create(&cluster, &[]).await;

    set_time(&cluster, now_ms + 300_000);
    cluster.store("k", "right");
    let right = values(&cluster);
    let version = cluster.state().timestamp.0.to_string();
    cluster.store("k", "wrong");
    place.create(&cluster, &["--incremental"]).await;

    for command in ["revert k --yes --to", "get k --at", "scan --at", "export --at", "restore PLACE --to"] {
        for time in [&Timestamp::from_wall(now_ms).date(), "1ms"] {
            let result = run_line(&place, &cluster, &format!("{command} {time}")).await;
            assert!(
                result.code == 3 && result.err.contains("quorate history"),
                "{command} {time}: {}",
                result.err
            );
        }
    }

    run_command(&cluster, &["revert", "k", "--yes", "--to", &version]).await;
    assert_eq!(values(&cluster), right);
}

#[tokio::test]
async fn a_moment_before_a_restore_needs_the_backups_of_the_lost_cluster() {
    let (lost, place) = (Cluster::new(), Place::new());
    place.create(&lost, &[]).await;
    set_time(&lost, START_MS + 1_000);
    lost.store("k", "right");
    let right = values(&lost);
    let revert = format!("revert --all --yes --backups PLACE --to {}", lost.state().timestamp.0);
    lost.store("k", "wrong");
    place.create(&lost, &["--incremental"]).await;

    let restored = Cluster::new();
    restored.state().cluster = ClusterId([9; 16]);
    set_time(&restored, START_MS + 3_000);
    assert_eq!(run_line(&place, &restored, "restore PLACE").await.code, 0);
    place.create(&restored, &[]).await;

    let option = format!("--from-cluster {}", lost.state().cluster);
    // The history of the new cluster first seems to include the moment, and later does not.
    for oldest_ms in [0, START_MS + 2_000] {
        restored.state().oldest = Timestamp::from_wall(oldest_ms);
        let refused = run_line(&place, &restored, &revert).await;
        assert!(refused.code == 4 && refused.err.contains(&option), "{}", refused.err);
    }

    run_line(&place, &restored, &format!("{revert} {option}")).await;
    assert_eq!(values(&restored), right);
}
