//! Converts the Raft messages in `transport.proto`. Pure.

use std::time::Duration;

use bytes::Bytes;

use quorate_base::types::log::{LogEntry, Payload, Vote};
use quorate_base::types::node::DiskSpace;
use quorate_base::types::{GroupId, NodeId, Position, ReplicaId};

use crate::error::{Error, Result};
use crate::wire::convert::{group_number, group_of, required};
use crate::wire::proto::v1;
use crate::wire::request::{
    AppendRequest, AppendResponse, BecomeLeader, Confirmation, Fitness, QuietAnswer, QuietHeartbeat,
    QuietHeartbeats, Route, SnapshotHeader, VoteRequest, VoteResponse,
};

/// In `v1::Terms`, the term of a replica that does not exist.
const NO_TERM: u64 = u64::MAX;

pub fn position_out(position: Position) -> v1::Position {
    v1::Position { term: position.term, index: position.index }
}

pub fn position_found_out(position: Position) -> v1::ReadPositionResponse {
    v1::ReadPositionResponse { position: Some(position_out(position)) }
}

pub fn position_of(position: v1::Position) -> Position {
    Position { term: position.term, index: position.index }
}

pub fn vote_out(vote: Vote) -> v1::BallotVote {
    v1::BallotVote { term: vote.term, replica: vote.replica.0, committed: vote.committed }
}

pub fn vote_of(vote: Option<v1::BallotVote>) -> Result<Vote> {
    let vote = required("vote", vote)?;
    Ok(Vote { term: vote.term, replica: ReplicaId(vote.replica), committed: vote.committed })
}

pub fn route_out(route: Route) -> v1::Route {
    v1::Route { group: group_number(route.group), from: route.from.0, to: route.to.0 }
}

pub fn route_of(route: Option<v1::Route>) -> Result<Route> {
    let route = required("route", route)?;
    Ok(Route { group: group_of(route.group), from: ReplicaId(route.from), to: ReplicaId(route.to) })
}

pub fn read_position_out(group: GroupId, confirmation: Option<Confirmation>) -> v1::ReadPositionRequest {
    let confirmation = confirmation.map(|Confirmation { replica, term }| {
        v1::read_position_request::Confirmation { replica: replica.0, term }
    });
    v1::ReadPositionRequest { group: group_number(group), confirmation }
}

pub fn read_position_of(question: v1::ReadPositionRequest) -> (GroupId, Option<Confirmation>) {
    let confirmation = question.confirmation.map(|confirmation| Confirmation {
        replica: ReplicaId(confirmation.replica),
        term: confirmation.term,
    });
    (group_of(question.group), confirmation)
}

pub fn append_out(append: AppendRequest) -> v1::Entries {
    v1::Entries {
        vote: Some(vote_out(append.vote)),
        previous: append.previous.map(position_out),
        entries: append.entries.into_iter().map(encode_entry).collect(),
        committed: append.committed.map(position_out),
        purged_index: append.purged_index,
    }
}

/// Rejects entries with a gap, because a log must not have one.
pub fn append_of(append: v1::Entries) -> Result<AppendRequest> {
    let previous = append.previous.map(position_of);
    let entries = append.entries.into_iter().map(decode_entry);
    let entries: Vec<LogEntry> = entries.collect::<Result<_>>()?;
    check_no_gap(previous, &entries)?;

    Ok(AppendRequest {
        vote: vote_of(append.vote)?,
        previous,
        entries,
        committed: append.committed.map(position_of),
        purged_index: append.purged_index,
    })
}

fn check_no_gap(mut previous: Option<Position>, entries: &[LogEntry]) -> Result<()> {
    for entry in entries {
        if let Some(previous) = previous
            && previous.index.checked_add(1) != Some(entry.position.index)
        {
            return Err(Error::invalid("entries", "the indexes have a gap"));
        }
        previous = Some(entry.position);
    }
    Ok(())
}

fn encode_entry(entry: LogEntry) -> v1::Entry {
    let (kind, payload) = match entry.payload {
        Payload::Blank => (v1::PayloadKind::Blank, Bytes::new()),
        Payload::Command(bytes) => (v1::PayloadKind::Command, bytes),
        Payload::Membership(bytes) => (v1::PayloadKind::Membership, bytes),
    };
    v1::Entry { position: Some(position_out(entry.position)), kind: kind.into(), payload }
}

fn decode_entry(entry: v1::Entry) -> Result<LogEntry> {
    let position = position_of(required("entries.position", entry.position)?);
    let payload = match v1::PayloadKind::try_from(entry.kind) {
        Ok(v1::PayloadKind::Blank) => Payload::Blank,
        Ok(v1::PayloadKind::Command) => Payload::Command(entry.payload),
        Ok(v1::PayloadKind::Membership) => Payload::Membership(entry.payload),
        Ok(v1::PayloadKind::Unspecified) | Err(_) => {
            let reason = format!("{} is not a known PayloadKind", entry.kind);
            return Err(Error::invalid("entries.kind", reason));
        }
    };
    Ok(LogEntry { position, payload })
}

pub fn disk_space_out(disk_space: Option<DiskSpace>) -> v1::Room {
    match disk_space {
        Some(DiskSpace::Enough) => v1::Room::Enough,
        Some(DiskSpace::Low) => v1::Room::Short,
        Some(DiskSpace::Full) => v1::Room::Full,
        None => v1::Room::Unspecified,
    }
}

/// `None` if the value is unspecified, or known only to a later version.
pub fn disk_space_of(number: i32) -> Option<DiskSpace> {
    match v1::Room::try_from(number) {
        Ok(v1::Room::Enough) => Some(DiskSpace::Enough),
        Ok(v1::Room::Short) => Some(DiskSpace::Low),
        Ok(v1::Room::Full) => Some(DiskSpace::Full),
        Ok(v1::Room::Unspecified) | Err(_) => None,
    }
}

pub fn appended_out(response: AppendResponse) -> v1::Agreement {
    use v1::agreement::{At, Kind};
    let at = |position: Option<Position>| At { position: position.map(position_out) };
    let kind = match response {
        AppendResponse::Matched(position) => Kind::Matched(at(position)),
        AppendResponse::Conflict(position) => Kind::Conflict(position_out(position)),
        AppendResponse::HigherVote(vote) => Kind::HigherVote(vote_out(vote)),
    };
    v1::Agreement { kind: Some(kind) }
}

pub fn appended_of(response: v1::Agreement) -> Result<AppendResponse> {
    use v1::agreement::Kind;
    match required("agreement", response.kind)? {
        Kind::Matched(at) => Ok(AppendResponse::Matched(at.position.map(position_of))),
        Kind::Conflict(position) => Ok(AppendResponse::Conflict(position_of(position))),
        Kind::HigherVote(vote) => Ok(AppendResponse::HigherVote(vote_of(Some(vote))?)),
    }
}

pub fn quiet_out(QuietHeartbeats { heartbeats, list }: QuietHeartbeats) -> v1::QuietHeartbeats {
    let encode_heartbeat = |heartbeat: QuietHeartbeat| v1::QuietHeartbeat {
        route: Some(route_out(heartbeat.route)),
        term: heartbeat.term,
        last: Some(position_out(heartbeat.last)),
    };
    v1::QuietHeartbeats { heartbeats: heartbeats.into_iter().map(encode_heartbeat).collect(), list }
}

pub fn quiet_of(quiet: v1::QuietHeartbeats) -> Result<QuietHeartbeats> {
    let decode_heartbeat = |heartbeat: v1::QuietHeartbeat| {
        Ok(QuietHeartbeat {
            route: route_of(heartbeat.route)?,
            term: heartbeat.term,
            last: position_of(required("last", heartbeat.last)?),
        })
    };
    let heartbeats = quiet.heartbeats.into_iter().map(decode_heartbeat).collect::<Result<_>>()?;
    Ok(QuietHeartbeats { heartbeats, list: quiet.list })
}

pub fn rejected_out(QuietAnswer { rejected }: QuietAnswer) -> v1::RejectedHeartbeats {
    v1::RejectedHeartbeats {
        replicas: rejected.into_iter().map(|replica| replica.0).collect(),
        keeps_list: true,
    }
}

pub fn rejected_of(v1::RejectedHeartbeats { replicas, .. }: v1::RejectedHeartbeats) -> QuietAnswer {
    QuietAnswer { rejected: replicas.into_iter().map(ReplicaId).collect() }
}

pub fn questions_out(routes: Vec<Route>) -> v1::TermQuestions {
    v1::TermQuestions { routes: routes.into_iter().map(route_out).collect() }
}

pub fn questions_of(questions: v1::TermQuestions) -> Result<Vec<Route>> {
    questions.routes.into_iter().map(|route| route_of(Some(route))).collect()
}

pub fn terms_out(terms: Vec<Option<u64>>) -> v1::Terms {
    v1::Terms { terms: terms.into_iter().map(|term| term.unwrap_or(NO_TERM)).collect() }
}

pub fn terms_of(terms: v1::Terms) -> Vec<Option<u64>> {
    terms.terms.into_iter().map(|term| if term == NO_TERM { None } else { Some(term) }).collect()
}

pub fn position_questions_out(questions: Vec<(GroupId, Confirmation)>) -> v1::PositionQuestions {
    let encode_question = |(group, confirmation)| read_position_out(group, Some(confirmation));
    v1::PositionQuestions { questions: questions.into_iter().map(encode_question).collect() }
}

pub fn position_questions_of(all: v1::PositionQuestions) -> Result<Vec<(GroupId, Confirmation)>> {
    let decode_question = |question: v1::ReadPositionRequest| {
        let (group, confirmation) = read_position_of(question);
        Ok((group, required("confirmation", confirmation)?))
    };
    all.questions.into_iter().map(decode_question).collect()
}

pub fn positions_out(positions: Vec<Option<Position>>) -> v1::Positions {
    let encode_response =
        |position: Option<Position>| v1::ReadPositionResponse { position: position.map(position_out) };
    v1::Positions { positions: positions.into_iter().map(encode_response).collect() }
}

pub fn positions_of(all: v1::Positions) -> Vec<Option<Position>> {
    all.positions.into_iter().map(|found| found.position.map(position_of)).collect()
}

pub fn vote_request_out(route: Route, request: VoteRequest) -> v1::VoteRequest {
    v1::VoteRequest {
        route: Some(route_out(route)),
        vote: Some(vote_out(request.vote)),
        last: request.last.map(position_out),
        leadership_transfer: request.leadership_transfer,
        pre_vote: request.pre_vote,
    }
}

pub fn vote_request_of(request: v1::VoteRequest) -> Result<(Route, VoteRequest)> {
    let vote_request = VoteRequest {
        vote: vote_of(request.vote)?,
        last: request.last.map(position_of),
        leadership_transfer: request.leadership_transfer,
        pre_vote: request.pre_vote,
    };
    Ok((route_of(request.route)?, vote_request))
}

pub fn voted_out(response: VoteResponse) -> v1::VoteResponse {
    v1::VoteResponse {
        vote: Some(vote_out(response.vote)),
        last: response.last.map(position_out),
        granted: response.granted,
    }
}

pub fn voted_of(response: v1::VoteResponse) -> Result<VoteResponse> {
    Ok(VoteResponse {
        vote: vote_of(response.vote)?,
        last: response.last.map(position_of),
        granted: response.granted,
    })
}

pub fn become_leader_out(route: Route, request: BecomeLeader) -> v1::TakeLeadRequest {
    v1::TakeLeadRequest {
        route: Some(route_out(route)),
        vote: Some(vote_out(request.vote)),
        to: request.to.0,
        last: request.last.map(position_out),
        only_asked: request.dry_run,
    }
}

pub fn become_leader_of(request: v1::TakeLeadRequest) -> Result<(Route, BecomeLeader)> {
    let become_leader = BecomeLeader {
        vote: vote_of(request.vote)?,
        to: ReplicaId(request.to),
        last: request.last.map(position_of),
        dry_run: request.only_asked,
    };
    Ok((route_of(request.route)?, become_leader))
}

pub fn fitness_request_out(route: Option<Route>) -> v1::ReadFitnessRequest {
    v1::ReadFitnessRequest { route: route.map(route_out) }
}

pub fn fitness_request_of(request: v1::ReadFitnessRequest) -> Result<Option<Route>> {
    request.route.map(|route| route_of(Some(route))).transpose()
}

pub fn fitness_out(fitness: Fitness) -> v1::ReadFitnessResponse {
    v1::ReadFitnessResponse {
        sync_ms: fitness.sync.as_millis() as u64,
        apply_ms: fitness.apply.as_millis() as u64,
        silent_nodes: fitness.silent_nodes.into_iter().map(|node| node.0).collect(),
        avoids_leadership: fitness.avoids_leadership,
        broken_links: fitness.broken_links,
        lasting_broken_links: fitness.lasting_broken_links,
        refuses_puts: fitness.refuses_puts,
        late_nodes: fitness.late_nodes.into_iter().map(|node| node.0).collect(),
    }
}

pub fn fitness_of(response: v1::ReadFitnessResponse) -> Fitness {
    Fitness {
        sync: Duration::from_millis(response.sync_ms),
        apply: Duration::from_millis(response.apply_ms),
        silent_nodes: response.silent_nodes.into_iter().map(NodeId).collect(),
        avoids_leadership: response.avoids_leadership,
        broken_links: response.broken_links,
        lasting_broken_links: response.lasting_broken_links,
        refuses_puts: response.refuses_puts,
        late_nodes: response.late_nodes.into_iter().map(NodeId).collect(),
    }
}

pub fn header_out(header: SnapshotHeader) -> v1::snapshot_request::Header {
    v1::snapshot_request::Header {
        route: Some(route_out(header.route)),
        vote: Some(vote_out(header.vote)),
        position: header.position.map(position_out),
        membership_position: header.membership_position.map(position_out),
        membership: header.membership,
    }
}

pub fn header_of(header: v1::snapshot_request::Header) -> Result<SnapshotHeader> {
    Ok(SnapshotHeader {
        route: route_of(header.route)?,
        vote: vote_of(header.vote)?,
        position: header.position.map(position_of),
        membership_position: header.membership_position.map(position_of),
        membership: header.membership,
    })
}
