//! Stores a value and reads it again.
//!
//! `cargo run --example put_get -- 127.0.0.1:7400`

use quorate_client::Kv;
use quorate_client::error::Result;
use quorate_client::kv::{ReadOptions, WriteOptions};

const KEY: &str = "example/greeting";

#[tokio::main]
async fn main() -> Result<()> {
    let endpoints = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7400".to_owned());
    run(&endpoints).await.map(drop)
}

/// Returns the value that was read. `endpoints` is a list such as `n1:7400,n2:7400`.
pub async fn run(endpoints: &str) -> Result<Option<String>> {
    let kv = Kv::connect(endpoints)?;
    kv.put(KEY.into(), "hello".into(), WriteOptions::default()).await?;
    println!("stored {KEY}");

    let answer = kv.get(KEY.into(), ReadOptions::default()).await?;
    let text = answer.found.map(|found| String::from_utf8_lossy(&found.value).into_owned());
    println!("read {KEY}: {}", text.as_deref().unwrap_or("not found"));
    Ok(text)
}
