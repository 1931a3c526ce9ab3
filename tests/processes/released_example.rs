//! The Rust example of an earlier manual. Users have copied it, so it must compile unchanged.

use std::sync::Arc;

use quorate::client::kv::{ReadOptions, WriteOptions};
use quorate::client::transaction::{FunctionError, TransactionError};
use quorate::client::{Kv, RequestIds, Sender, sender};
use quorate::env::clock::Clock;
use quorate::env::rng::Randomness;
use quorate::error::Result;
use quorate::types::Value;
use quorate::wire::channel::GrpcChannel;

/// Connects to the nodes at `endpoints` (`host:port`).
pub fn connect(endpoints: Vec<String>) -> Result<Kv> {
    let ids = RequestIds::new(|| Clock::system().wall_ms(), || Randomness.bytes());
    let channel = Arc::new(GrpcChannel::of_client());
    let sender = Sender::new(channel, endpoints, Arc::new(ids), sender::Options::default())?;
    Ok(Kv::new(Arc::new(sender)))
}

/// Stores a value and reads it again.
pub async fn greet(kv: &Kv) -> Result<Option<String>> {
    kv.put("greeting".into(), "hello".into(), WriteOptions::default()).await?;
    let answer = kv.get("greeting".into(), ReadOptions::default()).await?;
    let text = |value: &[u8]| String::from_utf8_lossy(value).into_owned();
    Ok(answer.found.map(|found| text(&found.value)))
}

/// Moves money from one account to another, and returns what is left.
pub async fn transfer(kv: &Kv, from: &str, to: &str, amount: i64) -> Result<i64, TransactionError> {
    let transfer = kv.transact(async |txn| {
        let (source, target) = (balance(txn.get(from).await?)?, balance(txn.get(to).await?)?);
        if source < amount {
            return Err("the balance is too low".into());
        }
        txn.put(from, (source - amount).to_string());
        txn.put(to, (target + amount).to_string());
        Ok(source - amount)
    });
    Ok(transfer.await?.returned)
}

fn balance(stored: Option<Value>) -> Result<i64, FunctionError> {
    let stored = stored.ok_or("there is no such account")?;
    Ok(std::str::from_utf8(&stored)?.parse()?)
}
