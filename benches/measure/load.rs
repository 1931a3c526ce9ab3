//! The loop of all clients: each sends one request, waits for the response and sends the next one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::Failed;
use crate::client::watch::PrefixWatch;

/// One client.
pub(crate) trait Worker: Send + 'static {
    /// Sends the next request and waits for its response.
    fn request(&mut self) -> impl Future<Output = Result<(), Failed>> + Send;
}

/// What clients have done.
#[derive(Default)]
pub(crate) struct Done {
    /// All requests that succeeded, also during the warm-up.
    pub(crate) requests: u64,
    pub(crate) per_second: f64,
    pub(crate) latencies: Latencies,
    /// The slowest of all requests.
    pub(crate) longest: Duration,
    pub(crate) errors: Vec<Failed>,
}

impl Done {
    /// Fails if a request has failed.
    pub(crate) fn without_errors(mut self) -> Result<Done, Failed> {
        self.errors.pop().map_or(Ok(self), Err)
    }

    /// Waits until a watch has an event for each request. A store must not gain time by sending them later.
    pub(crate) async fn with_events(mut self, watch: PrefixWatch, began: Instant) -> Result<Done, Failed> {
        let written = began.elapsed();
        watch.wait_for(self.requests).await?;
        self.per_second *= written.div_duration_f64(began.elapsed());
        Ok(self)
    }

    pub(crate) fn add(&mut self, other: Done) {
        self.requests += other.requests;
        self.per_second += other.per_second;
        self.latencies.0.extend(other.latencies.0);
        self.longest = self.longest.max(other.longest);
        self.errors.extend(other.errors);
    }
}

#[derive(Default)]
pub(crate) struct Latencies(pub(crate) Vec<Duration>);

impl Latencies {
    /// The time within which this percentage of the requests was answered.
    pub(crate) fn percentile_ms(&self, percent: usize) -> f64 {
        let mut sorted = self.0.clone();
        sorted.sort_unstable();
        let index = (sorted.len() * percent).div_ceil(100).saturating_sub(1);
        sorted.get(index).map_or(f64::NAN, |latency| latency.as_secs_f64() * 1_000.0)
    }
}

impl FromIterator<Duration> for Latencies {
    fn from_iter<I: IntoIterator<Item = Duration>>(latencies: I) -> Latencies {
        Latencies(latencies.into_iter().collect())
    }
}

/// An end for [`run`] after this time.
pub(crate) async fn after(time: Duration) -> Result<(), Failed> {
    sleep(time).await;
    Ok(())
}

/// Runs the clients until `end` completes. `end` starts after the warm-up, which is not measured.
pub(crate) async fn run<W: Worker>(
    workers: &mut Vec<W>,
    warm_up: Duration,
    end: impl Future<Output = Result<(), Failed>>,
) -> Result<Done, Failed> {
    let (begin, is_stopped) = (Instant::now() + warm_up, Arc::new(AtomicBool::new(false)));
    let running = workers.drain(..).map(|worker| drive(worker, begin, Arc::clone(&is_stopped)));
    let running: JoinSet<_> = running.collect();

    sleep(warm_up).await;
    end.await?;
    is_stopped.store(true, Ordering::Relaxed);

    let mut all = Done::default();
    for (worker, done) in running.join_all().await {
        workers.push(worker);
        all.add(done);
    }
    Ok(all)
}

/// The speed is measured from one response to a later one, so that slow requests count correctly in a short turn.
async fn drive<W: Worker>(mut worker: W, begin: Instant, is_stopped: Arc<AtomicBool>) -> (W, Done) {
    let (mut done, mut first) = (Done::default(), None);
    loop {
        let sent = Instant::now();
        let result = worker.request().await;
        let now = Instant::now();
        done.longest = done.longest.max(now - sent);
        match result {
            Ok(()) => done.requests += 1,
            Err(error) => done.errors.push(error),
        }
        let Some((before, since)) = first else {
            first = (now >= begin).then_some((done.requests, now));
            continue;
        };
        done.latencies.0.push(now - sent);
        done.per_second = (done.requests - before) as f64 / (now - since).as_secs_f64();
        if is_stopped.load(Ordering::Relaxed) {
            break;
        }
        // A request that fails at once does not wait, and would keep the only thread.
        tokio::task::coop::consume_budget().await;
    }
    (worker, done)
}
