//! The cases of `clients/outcomes.txt`, which all libraries share.

use quorate::types::number::NoSum;
use quorate::wire::status::reason;

use super::*;

fn fault(name: &str) -> Fault {
    let request = RequestId([0; 16]);
    Fault::Refuse(match name {
        "done" => return Fault::Pass,
        "broken" => return Fault::LoseAnswer,
        "silence" => return Fault::Hang,
        "unavailable" => Error::unavailable("s1", "it has no leader"),
        "not_leader" => not_leader(None),
        "overloaded" => Error::Overloaded { queue: "writes".into(), retry_after: Duration::ZERO },
        "unknown" => Error::Unknown { request, reason: "no majority".into() },
        "timeout" => Error::Timeout { what: "write".into(), after: Duration::ZERO },
        "internal" => Error::Internal("a fault".into()),
        "invalid" => Error::invalid("key", "too long"),
        "reused_id" => Error::reused_request_id(),
        "no_space" => no_space(),
        "keyspace_full" => Error::KeyspaceFull { name: "orders".into(), limit_bytes: 1 },
        "permission_denied" => Error::PermissionDenied { user: "ann".into(), reason: "no role".into() },
        "no_sum" => Error::NoSum { key: "a".into(), reason: NoSum::OutOfRange },
        "spanning" => Error::Spanning { request, key: "b".into() },
        "too_late_to_know" => Error::TooLateToKnow { request, retry_window: Duration::ZERO },
        "clock_ahead" => clock_ahead(HOUR_MS),
        "clock_behind" => clock_behind(HOUR_MS),
        other => panic!("{other} is no attempt"),
    })
}

#[tokio::test(start_paused = true)]
async fn writes_have_the_outcomes_of_all_libraries() {
    let lines = include_str!("../../../clients/outcomes.txt").lines();
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (attempts, expected) = line.split_once(" -> ").unwrap();
        let cluster = Cluster::new();
        attempts.split(',').for_each(|name| cluster.fault(1, fault(name.trim())));

        let result = match put(&kv(&cluster, "n1:7400"), "a").await {
            Ok(_) => "done".to_owned(),
            Err(error) if error.effect() == Effect::Unknown => "unknown".to_owned(),
            Err(error) => reason(&error).to_lowercase(),
        };

        let mut ids = cluster.state().write_ids.clone();
        assert_eq!(ids.len(), attempts.split(',').count(), "{line}");
        ids.dedup();
        assert_eq!(format!("{result}, {}", ["one id", "two ids"][ids.len() - 1]), expected, "{line}");
    }
}
