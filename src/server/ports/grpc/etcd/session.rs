//! Calls of a client that consist of several calls of the other services: locks and elections.

use std::future::ready;

use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, stream};
use tonic::{Request, Status};

use quorate_api::etcd::election;
use quorate_api::etcd::election::{Candidate, Entered};
use quorate_api::wire::proto::etcd::kv_server::Kv as _;
use quorate_api::wire::proto::etcd::lease_server::Lease as _;
use quorate_api::wire::proto::etcd::watch_create_request::FilterType;
use quorate_api::wire::proto::etcd::watch_request::RequestUnion;
use quorate_api::wire::proto::etcd::{
    Event, KeyValue, LeaseGrantRequest, RangeRequest, ResponseHeader, TxnRequest, TxnResponse,
    WatchCreateRequest, WatchRequest,
};
use quorate_api::wire::request::EtcdCommand;
use quorate_base::env::tasks::spawn;
use quorate_base::types::caller::Caller;
use quorate_base::types::{Key, Value};

use crate::ports::endpoint::caller_of;
use crate::ports::grpc::etcd::EtcdService;

/// Time to live of a lease that a client leaves to the node, as in etcd.
const LEASE_TTL_S: i64 = 60;

/// The calls that a node makes for a client, with the rights of that client.
#[derive(Clone)]
pub(super) struct Session {
    service: EtcdService,
    caller: Caller,
}

/// A candidate that waits. If the client gives up, its key is deleted, so that others do not wait for it.
struct Waiting {
    session: Session,
    /// `None` after the wait.
    candidate: Option<Candidate>,
}

impl Drop for Waiting {
    fn drop(&mut self) {
        if let Some(candidate) = self.candidate.take() {
            let session = self.session.clone();
            // With the rights of the node, since the user may have been deleted. If this fails, the key ends with its
            // lease.
            spawn(async move {
                let api = &session.service.api;
                api.command(EtcdCommand::txn(election::resign(&candidate)), Vec::new(), api.until(None)).await
            });
        }
    }
}

impl Session {
    pub(super) fn of<T>(service: &EtcdService, request: &Request<T>) -> Session {
        Session { service: service.clone(), caller: caller_of(request) }
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.extensions_mut().insert(self.caller.clone());
        request
    }

    pub(super) async fn txn(&self, txn: TxnRequest) -> Result<TxnResponse, Status> {
        Ok(self.service.txn(self.request(txn)).await?.into_inner())
    }

    /// The first key of a range.
    pub(super) async fn first(
        &self,
        range: RangeRequest,
    ) -> Result<(ResponseHeader, Option<KeyValue>), Status> {
        let read = self.service.range(self.request(range)).await?.into_inner();
        Ok((read.header.unwrap_or_default(), read.kvs.into_iter().next()))
    }

    /// The lease of a candidate: the given one, or a new one for 0.
    pub(super) async fn lease(&self, id: i64) -> Result<i64, Status> {
        if id != 0 {
            return Ok(id);
        }
        let grant = LeaseGrantRequest { ttl: LEASE_TTL_S, id: 0 };
        Ok(self.service.lease_grant(self.request(grant)).await?.into_inner().id)
    }

    /// Enters an election. Returns the header of the response too.
    pub(super) async fn enter(
        &self,
        name: &Key,
        lease: i64,
        value: Value,
    ) -> Result<(Option<ResponseHeader>, Entered), Status> {
        let lease = self.lease(lease).await?;
        let response = self.txn(election::enter(name, lease, value)).await?;
        let entered = election::entered(name, lease, &response);
        let entered = entered.ok_or_else(|| Status::internal("unexpected response to a transaction"))?;
        Ok((response.header, entered))
    }

    /// Waits until a candidate leads. Returns the header of the read that has shown it; `None` if its key has ended.
    pub(super) async fn wait_until_leading(
        &self,
        name: &Key,
        candidate: &Candidate,
    ) -> Result<Option<ResponseHeader>, Status> {
        let mut waiting = Waiting { session: self.clone(), candidate: Some(candidate.clone()) };
        while let (header, Some(before)) = self.first(election::predecessor(name, candidate.created)).await? {
            self.wait_until_deleted(before.key, header.revision).await?;
        }
        let own = RangeRequest { key: candidate.key.clone(), ..Default::default() };
        let (header, found) = self.first(own).await?;
        waiting.candidate = None;
        Ok(found.filter(|found| found.create_revision == candidate.created).map(|_| header))
    }

    /// Waits for the deletion of a key that existed at a revision, or until its history is gone.
    async fn wait_until_deleted(&self, key: Key, revision: i64) -> Result<(), Status> {
        let filters = vec![FilterType::Noput.into()];
        let deletion =
            WatchCreateRequest { key, filters, start_revision: revision + 1, ..Default::default() };
        self.events(deletion).try_next().await.map(drop)
    }

    /// The events of a watch with the headers of their responses. Ends if the history is gone.
    pub(super) fn events(
        &self,
        create: WatchCreateRequest,
    ) -> BoxStream<'static, Result<(ResponseHeader, Event), Status>> {
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = stream::iter([create]).chain(stream::pending());
        let responses = self.service.watches(self.caller.clone(), requests, false);
        let responses =
            responses.take_while(|response| ready(!matches!(response, Ok(response) if response.canceled)));
        let events = responses.map_ok(|response| {
            let header = response.header.unwrap_or_default();
            stream::iter(response.events.into_iter().map(move |event| Ok::<_, Status>((header, event))))
        });
        events.try_flatten().boxed()
    }
}
