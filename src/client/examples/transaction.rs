//! Moves money between two accounts in a transaction. A second transfer is refused and changes nothing.
//!
//! `cargo run --example transaction -- 127.0.0.1:7400`

use quorate_client::Kv;
use quorate_client::kv::WriteOptions;
use quorate_client::transaction::{FunctionError, TransactionError};
use quorate_client::types::Value;

const ALICE: &str = "example/account/alice";
const BOB: &str = "example/account/bob";

#[tokio::main]
async fn main() -> Result<(), TransactionError> {
    let endpoints = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7400".to_owned());
    run(&endpoints).await.map(drop)
}

/// Returns the final balances of Alice and Bob.
pub async fn run(endpoints: &str) -> Result<(i64, i64), TransactionError> {
    let kv = Kv::connect(endpoints)?;
    for account in [ALICE, BOB] {
        kv.put(account.into(), "100".into(), WriteOptions::default()).await?;
    }
    for amount in [30, 71] {
        match transfer(&kv, ALICE, BOB, amount).await {
            Ok(left) => println!("moved {amount}, which leaves {left}"),
            Err(TransactionError::Function(reason)) => println!("did not move {amount}: {reason}"),
            Err(TransactionError::Request(error)) => return Err(error.into()),
        }
    }
    let read = kv.transact(async |txn| Ok((balance(txn.get(ALICE).await?)?, balance(txn.get(BOB).await?)?)));
    let (alice, bob) = read.await?.returned;
    println!("Alice has {alice}, Bob has {bob}");
    Ok((alice, bob))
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
