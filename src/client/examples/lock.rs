//! Takes a lock, writes a key while it holds the lock, and releases it.
//!
//! `cargo run --example lock -- 127.0.0.1:7400`

use std::error::Error;
use std::time::Duration;

use quorate_client::Kv;
use quorate_client::kv::{Outcome, WriteOptions};
use quorate_client::types::request::Operation;
use quorate_client::types::{Timestamp, Ttl};

const LOCK: &str = "example/lock";
const REPORT: &str = "example/report";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoints = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7400".to_owned());
    run(&endpoints).await.map(drop)
}

/// Returns the fence of the lock, which is higher for each new holder.
pub async fn run(endpoints: &str) -> Result<Timestamp, Box<dyn Error>> {
    let kv = Kv::connect(endpoints)?;
    // The library renews the lock. If this process dies, the lock is free after this time.
    let ttl = Ttl::from_seconds(10).ok_or("the time to live must be greater than zero")?;
    let lock = kv.lock(LOCK.into(), ttl, Some(Duration::from_secs(30))).await?;
    let mut lock = lock.ok_or("another client still holds the lock; nothing was changed, retry later")?;
    let fence = lock.fence();
    println!("took {LOCK} with fence {fence}");

    // The condition stops the write if this process was paused and another client has taken the lock.
    let put = Operation::Put { key: REPORT.into(), value: "done".into() };
    let work = kv.write(vec![lock.condition()], vec![put], WriteOptions::default());
    let written = tokio::select! {
        biased;
        written = work => written?,
        () = lock.lost() => return Err("the lock was lost; the report may have been written".into()),
    };
    match written.outcome {
        Outcome::Done { .. } => println!("wrote {REPORT}"),
        Outcome::ConditionFailed { .. } => return Err("the lock was lost; the report was not written".into()),
    }

    lock.release().await?;
    println!("released {LOCK}");
    Ok(fence)
}
