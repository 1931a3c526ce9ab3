//! One sale, as the users of each store write it.

use std::time::Duration;

use bytes::Bytes;
use quorate::client::kv::WriteOptions;
use quorate::client::transaction::FunctionError;
use quorate::client::{Bounds, Kv, Transaction};
use quorate::env::rng::Randomness;
use quorate::types::{Key, number};
use tokio::time::timeout;

use crate::Failed;
use crate::client::connection::Connection;
use crate::client::etcd::{
    PUT, PutRequest, PutResponse, RANGE, RangeRequest, RangeResponse, TXN, TxnRequest, TxnResponse,
};
use crate::stores::Store;

pub(super) const STOCK: &str = "stock";
/// The time limit of Quorate's library, for etcd too.
const SALE_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Method {
    /// A transaction with bounded additions.
    Bounds,
    /// A transaction that reads the stock and the balance.
    Reads,
    /// The loop for etcd: read both, and write if their revisions are unchanged.
    CompareAndSet,
}

pub(super) enum Buyers {
    Quorate(Kv, Method),
    Etcd(Connection),
}

impl Buyers {
    pub(super) async fn connect(store: &Store, method: Method) -> Result<Buyers, Failed> {
        if method != Method::CompareAndSet {
            return Ok(Buyers::Quorate(Kv::new(store.cluster()?.sender()), method));
        }
        let routes = store.routes().await?;
        Ok(Buyers::Etcd(Connection::open(&routes.addresses[routes.leader_of(b"")], None).await?))
    }

    pub(super) async fn put(&self, key: Key, number: i64) -> Result<(), Failed> {
        let value = number.to_string().into();
        match self {
            Buyers::Quorate(kv, _) => Ok(kv.put(key, value, WriteOptions::default()).await.map(drop)?),
            Buyers::Etcd(etcd) => {
                etcd.clone().call::<PutResponse>(PUT, &PutRequest { key, value }).await.map(drop)
            }
        }
    }

    pub(super) async fn buy(&self, buyer: usize) -> Result<(), Failed> {
        match self {
            Buyers::Quorate(kv, Method::Reads) => drop(kv.transact(|txn| buy_after_reads(txn, buyer)).await?),
            Buyers::Quorate(kv, _) => drop(kv.transact(|txn| buy_with_bounds(txn, buyer)).await?),
            Buyers::Etcd(etcd) => timeout(SALE_MAX, buy_from_etcd(etcd.clone(), buyer)).await??,
        }
        Ok(())
    }
}

pub(super) fn balance(buyer: usize) -> Key {
    format!("balance/{buyer:06}").into()
}

fn new_order() -> Key {
    format!("order/{:016x}", Randomness.below(u64::MAX)).into()
}

pub(super) async fn buy_with_bounds(txn: Transaction, buyer: usize) -> Result<(), FunctionError> {
    txn.add_within(STOCK, -1, Bounds::at_least(0))?;
    txn.add_within(balance(buyer), -1, Bounds::at_least(0))?;
    txn.put(new_order(), "paid");
    Ok(())
}

async fn buy_after_reads(txn: Transaction, buyer: usize) -> Result<(), FunctionError> {
    let keys = [STOCK.into(), balance(buyer)];
    for (key, value) in keys.iter().zip(txn.get_many(&keys).await?) {
        txn.put(key, lowered(&value.unwrap_or_default())?);
    }
    txn.put(new_order(), "paid");
    Ok(())
}

async fn buy_from_etcd(mut etcd: Connection, buyer: usize) -> Result<(), Failed> {
    loop {
        let mut revisions = Vec::new();
        let mut puts = vec![(new_order(), "paid".into())];
        // The stock is last, so that it has the least time to change.
        for key in [balance(buyer), STOCK.into()] {
            let read: RangeResponse =
                etcd.call(RANGE, &RangeRequest { key, ..RangeRequest::default() }).await?;
            let pair = read.pairs.into_iter().next().ok_or("a key is missing")?;
            puts.push((pair.key.clone(), lowered(&pair.value)?));
            revisions.push((pair.key, pair.revision));
        }

        let answer: TxnResponse = etcd.call(TXN, &TxnRequest::puts(puts).if_unchanged(&revisions)).await?;
        if answer.succeeded {
            return Ok(());
        }
    }
}

fn lowered(value: &[u8]) -> Result<Bytes, &'static str> {
    let number = number::parse(value).filter(|number| *number > 0).ok_or("nothing is left")?;
    Ok((number - 1).to_string().into())
}
