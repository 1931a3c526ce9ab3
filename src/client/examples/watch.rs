//! Watches a prefix, changes a key in it three times, and prints the changes that the watch returns.
//!
//! `cargo run --example watch -- 127.0.0.1:7400`

use quorate_client::error::Result;
use quorate_client::kv::WriteOptions;
use quorate_client::types::KeyRange;
use quorate_client::{Kv, StreamExt, WatchOptions};

const JOB: &str = "example/job/1";

#[tokio::main]
async fn main() -> Result<()> {
    let endpoints = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7400".to_owned());
    run(&endpoints).await.map(drop)
}

/// Returns the printed lines, one for each change.
pub async fn run(endpoints: &str) -> Result<Vec<String>> {
    let kv = Kv::connect(endpoints)?;
    let mut watch = kv.watch(WatchOptions::of(KeyRange::of_prefix(b"example/job/")));
    // The first batch arrives when all shards are watched. The watch could miss a write before that.
    watch.next().await.transpose()?;

    kv.put(JOB.into(), "waiting".into(), WriteOptions::default()).await?;
    kv.put(JOB.into(), "running".into(), WriteOptions::default()).await?;
    kv.delete(JOB.into(), WriteOptions::default()).await?;

    let mut lines = Vec::new();
    while let Some(batch) = watch.next().await {
        for change in batch?.changes {
            let key = String::from_utf8_lossy(&change.key);
            let line = match &change.value {
                Some(value) => format!("put {key} {}", String::from_utf8_lossy(value)),
                None => format!("delete {key}"),
            };
            println!("{line}");
            lines.push(line);
        }
        // A watch continues until it is dropped.
        if lines.len() >= 3 {
            break;
        }
    }
    Ok(lines)
}
