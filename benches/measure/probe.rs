//! Gets and puts beside a job, to measure how long the job makes small requests wait.
//!
//! They are sent at fixed times. A client that waits for each answer would send few requests during a stall, and so hide it.

use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, timeout};

use super::load::Latencies;
use super::requests::Connections;
use crate::Failed;
use crate::client::Client;
use crate::stores::Routes;

const GET_INTERVAL: Duration = Duration::from_millis(10);
const PUT_INTERVAL: Duration = Duration::from_millis(20);
const ANSWER_MAX: Duration = Duration::from_secs(60);
const READ_KEY: Bytes = Bytes::from_static(b"probe/read");
const WRITTEN_KEY: Bytes = Bytes::from_static(b"probe/written");
const VALUE: Bytes = Bytes::from_static(&[b'v'; 100]);

/// What was measured during a job.
#[derive(Default)]
pub(crate) struct Probed {
    pub(crate) job_time: Duration,
    pub(crate) gets: Latencies,
    pub(crate) puts: Latencies,
}

/// Runs a job. Fails if it or any request beside it fails.
pub(crate) async fn beside(
    routes: &Routes,
    job: impl Future<Output = Result<(), Failed>>,
) -> Result<Probed, Failed> {
    let mut client = Connections::open(routes).await?.leader_of(&READ_KEY).clone();
    client.put(READ_KEY, VALUE).await?;

    let began = Instant::now();
    let mut job = Box::pin(job);
    let mut get_times = interval(GET_INTERVAL);
    let mut put_times = interval(PUT_INTERVAL);
    let mut gets = JoinSet::new();
    let mut puts = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            _ = get_times.tick() => drop(gets.spawn(get(client.clone()))),
            _ = put_times.tick() => drop(puts.spawn(put(client.clone()))),
            done = &mut job => break done?,
        }
    }

    Ok(Probed {
        job_time: began.elapsed(),
        gets: gets.join_all().await.into_iter().collect::<Result<_, _>>()?,
        puts: puts.join_all().await.into_iter().collect::<Result<_, _>>()?,
    })
}

async fn get(mut client: Client) -> Result<Duration, Failed> {
    let sent = Instant::now();
    timeout(ANSWER_MAX, client.get(READ_KEY, false)).await??;
    Ok(sent.elapsed())
}

async fn put(mut client: Client) -> Result<Duration, Failed> {
    let sent = Instant::now();
    timeout(ANSWER_MAX, client.put(WRITTEN_KEY, VALUE)).await??;
    Ok(sent.elapsed())
}
