//! The Rust example of docs/clients.md.

use quorate_client::Kv;
use quorate_client::error::Result;
use quorate_client::kv::{ReadOptions, WriteOptions};
use quorate_client::transaction::{FunctionError, TransactionError};
use quorate_client::types::Value;

/// Stores a value and reads it again. `endpoints` is a list such as `n1:7400,n2:7400`.
pub async fn greet(endpoints: &str) -> Result<Option<String>> {
    let kv = Kv::connect(endpoints)?;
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
