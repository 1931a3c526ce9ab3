//! The gRPC service `Election` of the etcd API.

use futures::stream::BoxStream;
use futures::{TryStreamExt, stream};
use tonic::{Request, Response, Status, async_trait};

use quorate_api::etcd::election;
use quorate_api::etcd::election::Candidate;
use quorate_api::wire::proto::etcd::event::EventType;
use quorate_api::wire::proto::etcd::{Event, ResponseHeader, WatchCreateRequest};
use quorate_api::wire::proto::etcd_election::election_server::Election;
use quorate_api::wire::proto::etcd_election::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use quorate_base::types::{Key, Value};

use crate::ports::grpc::etcd::EtcdService;
use crate::ports::grpc::etcd::session::Session;

/// The texts of etcd.
const NO_LEADER: &str = "election: no leader";
const NOT_LEADER: &str = "election: not leader";
const LEADER_MISSING: &str = "\"leader\" field must be provided";

#[async_trait]
impl Election for EtcdService {
    type ObserveStream = BoxStream<'static, Result<LeaderResponse, Status>>;

    async fn campaign(
        &self,
        request: Request<CampaignRequest>,
    ) -> Result<Response<CampaignResponse>, Status> {
        let session = Session::of(self, &request);
        let CampaignRequest { name, lease, value } = request.into_inner();
        let (header, entered) = session.enter(&name, lease, value.clone()).await?;
        let candidate = entered.candidate;
        if entered.earlier.is_some_and(|earlier| earlier != value) {
            proclaim(&session, &candidate, value).await?;
        }
        if !entered.leads && session.wait_until_leading(&name, &candidate).await?.is_none() {
            return Err(Status::unknown(NOT_LEADER));
        }
        let Candidate { key, created, lease } = candidate;
        let leader = Some(LeaderKey { name, key, rev: created, lease });
        Ok(Response::new(CampaignResponse { header, leader }))
    }

    async fn proclaim(
        &self,
        request: Request<ProclaimRequest>,
    ) -> Result<Response<ProclaimResponse>, Status> {
        let session = Session::of(self, &request);
        let ProclaimRequest { leader, value } = request.into_inner();
        let mut candidate = candidate(leader)?;
        candidate.lease = session.lease(candidate.lease).await?;
        let header = proclaim(&session, &candidate, value).await?;
        Ok(Response::new(ProclaimResponse { header }))
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Result<Response<LeaderResponse>, Status> {
        let session = Session::of(self, &request);
        let (header, kv) = session.first(election::leader(&request.get_ref().name)).await?;
        match kv {
            Some(_) => Ok(Response::new(LeaderResponse { header: Some(header), kv })),
            None => Err(Status::unknown(NO_LEADER)),
        }
    }

    async fn observe(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        self.may_use(&request)?;
        let session = Session::of(self, &request);
        let observer = Observer { session, name: request.into_inner().name, events: None };
        let leaders =
            stream::try_unfold(observer, async |mut observer| Ok(Some((observer.next().await?, observer))));
        Ok(Response::new(self.until_stopped(leaders)))
    }

    async fn resign(&self, request: Request<ResignRequest>) -> Result<Response<ResignResponse>, Status> {
        let session = Session::of(self, &request);
        let candidate = candidate(request.into_inner().leader)?;
        let header = session.txn(election::resign(&candidate)).await?.header;
        Ok(Response::new(ResignResponse { header }))
    }
}

fn candidate(leader: Option<LeaderKey>) -> Result<Candidate, Status> {
    let LeaderKey { key, rev, lease, .. } = leader.ok_or_else(|| Status::unknown(LEADER_MISSING))?;
    Ok(Candidate { key, created: rev, lease })
}

async fn proclaim(
    session: &Session,
    candidate: &Candidate,
    value: Value,
) -> Result<Option<ResponseHeader>, Status> {
    let response = session.txn(election::proclaim(candidate, value)).await?;
    match response.succeeded {
        true => Ok(response.header),
        false => Err(Status::unknown(NOT_LEADER)),
    }
}

/// Follows the leaders of an election.
struct Observer {
    session: Session,
    name: Key,
    /// The events of the present leader's key; `None` before it is known.
    events: Option<BoxStream<'static, Result<(ResponseHeader, Event), Status>>>,
}

impl Observer {
    /// The next leader, or the next value of the present one.
    async fn next(&mut self) -> Result<LeaderResponse, Status> {
        loop {
            let Some(events) = &mut self.events else {
                match self.find().await? {
                    Some(leader) => return Ok(leader),
                    None => continue,
                }
            };
            match events.try_next().await? {
                Some((header, Event { r#type, kv, .. })) if r#type == i32::from(EventType::Put) => {
                    return Ok(LeaderResponse { header: Some(header), kv });
                }
                // It was deleted, or its history is gone.
                Some(_) | None => self.events = None,
            }
        }
    }

    /// Reads the leader. Without one, waits for the next change of a candidate.
    async fn find(&mut self) -> Result<Option<LeaderResponse>, Status> {
        let (header, kv) = self.session.first(election::leader(&self.name)).await?;
        let start_revision = header.revision + 1;
        let Some(leader) = &kv else {
            let (key, range_end) = election::candidates(&self.name);
            let candidates = WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
            self.session.events(candidates).try_next().await?;
            return Ok(None);
        };
        let changes = WatchCreateRequest { key: leader.key.clone(), start_revision, ..Default::default() };
        self.events = Some(self.session.events(changes));
        Ok(Some(LeaderResponse { header: Some(header), kv }))
    }
}
