//! The right that each request needs. Pure.
//!
//! A node checks a request when it enters the cluster. Rights on keys are checked for stored keys, after the keys of a
//! keyspace are translated. A request that is only partly allowed is refused as a whole: otherwise an export would be
//! incomplete without notice.
//!
//! Shards are divided at keys, so their bounds show keys of other users. Below the level `view`, [`visible`] removes them
//! from the response.

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{
    AdminRequest, AdminResponse, KeyRequest, NodeStatus, RangeAction, Request, Response, RoutingRequest,
    RoutingResponse, ShardRoute,
};
use quorate_base::injected::is_injected;
use quorate_base::types::KeyRange;
use quorate_base::types::access::Level;
use quorate_base::types::caller::Credentials;
use quorate_base::types::keyspace::in_etcd_keyspace;
use quorate_base::types::overview::Arrangement;
use quorate_base::types::request::{Mutation, WriteKind};
use quorate_base::types::rights::{KeyAccess, Rights};
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::standby::{USERS_KEY, is_internal_key};
use quorate_cluster::node::members::access::Subject;

/// Ranges that an error names.
const NAMED_MAX: usize = 5;

/// What a caller needs for a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// Rights on the keys, see [`check_keys`].
    Keys,
    /// To be known, and this level.
    Level(Level),
    /// The certificate of a node.
    Node,
}

pub fn need(request: &Request) -> Need {
    match request {
        Request::Keys(_) | Request::Keyspace(_) => Need::Keys,
        Request::Admin(request) => Need::Level(request.level()),
        Request::Routing(RoutingRequest::Locate(_) | RoutingRequest::Routes(_)) => Need::Level(Level::None),
        Request::Raft(..) | Request::Internal(_) => Need::Node,
    }
}

/// Checks everything but the rights of [`Need::Keys`].
pub fn check(subject: &Subject, credentials: &Credentials, request: &Request) -> Result<()> {
    let is_about_users = matches!(
        request,
        Request::Admin(
            AdminRequest::ListAccess
                | AdminRequest::CopyAccess
                | AdminRequest::Arrange(Arrangement::ChangeAccess(_))
        )
    );
    if is_about_users && *credentials == Credentials::Plaintext {
        return Err(users_need_tls());
    }
    if matches!(request, Request::Admin(AdminRequest::CopyAccess)) {
        check_range(subject, KeyAccess::Read, &KeyRange::ALL)?;
    }
    if let Request::Routing(RoutingRequest::Locate(key)) = request
        && subject.rights.level() < Level::View
        && !subject.rights.has_key(KeyAccess::Write, key)
    {
        check_key(subject, KeyAccess::Read, key)?;
    }
    match need(request) {
        Need::Keys => Ok(()),
        Need::Level(level) => check_level(subject, level),
        Need::Node => match credentials {
            Credentials::Plaintext | Credentials::Node | Credentials::NodeCertificate { .. } => Ok(()),
            Credentials::Certificate { .. }
            | Credentials::ExternalCertificate { .. }
            | Credentials::Token(_)
            | Credentials::Missing => Err(denied(subject, "only nodes send this request".to_owned())),
        },
    }
}

/// The refusal of a request about users without TLS.
pub fn users_need_tls() -> Error {
    let reason =
        "users need TLS, without which every caller may do everything; start the nodes with --tls-dir";
    Error::invalid("access", reason)
}

/// Checks the level of a caller.
pub fn check_level(subject: &Subject, level: Level) -> Result<()> {
    match subject.rights.level() >= level {
        true => Ok(()),
        false => Err(denied(subject, format!("it needs a role with the level {level}"))),
    }
}

/// The part of an answer that a caller may see: below the level `admin` only its own record, below the level `view` only its
/// own ranges.
pub fn visible(subject: &Subject, answer: Result<Response>) -> Result<Response> {
    let answer = match answer {
        Ok(Response::Admin(AdminResponse::ListAccess(mut overview)))
            if subject.rights.level() < Level::Admin =>
        {
            overview.table = overview.table.only(subject.user.as_ref());
            Ok(Response::Admin(AdminResponse::ListAccess(overview)))
        }
        answer => answer,
    };
    if subject.rights.level() >= Level::View {
        return answer;
    }
    let own = |shard: ShardDescriptor| {
        let range = subject.rights.span_in(&shard.range)?;
        Some(ShardDescriptor { range, ..shard })
    };
    let own_route = |ShardRoute { shard, leader }| Some(ShardRoute { shard: own(shard)?, leader });
    let own_status = |mut status: Box<NodeStatus>| {
        for group in &mut status.groups {
            group.shard = group.shard.take().and_then(own);
        }
        status
    };
    match answer {
        Ok(Response::Admin(AdminResponse::Status(status))) => {
            Ok(Response::Admin(AdminResponse::Status(own_status(status))))
        }
        Ok(Response::Admin(AdminResponse::MemberStatus(status))) => {
            Ok(Response::Admin(AdminResponse::MemberStatus(own_status(status))))
        }
        Ok(Response::Routing(RoutingResponse::Routes(up_to, routes))) => {
            let routes = routes.into_iter().filter_map(own_route).collect();
            Ok(Response::Routing(RoutingResponse::Routes(up_to, routes)))
        }
        Ok(Response::Routing(RoutingResponse::Locate(route))) => {
            let route = own_route(route).ok_or_else(|| Error::NotFound { what: "the shard".to_owned() })?;
            Ok(Response::Routing(RoutingResponse::Locate(route)))
        }
        Err(Error::StaleEpoch { group, current }) => {
            Err(Error::StaleEpoch { group, current: current.into_iter().filter_map(own).collect() })
        }
        answer => answer,
    }
}

/// A request for stored keys whose caller has the rights on them. Only such a request reaches a shard.
pub(crate) struct AuthorizedRequest(KeyRequest);

impl AuthorizedRequest {
    pub(crate) fn check(subject: &Subject, request: KeyRequest) -> Result<AuthorizedRequest> {
        if !is_injected("rights-not-checked") {
            check_keys(subject, &request)?;
        }
        Ok(AuthorizedRequest(request))
    }

    pub(crate) fn get(&self) -> &KeyRequest {
        &self.0
    }

    /// The change must not add keys to the request.
    pub(crate) fn for_narrowing(&mut self) -> &mut KeyRequest {
        &mut self.0
    }

    pub(crate) fn into_inner(self) -> KeyRequest {
        self.0
    }
}

/// Checks the rights on the stored keys of a request.
pub fn check_keys(subject: &Subject, request: &KeyRequest) -> Result<()> {
    let read = |key: &[u8]| check_key(subject, KeyAccess::Read, key);
    match request {
        KeyRequest::Get(get) => read(&get.key),
        KeyRequest::KeyHistory(wanted) => read(&wanted.key),
        KeyRequest::BatchGet(get) => get.keys.iter().try_for_each(|key| read(key)),
        KeyRequest::Scan(scan) => check_range(subject, KeyAccess::Read, &scan.range),
        KeyRequest::CheckRanges(check) => check.ranges.iter().try_for_each(|read| {
            check_range(subject, KeyAccess::Read, &read.range)?;
            match check.action {
                RangeAction::Check => Ok(()),
                // A caller who may only read must not slow down writers.
                RangeAction::BeginDelay(_) | RangeAction::EndDelay(_) => {
                    check_range(subject, KeyAccess::Write, &read.range)
                }
            }
        }),
        KeyRequest::ReadChanges(wanted) => check_range(subject, KeyAccess::Read, &wanted.range),
        KeyRequest::WatchShard(follow) => check_range(subject, KeyAccess::Read, &follow.keys()),
        KeyRequest::RaiseTimestamp(_) | KeyRequest::HoldHistory(_) | KeyRequest::BeginHistory(_) => {
            check_level(subject, Level::Operate)
        }
        KeyRequest::Write(write) => match &write.kind {
            WriteKind::Keys { operations, .. } | WriteKind::WithRanges { operations, .. } => {
                write.conditions().try_for_each(|(_, condition)| read(condition.key()))?;
                write.ranges().try_for_each(|(_, range)| check_range(subject, KeyAccess::Read, range))?;
                // The answer has the new numbers.
                write.added_keys().try_for_each(|key| read(key))?;
                let mut operations = operations.iter();
                operations.try_for_each(|operation| {
                    check_key(subject, KeyAccess::Write, operation.key())?;
                    check_level(subject, level_to_change(operation))?;
                    check_etcd_keyspace(subject, operation.key())
                })
            }
            WriteKind::Range { range, .. } => {
                check_range(subject, KeyAccess::Write, range)?;
                // A wider range needs no level, since a standby refuses every deletion of a range.
                if is_internal_key(&range.start) {
                    check_level(subject, Level::Operate)?;
                }
                check_etcd_keyspace(subject, &range.start)
            }
        },
    }
}

/// Administrators' commands trust the keys of a standby. `standby run` deletes the users that [`USERS_KEY`] names.
fn level_to_change(operation: &Mutation) -> Level {
    if *operation.key() == USERS_KEY && operation.leaves_value() {
        Level::Admin
    } else if is_internal_key(operation.key()) {
        Level::Operate
    } else {
        Level::None
    }
}

/// Native writes are accepted in a keyspace for etcd clients until its first revision, and close it for all of them. So a
/// right on some of its keys is not enough.
fn check_etcd_keyspace(subject: &Subject, key: &[u8]) -> Result<()> {
    let Some((_, inside)) = in_etcd_keyspace(key) else { return Ok(()) };
    check_range(subject, KeyAccess::Write, &KeyRange::of_prefix(&key[..key.len() - inside.len()]))
}

/// Checks the right on all keys of a range.
pub fn check_range(subject: &Subject, access: KeyAccess, range: &KeyRange) -> Result<()> {
    match subject.rights.has_range(access, range) {
        true => Ok(()),
        false => Err(denied(subject, no_right(&subject.rights, access, range))),
    }
}

fn check_key(subject: &Subject, access: KeyAccess, key: &[u8]) -> Result<()> {
    match subject.rights.has_key(access, key) {
        true => Ok(()),
        false => Err(denied(subject, no_right(&subject.rights, access, &KeyRange::of_key(key)))),
    }
}

fn no_right(rights: &Rights, access: KeyAccess, range: &KeyRange) -> String {
    let access_name = access.as_str();
    let granted = rights.ranges(access);
    let mut named: Vec<String> = granted.iter().take(NAMED_MAX).map(KeyRange::to_string).collect();
    if granted.len() > NAMED_MAX {
        named.push(format!("{} others", granted.len() - NAMED_MAX));
    }
    match named.is_empty() {
        true => format!("no role has the right to {access_name} keys"),
        false => format!("its roles have the right to {access_name} {} only, not {range}", named.join(", ")),
    }
}

fn denied(subject: &Subject, reason: String) -> Error {
    Error::PermissionDenied { user: subject.name.clone(), reason }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_api::etcd::names;
    use quorate_base::types::RequestId;
    use quorate_base::types::access::{AccessRole, KeyGrant};
    use quorate_base::types::request::{Mutation, Write};

    #[test]
    fn a_right_on_some_keys_of_etcd_clients_allows_no_native_write() {
        let own = names::keyspace().stored_range(&names::records(&KeyRange::of_prefix(b"/a/")));
        let operations = vec![Mutation::Delete { key: own.start.clone() }];
        let keys = WriteKind::Keys { conditions: Vec::new(), operations };
        for kind in [keys, WriteKind::Range { range: own.clone(), limit: 1 }] {
            let write = KeyRequest::Write(Write { id: RequestId([1; 16]), kind });
            let is_allowed = |range: KeyRange| {
                let keys = vec![KeyGrant { range, read: true, write: true }];
                let rights =
                    Rights::of([AccessRole { name: "r".parse().unwrap(), keys, level: Level::None }].iter());
                check_keys(&Subject { name: "ann".to_owned(), user: None, rights }, &write).is_ok()
            };
            assert!(is_allowed(names::keyspace().range()) && !is_allowed(own.clone()));
        }
    }
}
