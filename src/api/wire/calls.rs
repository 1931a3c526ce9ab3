//! Sends one request as a gRPC call on an open connection, and converts its response.

use std::time::Duration;

use tokio::time::Instant;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::{Status, transport};

use quorate_base::types::timeline::MARK_CALL;
use quorate_base::types::{ClusterId, Key};

use crate::error::{Error, Result};
use crate::wire::allowance::Allowance;
use crate::wire::connector::MESSAGE_BYTES_MAX;
use crate::wire::convert::{
    access, admin, cluster, defrag, etcd, history, inspection, kv, merges, placement, recovery, required,
    transactions, transport as convert,
};
use crate::wire::identity::FORWARDED_HEADER;
use crate::wire::origin::Origin;
use crate::wire::proto::v1;
use crate::wire::proto::v1::administration_client::AdministrationClient;
use crate::wire::proto::v1::cluster_client::ClusterClient;
use crate::wire::proto::v1::kv_client::KvClient;
use crate::wire::proto::v1::placement_client::PlacementClient;
use crate::wire::proto::v1::transport_client::TransportClient;
use crate::wire::request::{
    AdminRequest, AdminResponse, BeginHistory, CheckRanges, InternalRequest, InternalResponse, KeyRequest,
    KeyResponse, Page, RaftRequest, RaftResponse, Request, Response, Route, RoutingRequest, RoutingResponse,
};
use crate::wire::status::needs_release;

/// Why a call that was sent has no response.
pub(super) enum Failure {
    /// The call ended with this status.
    Status(Status),
    /// The response breaks the protocol.
    Answer(Error),
}

impl From<Status> for Failure {
    fn from(status: Status) -> Failure {
        Failure::Status(status)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Answer(error)
    }
}

/// One call on an open connection.
pub(super) struct Outgoing {
    pub(super) channel: transport::Channel,
    pub(super) headers: MetadataMap,
    pub(super) forwarded: bool,
    pub(super) cluster: Option<ClusterId>,
    pub(super) deadline: Instant,
}

impl Outgoing {
    /// Sends the request and waits for its response. The receiver may have received the request after any
    /// error.
    pub(super) async fn send(self, request: Request) -> Result<Response, Failure> {
        match request {
            Request::Keys(request) => self.keys(request, String::new(), Key::new()).await.map(Response::Keys),
            Request::Keyspace(within) => {
                let resume_key = within.resume.unwrap_or_default();
                let response = self.keys(within.request, within.keyspace.to_string(), resume_key);
                response.await.map(Response::Keys)
            }
            Request::Admin(request) => self.admin(request).await.map(Response::Admin),
            Request::Routing(request) => self.routing(request).await.map(Response::Routing),
            Request::Raft(route, request) => self.raft(route, request).await.map(Response::Raft),
            Request::Internal(request) => self.internal(request).await.map(Response::Internal),
        }
    }

    /// Sends a request for keys. An empty `keyspace` selects stored keys.
    async fn keys(
        self,
        request: KeyRequest,
        keyspace: String,
        resume_key: Key,
    ) -> Result<KeyResponse, Failure> {
        match request {
            KeyRequest::Get(get) => {
                let request = v1::GetRequest { keyspace, ..kv::encode_get(get, self.cluster) };
                let response = self.kv().get(self.wrap(request)).await?.into_inner();
                let (found, answered) = kv::decode_get_response(response)?;
                Ok(KeyResponse::Get(found, answered))
            }
            KeyRequest::BatchGet(batch) => {
                let request = v1::BatchGetRequest { keyspace, ..kv::encode_batch_get(batch, self.cluster) };
                let asked = request.keys.len();
                let response = self.kv().batch_get(self.wrap(request)).await?.into_inner();
                let (found, answered) = kv::decode_batch_get_response(response, asked)?;
                Ok(KeyResponse::BatchGet(found, answered))
            }
            KeyRequest::Scan(scan) => {
                let request = v1::ScanRequest { keyspace, resume_key, ..kv::encode_scan(scan, self.cluster) };
                self.scan(request).await.map(KeyResponse::Scan)
            }
            KeyRequest::CheckRanges(check) => {
                let request =
                    v1::CheckRangesRequest { keyspace, ..kv::encode_check_ranges(check, self.cluster) };
                let asked = request.ranges.len();
                let response = self.kv().check_ranges(self.wrap(request)).await;
                let response =
                    response.map_err(|status| needs_release(status, CheckRanges::CALL, "0.12.0"))?;
                Ok(KeyResponse::CheckRanges(kv::decode_changed_range(response.into_inner(), asked)?))
            }
            KeyRequest::Write(write) => {
                let (outcome, answered) = match kv::encode_write(write, self.cluster) {
                    kv::WriteOut::Keys(request) => {
                        let request = v1::WriteRequest { keyspace, ..request };
                        let response = self.kv().write(self.wrap(request)).await?;
                        kv::decode_write_response(response.into_inner())?
                    }
                    kv::WriteOut::Range(request) => {
                        let request = v1::DeleteRangeRequest { keyspace, resume_key, ..request };
                        let response = self.kv().delete_range(self.wrap(request)).await?;
                        kv::decode_delete_range_response(response.into_inner())?
                    }
                };
                Ok(KeyResponse::Write(outcome, answered))
            }
            KeyRequest::WatchShard(follow) => {
                let request = v1::FollowRequest { keyspace, ..kv::encode_watch_shard(follow, self.cluster) };
                let response = self.kv().follow(self.wrap(request)).await?;
                Ok(KeyResponse::WatchShard(kv::decode_watch_shard_response(response.into_inner())?))
            }
            KeyRequest::KeyHistory(wanted) => {
                let request =
                    v1::KeyHistoryRequest { keyspace, ..kv::encode_key_history(wanted, self.cluster) };
                let response = self.kv().key_history(self.wrap(request)).await?;
                Ok(KeyResponse::KeyHistory(kv::decode_history_page(response.into_inner())))
            }
            KeyRequest::RaiseTimestamp(_)
            | KeyRequest::HoldHistory(_)
            | KeyRequest::BeginHistory(_)
            | KeyRequest::ReadChanges(_)
                if !keyspace.is_empty() =>
            {
                Err(Error::invalid("keyspace", "the request has stored keys").into())
            }
            KeyRequest::RaiseTimestamp(raise) => {
                let request = self.wrap(cluster::raise_out(raise, self.cluster));
                let response = self.cluster().raise_timestamp(request).await?;
                let raised = cluster::raised_of(response.into_inner())?;
                Ok(KeyResponse::RaiseTimestamp(Box::new(raised)))
            }
            KeyRequest::HoldHistory(hold) => {
                let request = self.wrap(cluster::hold_out(hold, self.cluster));
                let response = self.cluster().hold_history(request).await?;
                Ok(KeyResponse::HoldHistory(Box::new(cluster::held_of(response.into_inner())?)))
            }
            KeyRequest::BeginHistory(begin) => {
                let request = self.wrap(cluster::begin_out(begin, self.cluster));
                let response = self.cluster().begin_history(request).await;
                let response =
                    response.map_err(|status| needs_release(status, BeginHistory::CALL, "0.11.0"))?;
                Ok(KeyResponse::BeginHistory(Box::new(cluster::begun_of(response.into_inner())?)))
            }
            KeyRequest::ReadChanges(wanted) => {
                let request = self.wrap(cluster::changes_request_out(wanted, self.cluster));
                let response = self.cluster().read_changes(request).await?;
                Ok(KeyResponse::ReadChanges(cluster::changes_of(response.into_inner())?))
            }
        }
    }

    /// Joins all messages of a scan that is limited to one page.
    async fn scan(self, request: v1::ScanRequest) -> Result<Page, Failure> {
        let mut pages = self.kv().scan(self.wrap(request)).await?.into_inner();
        let first = pages.message().await?;
        let first = first.ok_or_else(|| Error::invalid("scan", "ended without a response"))?;
        let mut page = kv::decode_scan_page(first)?;
        while let Some(next) = pages.message().await? {
            let next = kv::decode_scan_page(next)?;
            page.items.extend(next.items);
            page.ttls.extend(next.ttls);
            page.rest = next.rest;
            page.rest_snapshot = next.rest_snapshot;
            page.unordered = next.unordered;
        }
        Ok(page)
    }

    async fn admin(self, request: AdminRequest) -> Result<AdminResponse, Failure> {
        match request {
            AdminRequest::Status(query) => {
                let request = cluster::status_request_out(query, self.cluster);
                let response = self.cluster().status(self.wrap(request)).await?;
                let status = cluster::status_of(response.into_inner())?;
                Ok(AdminResponse::Status(Box::new(status)))
            }
            AdminRequest::MemberStatus(node) => {
                let request = self.wrap(cluster::member_status_out(node, self.cluster));
                let response = self.cluster().member_status(request).await?;
                Ok(AdminResponse::MemberStatus(Box::new(cluster::status_of(response.into_inner())?)))
            }
            AdminRequest::DescribeNode => {
                let request = self.wrap(cluster::describe_node_out(self.cluster));
                let response = self.cluster().describe_node(request).await?;
                Ok(AdminResponse::DescribeNode(response.into_inner().engine))
            }
            AdminRequest::Inspect(query) => {
                let request = self.wrap(inspection::query_out(query, self.cluster));
                let response = self.administration().inspect(request).await?;
                Ok(AdminResponse::Inspect(Box::new(inspection::inspection_of(response.into_inner())?)))
            }
            AdminRequest::Defrag(request) => {
                let request = self.wrap(defrag::request_out(request, self.cluster));
                let response = self.administration().defrag(request).await?;
                Ok(AdminResponse::Defrag(defrag::answer_of(response.into_inner())))
            }
            AdminRequest::TransferLeader(transfer) => {
                let request = cluster::transfer_out(transfer, self.cluster);
                self.cluster().transfer_leader(self.wrap(request)).await?;
                Ok(AdminResponse::TransferLeader)
            }
            AdminRequest::SplitShard(split) => {
                let request = cluster::split_out(split, self.cluster);
                let response = self.cluster().split_shard(self.wrap(request)).await?;
                let (left, right) = cluster::split_done_of(response.into_inner())?;
                Ok(AdminResponse::SplitShard(left, right))
            }
            AdminRequest::AddReplica(add) => {
                let request = self.wrap(cluster::add_replica_out(add, self.cluster));
                let response = self.cluster().add_replica(request).await?;
                let shard = cluster::changed_of(response.into_inner().shard)?;
                Ok(AdminResponse::AddReplica(shard))
            }
            AdminRequest::RemoveReplica(name) => {
                let request = self.wrap(cluster::remove_replica_out(name, self.cluster));
                let response = self.cluster().remove_replica(request).await?;
                let shard = cluster::changed_of(response.into_inner().shard)?;
                Ok(AdminResponse::RemoveReplica(shard))
            }
            AdminRequest::Overview(query) => {
                let request = admin::overview_query_out(query, self.cluster);
                let response = self.administration().overview(self.wrap(request)).await?;
                let overview = admin::overview_of(response.into_inner())?;
                Ok(AdminResponse::Overview(Box::new(overview)))
            }
            AdminRequest::StartOverview(node) => {
                let request = admin::starting_node_out(node, self.cluster);
                let response = self.administration().overview(self.wrap(request)).await?;
                Ok(AdminResponse::StartOverview(Box::new(admin::overview_of(response.into_inner())?)))
            }
            AdminRequest::Explain(shard) => {
                let request = admin::explain_out(shard, self.cluster);
                let response = self.administration().explain(self.wrap(request)).await?;
                let explained = admin::explained_of(response.into_inner())?;
                Ok(AdminResponse::Explain(Box::new(explained)))
            }
            AdminRequest::Arrange(arrangement) => {
                let request = admin::arrangement_out(arrangement, self.cluster);
                self.administration().arrange(self.wrap(request)).await?;
                Ok(AdminResponse::Arrange)
            }
            AdminRequest::ChangeClosure(change) => {
                let request = admin::closure_change_out(change, self.cluster);
                self.administration().change_closure(self.wrap(request)).await?;
                Ok(AdminResponse::ChangeClosure)
            }
            AdminRequest::ListKeyspaces => {
                let request = self.wrap(admin::list_keyspaces_out(self.cluster));
                let response = self.administration().list_keyspaces(request).await?;
                let keyspaces = admin::keyspaces_of(response.into_inner())?;
                Ok(AdminResponse::ListKeyspaces(keyspaces))
            }
            AdminRequest::ListKeyspaceUsage => {
                let request = self.wrap(admin::list_usage_out(self.cluster));
                let response = self.administration().list_keyspace_usage(request).await?;
                Ok(AdminResponse::ListKeyspaceUsage(admin::usage_of(response.into_inner().keyspaces)))
            }
            AdminRequest::Recover(request) => {
                let request = self.wrap(recovery::request_out(request, self.cluster));
                let response = self.cluster().recover(request).await?;
                Ok(AdminResponse::Recover(Box::new(recovery::report_of(response.into_inner())?)))
            }
            AdminRequest::MarkTimeline(dry_run) => {
                let request = self.wrap(admin::mark_out(dry_run, self.cluster));
                let response = self.administration().mark_timeline(request).await;
                let response = response.map_err(|status| needs_release(status, MARK_CALL, "0.12.0"))?;
                Ok(AdminResponse::MarkTimeline(admin::timeline_of(response.into_inner())?))
            }
            AdminRequest::CopyAccess => {
                let request = self.wrap(access::copy_request_out(self.cluster));
                let response = self.administration().copy_access(request).await?;
                Ok(AdminResponse::CopyAccess(Box::new(access::copy_of(response.into_inner())?)))
            }
            AdminRequest::ListAccess => {
                let request = self.wrap(access::list_access_out(self.cluster));
                let response = self.administration().list_access(request).await?;
                let overview = access::access_of(response.into_inner())?;
                Ok(AdminResponse::ListAccess(Box::new(overview)))
            }
        }
    }

    async fn routing(self, request: RoutingRequest) -> Result<RoutingResponse, Failure> {
        match request {
            RoutingRequest::Locate(key) => {
                let request = placement::locate_out(key, self.cluster);
                let response = self.placement().locate(self.wrap(request)).await?;
                let route = placement::located_of(response.into_inner())?;
                Ok(RoutingResponse::Locate(route))
            }
            // The first message of a watch has all routes. Change numbers are not valid on another node.
            RoutingRequest::Routes(_) => {
                let request = placement::watch_out(self.cluster);
                let watched = self.placement().watch_routes(self.wrap(request)).await?;
                let first = watched.into_inner().message().await?;
                let first = first.ok_or_else(|| Error::invalid("routes", "ended without a response"))?;
                Ok(RoutingResponse::Routes(0, placement::routes_of(first)?))
            }
        }
    }

    async fn raft(self, route: Route, request: RaftRequest) -> Result<RaftResponse, Failure> {
        match request {
            RaftRequest::Vote(vote) => {
                let request = convert::vote_request_out(route, vote);
                let response = self.transport().vote(self.wrap(request)).await?;
                Ok(RaftResponse::Vote(convert::voted_of(response.into_inner())?))
            }
            RaftRequest::BecomeLeader(take) => {
                let request = convert::become_leader_out(route, take);
                let response = self.transport().take_lead(self.wrap(request)).await?;
                Ok(RaftResponse::BecomeLeader(response.into_inner().accepted))
            }
            RaftRequest::Append(_) | RaftRequest::Term => {
                Err(Error::Internal("it is sent as a frame, not as a call".to_owned()).into())
            }
        }
    }

    async fn internal(self, request: InternalRequest) -> Result<InternalResponse, Failure> {
        match request {
            InternalRequest::Form(form) => {
                let request = convert::form_out(form);
                let response = self.transport().form(self.wrap(request)).await?;
                Ok(InternalResponse::Form(convert::formed_of(response.into_inner())?))
            }
            InternalRequest::Join(join) => {
                let request = placement::join_out(join);
                let response = self.transport().join(self.wrap(request)).await?;
                let joined = placement::joined_of(response.into_inner())?;
                Ok(InternalResponse::Join(joined))
            }
            InternalRequest::ReadPosition(group, confirmation) => {
                let request = convert::read_position_out(group, confirmation);
                let response = self.transport().read_position(self.wrap(request)).await?;
                let position = required("position", response.into_inner().position)?;
                Ok(InternalResponse::ReadPosition(convert::position_of(position)))
            }
            InternalRequest::Placement(command) => {
                let request = self.wrap(placement::command_out(command));
                let response = self.transport().change_placement(request).await?;
                let answer = placement::answer_of(response.into_inner())?;
                Ok(InternalResponse::Placement(answer))
            }
            InternalRequest::ChangeAccess(expected, changes) => {
                let request = self.wrap(placement::access_changes_out(expected, changes));
                let response = self.transport().change_access(request).await?;
                Ok(InternalResponse::ChangeAccess(placement::answer_of(response.into_inner())?))
            }
            InternalRequest::Report(report) => {
                let request = placement::report_out(*report);
                let response = self.transport().report(self.wrap(request)).await?;
                let reply = placement::report_reply_of(response.into_inner())?;
                Ok(InternalResponse::Report(reply))
            }
            InternalRequest::CreateReplica(create) => {
                let request = self.wrap(convert::create_replica_out(create));
                let response = self.transport().create_replica(request).await?;
                let creation = convert::created_of(response.into_inner())?;
                Ok(InternalResponse::CreateReplica(creation))
            }
            InternalRequest::Membership(name) => {
                let request = self.wrap(convert::membership_out(name));
                let response = self.transport().membership(request).await?;
                let (standing, shard) = convert::standing_of(response.into_inner())?;
                Ok(InternalResponse::Membership(standing, shard))
            }
            InternalRequest::ReplicaLeft(name) => {
                let request = self.wrap(convert::left_out(name));
                self.transport().replica_left(request).await?;
                Ok(InternalResponse::ReplicaLeft)
            }
            InternalRequest::CheckReplica(name, check) => {
                let request = self.wrap(convert::check_out(name, check));
                let response = self.transport().check_replica(request).await?;
                let checked = convert::checked_of(response.into_inner())?;
                Ok(InternalResponse::CheckReplica(checked))
            }
            InternalRequest::History(query) => {
                let response = self.transport().read_history(self.wrap(history::query_out(query))).await?;
                Ok(InternalResponse::History(Box::new(history::part_of(response.into_inner())?)))
            }
            InternalRequest::Merge(merge) => {
                let request = self.wrap(merges::request_out(merge));
                let response = self.transport().merge(request).await?;
                let reply = merges::reply_of(response.into_inner())?;
                Ok(InternalResponse::Merge(reply))
            }
            InternalRequest::Etcd(request) => {
                let kind = etcd::EtcdKind::of(&request.command);
                let request = etcd::request_out(*request);
                let response = self.transport().etcd(self.wrap(request)).await?;
                let answer = etcd::answer_of(response.into_inner(), kind)?;
                Ok(InternalResponse::Etcd(answer))
            }
            InternalRequest::ApplyStep(step) => {
                let request = self.wrap(transactions::step_out(*step));
                let response = self.transport().apply_step(request).await?;
                Ok(InternalResponse::ApplyStep(transactions::outcome_of(response.into_inner())?))
            }
            InternalRequest::AttemptState(question) => {
                let request = self.wrap(transactions::question_out(question));
                let response = self.transport().attempt_state(request).await?;
                Ok(InternalResponse::AttemptState(transactions::state_of(response.into_inner())))
            }
            InternalRequest::HasChanged(keys, since) => {
                let request = self.wrap(v1::HasChangedRequest { keys, since: since.0 });
                let response = self.transport().has_changed(request).await?;
                Ok(InternalResponse::HasChanged(response.into_inner().changed))
            }
            InternalRequest::LeaseTimes(keyspace, token) => {
                let request =
                    self.wrap(v1::ReadLeaseTimesRequest { keyspace: keyspace.to_string(), token: token.0 });
                let response = self.transport().read_lease_times(request).await?;
                Ok(InternalResponse::LeaseTimes(etcd::lease_times_of(response.into_inner())))
            }
            InternalRequest::HoldKeys(hold) => {
                self.transport().hold_keys(self.wrap(transactions::hold_out(hold))).await?;
                Ok(InternalResponse::HoldKeys)
            }
            InternalRequest::CloseKeyspace(closure) => {
                self.transport().close_keyspace(self.wrap(admin::closure_out(closure))).await?;
                Ok(InternalResponse::CloseKeyspace)
            }
            InternalRequest::SurveyNode(probed) => {
                let response = self.transport().survey_node(self.wrap(recovery::probed_out(probed))).await?;
                Ok(InternalResponse::SurveyNode(Box::new(recovery::survey_of(response.into_inner())?)))
            }
            InternalRequest::RecoverNode(step) => {
                self.transport().recover_node(self.wrap(recovery::step_out(&step))).await?;
                Ok(InternalResponse::RecoverNode)
            }
            InternalRequest::Clock => {
                let response = self.transport().read_clock(self.wrap(v1::ReadClockRequest {})).await?;
                let v1::ReadClockResponse { wall_ms, median_ms, fraction_us } = response.into_inner();
                let wall_us = wall_ms.saturating_mul(1_000).saturating_add(fraction_us.into());
                Ok(InternalResponse::Clock(wall_us, (median_ms != 0).then_some(median_ms)))
            }
            InternalRequest::LedShards(keys) => {
                let request = self.wrap(v1::FindLedShardsRequest { keys });
                let response = self.transport().find_led_shards(request).await?;
                Ok(InternalResponse::LedShards(convert::led_shards_of(response.into_inner())?))
            }
            InternalRequest::Fitness(route) => {
                let request = self.wrap(convert::fitness_request_out(route));
                let response = self.transport().read_fitness(request).await?.into_inner();
                Ok(InternalResponse::Fitness(convert::fitness_of(response)))
            }
            InternalRequest::QuietHeartbeats(_)
            | InternalRequest::Terms(_)
            | InternalRequest::ReadPositions(_) => {
                Err(Error::Internal("it is sent as a frame, not as a call".to_owned()).into())
            }
        }
    }

    fn wrap<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        *request.metadata_mut() = self.headers.clone();
        if self.forwarded {
            let value = AsciiMetadataValue::from_static("1");
            request.metadata_mut().insert(FORWARDED_HEADER, value);
            Origin::current().add_to(request.metadata_mut());
            Allowance::current().add_to(request.metadata_mut());
        }
        let left = self.deadline.saturating_duration_since(Instant::now());
        request.set_timeout(left.max(Duration::from_millis(1)));
        request
    }

    fn kv(&self) -> KvClient<transport::Channel> {
        KvClient::new(self.channel.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    fn cluster(&self) -> ClusterClient<transport::Channel> {
        ClusterClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    fn administration(&self) -> AdministrationClient<transport::Channel> {
        AdministrationClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    fn placement(&self) -> PlacementClient<transport::Channel> {
        PlacementClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    fn transport(&self) -> TransportClient<transport::Channel> {
        TransportClient::new(self.channel.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }
}
