//! One more client beside a load. It reads rarely, to measure how long the load makes a get wait.

use std::cell::Cell;
use std::time::Duration;

use quorate::types::Key;
use tokio::time::{Instant, sleep};

use super::load::{Done, Latencies};
use super::requests::Connections;
use crate::Failed;
use crate::stores::Routes;

const PAUSE: Duration = Duration::from_millis(10);

/// Reads the keys that `next_key` returns until `load` ends. Returns the result of the load, to which failed gets are added
/// as errors, and the latencies of all gets.
pub(crate) async fn beside(
    routes: &Routes,
    mut next_key: impl FnMut() -> Option<Key>,
    load: impl Future<Output = Result<Done, Failed>>,
) -> Result<(Done, Latencies), Failed> {
    let (mut connections, has_ended) = (Connections::open(routes).await?, Cell::new(false));
    let load = async {
        let done = load.await;
        has_ended.set(true);
        done
    };
    let gets = async {
        let mut gets = Done::default();
        while !has_ended.get() {
            if let Some(key) = next_key() {
                let sent = Instant::now();
                gets.errors.extend(connections.leader_of(&key).get(key.clone(), false).await.err());
                gets.latencies.0.push(sent.elapsed());
            }
            sleep(PAUSE).await;
        }
        Ok::<Done, Failed>(gets)
    };
    let (mut done, gets) = tokio::try_join!(load, gets)?;
    done.errors.extend(gets.errors);
    Ok((done, gets.latencies))
}
