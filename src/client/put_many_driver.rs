//! Sends the writes of [`Kv::put_many`].

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::AdminRequest;
use quorate_base::types::keyspace::Keyspace;
use quorate_base::types::{Key, Value};

use crate::batches::{Batch, Entry};
use crate::kv::{Kv, WriteOptions};
use crate::put_many::{PutMany, PutManyError};

impl Kv {
    /// Stores any number of pairs, **not atomically**, and returns their number. Pairs of one shard share writes, and writes
    /// run concurrently. The last pair of a key wins; earlier ones count as stored, but may get no version of their own.
    ///
    /// The iterator is advanced only while fewer than 1,024 pairs and 32 MiB are in progress. It should not block for long,
    /// because the time of the writes runs meanwhile. `deadline` is the time limit for all attempts of **one** write; `None`
    /// for the default of the sender. If the call is dropped, any pair that it has taken may be stored.
    ///
    /// In a keyspace, the call first reads the definition from placement. It does not notice a later deletion of the keyspace.
    ///
    /// # Errors
    /// A pair that is invalid, or that the caller may not write, fails alone, and the call continues. The call stops after
    /// 1,000 such pairs, and at any other error of a write, including an unknown outcome. Overload stops
    /// it only if no other write has succeeded meanwhile. Then it only waits for the writes in
    /// progress. [`PutManyError`] says how to continue; pass `&mut iterator` to keep the pairs that were not taken.
    pub fn put_many<I>(
        &self,
        pairs: I,
        deadline: Option<Duration>,
    ) -> impl Future<Output = Result<u64, Box<PutManyError>>> + Send
    where
        I: IntoIterator<Item = (Key, Value)>,
        I::IntoIter: Send,
    {
        // No `async fn`: callers get `Send` from the signature, whatever closures their iterator has.
        put_all(self, pairs.into_iter().fuse(), deadline)
    }
}

async fn put_all(
    kv: &Kv,
    mut pairs: impl Iterator<Item = (Key, Value)>,
    deadline: Option<Duration>,
) -> Result<u64, Box<PutManyError>> {
    let keyspace = match keyspace_to_map(kv, deadline).await {
        Ok(keyspace) => keyspace,
        Err(error) => return Err(Box::new(PutManyError { stopped: Some(error), ..PutManyError::default() })),
    };
    let kv = if keyspace.is_some() { kv.with_stored_keys() } else { kv.clone() };
    let mut call = PutMany::new(keyspace);
    let mut writes = FuturesUnordered::new();
    loop {
        while call.has_room()
            && let Some(pair) = pairs.next()
        {
            call.add(pair, |key| kv.shard_range(key));
        }
        if let Some(batch) = call.start() {
            writes.push(write(kv.clone(), batch, deadline));
            continue;
        }
        let Some((batch, result)) = writes.next().await else {
            return call.into_result();
        };
        call.finish(batch, result, |key| kv.shard_range(key));
    }
}

/// The keyspace whose keys this client converts to stored keys, because only those have routes. A keyspace for etcd clients
/// is left to the nodes, which refuse such writes.
async fn keyspace_to_map(kv: &Kv, deadline: Option<Duration>) -> Result<Option<Keyspace>> {
    let Some(name) = kv.keyspace() else {
        return Ok(None);
    };
    let definitions = kv.sender().send(AdminRequest::list_keyspaces(), deadline).await?;
    let found = definitions.into_iter().find(|known| !known.retired && known.keyspace.name == *name);
    let keyspace = found.ok_or_else(|| Error::NoKeyspace { name: name.to_string() })?.keyspace;
    Ok((!keyspace.stays_whole()).then_some(keyspace))
}

async fn write(kv: Kv, batch: Batch, deadline: Option<Duration>) -> (Batch, Result<()>) {
    let puts = batch.entries.iter().map(Entry::put).collect();
    let written = kv.write(Vec::new(), puts, WriteOptions { id: None, deadline }).await;
    (batch, written.map(|_| ()))
}
