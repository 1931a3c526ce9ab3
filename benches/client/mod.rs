//! One client for all stores: a gRPC call with the messages of the store. Quorate also has its library.

pub(crate) mod connection;
pub(crate) mod library;
pub(crate) mod etcd;
pub(crate) mod watch;

use std::fmt;

use bytes::Bytes;
use prost::Message;
use quorate::client::Kv;
use quorate::types::KeyRange;
use quorate::wire::proto::v1;
use quorate::wire::tls::directory::ClientTls;

use self::connection::Connection;
use crate::Failed;

/// The API of a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Api {
    Quorate,
    Etcd,
}

/// How requests reach Quorate's own API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(crate) enum Way {
    /// One gRPC call for each request; about 32 clients share a connection
    Calls,
    /// The client library for Rust, which chooses the node itself; all clients share one Kv
    Library,
}

impl fmt::Display for Way {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Way::Calls => "calls",
            Way::Library => "library",
        })
    }
}

/// A connection to one node. Cloning shares it.
#[derive(Clone)]
pub(crate) struct Client {
    api: Api,
    connection: Connection,
    transport: Transport,
}

/// What a [`Way`] needs besides the connection.
#[derive(Clone)]
enum Transport {
    Calls,
    /// Its futures are boxed. Otherwise their size would slow calls down.
    Library(Kv),
}

impl Client {
    /// Connects to a node, without TLS if `tls` is `None`.
    pub(crate) async fn open(api: Api, address: &str, tls: Option<ClientTls>) -> Result<Client, Failed> {
        Ok(Client { api, connection: Connection::open(address, tls).await?, transport: Transport::Calls })
    }

    /// Changes a client of Quorate to [`Way::Library`].
    pub(crate) fn use_library(&mut self, kv: Kv) {
        self.transport = Transport::Library(kv);
    }

    /// Stores a value. Returns its version.
    pub(crate) async fn put(&mut self, key: Bytes, value: Bytes) -> Result<u64, Failed> {
        let connection = &mut self.connection;
        match (self.api, &self.transport) {
            (Api::Quorate, Transport::Library(kv)) => Box::pin(library::put(kv, key, value)).await,
            (Api::Quorate, Transport::Calls) => {
                let request = v1::PutRequest { key, value, ..Default::default() };
                let answer: v1::PutResponse = connection.call("/quorate.v1.Kv/Put", &request).await?;
                Ok(answer.version)
            }
            (Api::Etcd, _) => {
                let request = etcd::PutRequest { key, value };
                let answer: etcd::PutResponse = connection.call(etcd::PUT, &request).await?;
                Ok(answer.header.unwrap_or_default().revision)
            }
        }
    }

    /// Reads a key that exists.
    pub(crate) async fn get(&mut self, key: Bytes, from_follower: bool) -> Result<(), Failed> {
        let connection = &mut self.connection;
        let is_found = match (self.api, &self.transport) {
            (Api::Quorate, Transport::Library(kv)) => Box::pin(library::get(kv, key, from_follower)).await?,
            (Api::Quorate, Transport::Calls) => {
                let read = if from_follower { v1::ReadKind::Follower } else { v1::ReadKind::Linearizable };
                let request = v1::GetRequest { key, read: read.into(), ..Default::default() };
                let answer: v1::GetResponse = connection.call("/quorate.v1.Kv/Get", &request).await?;
                answer.found.is_some()
            }
            (Api::Etcd, _) => {
                let request = etcd::RangeRequest { key, serializable: from_follower, ..Default::default() };
                let answer: etcd::RangeResponse = connection.call(etcd::RANGE, &request).await?;
                answer.pairs.len() == 1
            }
        };
        // A follower may not have the key yet.
        if is_found || from_follower { Ok(()) } else { Err("a stored key was not found".into()) }
    }

    /// Reads a key that has existed for longer than `staleness_ms`, which is the age that the answer may have. Always a call.
    pub(crate) async fn get_bounded(&mut self, key: Bytes, staleness_ms: u32) -> Result<(), Failed> {
        let freshness =
            Some(v1::Freshness { bound: Some(v1::freshness::Bound::MaxStalenessMs(staleness_ms)) });
        let request = v1::GetRequest { key, freshness, ..Default::default() };
        let answer: v1::GetResponse = self.connection.call("/quorate.v1.Kv/Get", &request).await?;
        answer.found.map(drop).ok_or_else(|| "a stored key was not found".into())
    }

    /// Stores a value in all of these keys if each has the given version. Returns the new version.
    pub(crate) async fn compare_and_set(
        &mut self,
        keys: &[(Bytes, u64)],
        value: &Bytes,
    ) -> Result<u64, Failed> {
        let connection = &mut self.connection;
        match (self.api, &self.transport) {
            (Api::Quorate, Transport::Library(kv)) => {
                Box::pin(library::compare_and_set(kv, keys, value)).await
            }
            (Api::Quorate, Transport::Calls) => {
                let request = conditional_write(keys, value);
                let answer: v1::WriteResponse = connection.call("/quorate.v1.Kv/Write", &request).await?;
                match answer.outcome {
                    Some(v1::write_response::Outcome::Done(done)) => Ok(done.version),
                    other => Err(format!("compare-and-set: {other:?}").into()),
                }
            }
            (Api::Etcd, _) => {
                let request = etcd::TxnRequest::compare_and_set(keys, value);
                let answer: etcd::TxnResponse = connection.call(etcd::TXN, &request).await?;
                match answer.succeeded {
                    true => Ok(answer.header.unwrap_or_default().revision),
                    false => Err("compare-and-set: the version was another one".into()),
                }
            }
        }
    }

    /// Reads keys and stores a value in the first one, in a transaction of the client library.
    pub(crate) async fn transact(&mut self, reads: &library::Reads, value: &Bytes) -> Result<(), Failed> {
        match &self.transport {
            Transport::Library(kv) => Box::pin(library::transact(kv, reads, value)).await,
            Transport::Calls => Err("a transaction needs the client library".into()),
        }
    }

    /// Stores several values in one write, with the library if this client uses it.
    pub(crate) async fn put_together(&mut self, pairs: Vec<(Bytes, Bytes)>) -> Result<(), Failed> {
        match &self.transport {
            Transport::Library(kv) => Box::pin(library::put_together(kv, pairs)).await,
            Transport::Calls => Box::pin(self.put_all(pairs)).await,
        }
    }

    /// Stores several values in one request, which is always a call.
    pub(crate) async fn put_all(&mut self, pairs: Vec<(Bytes, Bytes)>) -> Result<(), Failed> {
        match self.api {
            Api::Quorate => {
                let put = |(key, value)| v1::Operation {
                    kind: Some(v1::operation::Kind::Put(v1::operation::Put { key, value })),
                };
                let request = v1::WriteRequest {
                    operations: pairs.into_iter().map(put).collect(),
                    ..Default::default()
                };
                let _: v1::WriteResponse = self.connection.call("/quorate.v1.Kv/Write", &request).await?;
            }
            Api::Etcd => {
                let _: etcd::TxnResponse =
                    self.connection.call(etcd::TXN, &etcd::TxnRequest::puts(pairs)).await?;
            }
        }
        Ok(())
    }

    /// A call of the etcd API with its complete messages.
    pub(crate) async fn call<R: Message + Default>(
        &mut self,
        path: &'static str,
        request: &impl Message,
    ) -> Result<R, Failed> {
        self.connection.call(path, request).await
    }

    /// Reads this many keys from `start`.
    pub(crate) async fn scan(&mut self, start: Bytes, limit: u64) -> Result<(), Failed> {
        let connection = &mut self.connection;
        let end = Bytes::from_static(b"bench0");
        let found = match (self.api, &self.transport) {
            (Api::Quorate, Transport::Library(kv)) => {
                Box::pin(library::scan(kv, KeyRange { start, end: Some(end) }, limit)).await?
            }
            (Api::Quorate, Transport::Calls) => {
                let range = Some(v1::KeyRange { start, end });
                let request = v1::ScanRequest { range, limit, ..Default::default() };
                let pages: Vec<v1::ScanResponse> =
                    connection.call_streaming("/quorate.v1.Kv/Scan", &request).await?;
                pages.iter().map(|page| page.items.len()).sum()
            }
            (Api::Etcd, _) => {
                let limit = i64::try_from(limit)?;
                let request = etcd::RangeRequest { key: start, range_end: end, limit, serializable: false };
                let answer: etcd::RangeResponse = connection.call(etcd::RANGE, &request).await?;
                answer.pairs.len()
            }
        };
        if found as u64 == limit {
            Ok(())
        } else {
            Err(format!("a scan found {found} of {limit} keys").into())
        }
    }
}

fn conditional_write(keys: &[(Bytes, u64)], value: &Bytes) -> v1::WriteRequest {
    let condition = |(key, version): &(Bytes, u64)| {
        let must = Some(v1::condition::Must::Version(*version));
        v1::Condition { key: key.clone(), must }
    };
    let put = |(key, _): &(Bytes, u64)| {
        let put = v1::operation::Put { key: key.clone(), value: value.clone() };
        v1::Operation { kind: Some(v1::operation::Kind::Put(put)) }
    };
    v1::WriteRequest {
        conditions: keys.iter().map(condition).collect(),
        operations: keys.iter().map(put).collect(),
        ..Default::default()
    }
}
