//! A client of etcd that holds one lease after the other. None may end before the time that its holder counts.

use std::time::Duration;

use quorate::env::rng::Randomness;
use quorate::error::Result;
use quorate::server::etcd::EtcdApi;
use quorate::wire::proto::etcd::{LeaseGrantRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest};
use quorate::wire::request::EtcdCommand;
use tokio::time::{Instant, sleep};

const TTL: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// One poll in so many is followed by a renewal, so that about half of all times run out.
const POLLS_PER_RENEWAL: u64 = 16;
const REQUEST_MAX: Duration = Duration::from_secs(3);

/// Creates a lease, and renews it at random moments until it has ended. Returns a violation.
pub async fn hold(api: &EtcdApi) -> Result<Option<String>> {
    let deadline = || Instant::now() + REQUEST_MAX;
    let id = 1 + Randomness.below(1 << 60) as i64;
    let mut held_until = Instant::now() + TTL;
    let grant = EtcdCommand::lease_grant(LeaseGrantRequest { ttl: TTL.as_secs() as i64, id });
    if api.command(grant, Vec::new(), deadline()).await?.is_err() {
        return Ok(None);
    }

    loop {
        sleep(POLL_INTERVAL).await;
        let query = EtcdCommand::lease_time_to_live(LeaseTimeToLiveRequest { id, keys: false });
        if matches!(api.command(query, Vec::new(), deadline()).await, Ok(Ok(left)) if left.ttl < 0) {
            let early = held_until.checked_duration_since(Instant::now());
            return Ok(early.map(|early| format!("lease {id} has ended {early:?} too early")));
        }

        if Randomness.below(POLLS_PER_RENEWAL) == 0 {
            let sent = Instant::now();
            let renewal = EtcdCommand::lease_keep_alive(LeaseKeepAliveRequest { id });
            if matches!(api.command(renewal, Vec::new(), deadline()).await, Ok(Ok(renewed)) if renewed.ttl > 0)
            {
                held_until = sent + TTL;
            }
        }
    }
}
