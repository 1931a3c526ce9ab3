//! Estimates when the disk will be full, from its free space in each hour of the last week.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use quorate_base::env::clock::Clock;
use quorate_base::env::files::Files;
use quorate_base::env::tasks::{TaskResult, offload};

use crate::node::members::saved_list::SavedList;

const FILE: &str = "free-space";
const SAMPLE_INTERVAL_MS: u64 = 3_600_000;
const SAMPLES_MAX: usize = 7 * 24;
/// With fewer, the first import would look like a trend.
const SAMPLES_MIN: usize = 12;
/// Between two estimates.
const INTERVAL: Duration = Duration::from_secs(60);

/// A time in milliseconds since 1970, and the free bytes then.
type Sample = (u64, u64);

/// Sends the time until the disk is full, until `stop`.
pub async fn run(
    (files, directory): (Arc<dyn Files>, impl AsRef<Path>),
    (clock, free_bytes): (Clock, impl Fn() -> u64),
    full_in: watch::Sender<Option<Duration>>,
    stop: CancellationToken,
) -> TaskResult {
    let saved = Arc::new(SavedList::new(files, directory.as_ref(), FILE));
    let reading = Arc::clone(&saved);
    let mut samples: Vec<Sample> = offload(move || reading.read()).await?;
    while stop.run_until_cancelled(sleep(INTERVAL)).await.is_some() {
        let now = (clock.wall_ms(), free_bytes());
        if samples.last().is_none_or(|last| now.0.abs_diff(last.0) >= SAMPLE_INTERVAL_MS) {
            samples.push(now);
            samples.drain(..samples.len().saturating_sub(SAMPLES_MAX));
            if let Err(error) = saved.write(|| samples.clone()).await {
                warn!(%error, "free space not saved; the forecast lacks this hour after a restart");
            }
        }
        full_in.send_replace(estimate(&samples, now.1));
    }
    Ok(())
}

/// `None`: the free space does not fall. Takes the median rate of the samples that are a quarter of all apart, so that a
/// single import does not count.
fn estimate(samples: &[Sample], free_bytes: u64) -> Option<Duration> {
    if samples.len() < SAMPLES_MIN {
        return None;
    }
    let pairs =
        samples.iter().zip(&samples[samples.len() / 4..]).filter(|(earlier, later)| earlier.0 < later.0);
    let per_ms = |(earlier, later): (&Sample, &Sample)| {
        (earlier.1 as f64 - later.1 as f64) / (later.0 - earlier.0) as f64
    };
    let mut rates: Vec<f64> = pairs.map(per_ms).collect();
    rates.sort_by(f64::total_cmp);
    let rate = rates.get(rates.len() / 2).filter(|rate| **rate > 0.0)?;
    Duration::try_from_secs_f64(free_bytes as f64 / rate / 1_000.0).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hours_left(hours: u64, used: impl Fn(u64) -> u64) -> Option<u64> {
        let samples: Vec<Sample> =
            (0..hours).map(|hour| (hour * SAMPLE_INTERVAL_MS, 10_000 - used(hour))).collect();
        let left = estimate(&samples, samples[samples.len() - 1].1)?;
        Some((left.as_secs_f64() / 3_600.0).round() as u64)
    }

    #[test]
    fn steady_growth_counts_and_a_single_import_does_not() {
        let import = |hour| if hour < 20 { 0 } else { 5_000 };
        assert_eq!(hours_left(41, |hour| 10 * hour), Some(960));
        assert_eq!(hours_left(41, |hour| 10 * hour + import(hour)), Some(460));
        assert_eq!(hours_left(41, import), None);
        assert_eq!(hours_left(5, |hour| 10 * hour), None);
    }
}
