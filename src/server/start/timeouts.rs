//! Adapts the timeouts of Raft to distant regions and to a low processor limit.

use std::time::Duration;

use tracing::info;

use quorate_base::telemetry::control_groups::{ControlGroups, read_file};
use quorate_cluster::raft::Options;

/// On an overloaded node, a heartbeat waits behind requests that need about this processor time.
const QUEUED_WORK: Duration = Duration::from_millis(25);
/// Keeps the election timeout below two seconds.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(200);

/// Changes nothing if the administrator has set one of the timeouts. `round_trip` is that to the farthest node.
pub(super) fn adapt(given: Options, round_trip: Option<Duration>) -> Options {
    let times = |it: &Options| (it.heartbeat, it.election_timeout_min, it.election_timeout_max);
    if times(&given) != times(&Options::default()) {
        return given;
    }

    let limits = ControlGroups::find(&read_file).processor_limits(&read_file);
    let queue_delay = limits.iter().map(|limit| queue_delay(limit.processors)).max();
    let Some(delay) = round_trip.max(queue_delay) else {
        return given;
    };

    let adapted = Options { entries_kept: given.entries_kept, ..Options::for_round_trip(delay) };
    let election_timeout_min_ms = adapted.election_timeout_min.as_millis() as u64;
    if round_trip == Some(delay) {
        info!(
            round_trip_ms = delay.as_millis() as u64,
            election_timeout_min_ms, "timeouts chosen for the farthest node"
        );
    } else {
        info!(election_timeout_min_ms, "timeouts chosen for the processor limit");
    }
    adapted
}

/// The other nodes probably have the same limit. An election would begin the snapshots again that relieve them.
fn queue_delay(cores: f64) -> Duration {
    Duration::from_secs_f64((QUEUED_WORK.as_secs_f64() / cores).min(QUEUE_DELAY_MAX.as_secs_f64()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_limit_below_half_a_core_raises_the_election_timeout() {
        let timeout_ms = |cores| Options::for_round_trip(queue_delay(cores)).election_timeout_max.as_millis();
        assert_eq!([4.0, 0.5, 0.25, 0.15, 0.01].map(timeout_ms), [450, 450, 900, 1_575, 1_800]);
    }
}
