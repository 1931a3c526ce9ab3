//! Logs the writes of this node's clients under the target `audit`, for the prefixes of `--audit-writes`, and without values.
//!
//! A key of a keyspace counts with the prefix of that keyspace, but without its bucket. So it has one form, whether or not the
//! request names the keyspace. A key of an etcd client counts as the client has sent it. A write that is known to have
//! changed nothing has no line: clients repeat such attempts often.

use std::fmt;
use std::str::FromStr;

use tracing::info;

use quorate_api::error::{Effect, Error, Result};
use quorate_api::wire::request::{
    Call, EtcdAnswer, EtcdCommand, KeyRequest, KeyResponse, KeyspaceRequest, Request, Response,
};
use quorate_base::types::caller::Caller;
use quorate_base::types::keyspace::KeyspaceName;
use quorate_base::types::request::WriteAnswer;
use quorate_base::types::{KeyRange, RequestId, Timestamp};
use quorate_cluster::node::members::access::Subject;
use quorate_cluster::node::routing::keyspaces::Keyspaces;

use crate::access::audit::address;
use crate::access::write_targets;
use crate::access::write_targets::Target;

/// Stands for the empty prefix.
const ALL_KEYS: &str = "*";
/// The text of the operations in one line, unless a single one is longer. Collectors of logs cut or drop long lines.
const OPERATIONS_BYTES_MAX: usize = 16 * 1024;

/// The prefixes whose writes are logged, separated by commas: `orders/,config/`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AuditedPrefixes(Vec<KeyRange>);

impl AuditedPrefixes {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// `None` unless the call is a write of a client. Boxed, because the future of each request has room for it.
    pub(crate) fn begin<'a>(
        &'a self,
        caller: &'a Caller,
        subject: &Subject,
        call: &Call,
        keyspaces: &'a Keyspaces,
    ) -> Option<Box<AuditedWrite<'a>>> {
        if self.is_empty() || call.forwarded {
            return None;
        }
        let (keyspace, request) = match &call.request {
            Request::Keys(request) => (None, request),
            Request::Keyspace(KeyspaceRequest { keyspace, request, .. }) => (Some(keyspace), request),
            Request::Admin(_) | Request::Routing(_) | Request::Raft(..) | Request::Internal(_) => {
                return None;
            }
        };
        let KeyRequest::Write(write) = request else { return None };
        let line = self.line(caller, subject, keyspace.cloned(), write_targets::of_write(write));
        Some(Box::new(AuditedWrite { line: Line { request: Some(write.id), ..line }, keyspaces }))
    }

    pub(crate) fn begin_etcd<'a>(
        &'a self,
        caller: &'a Caller,
        subject: &Subject,
        keyspace: KeyspaceName,
        command: EtcdCommand,
    ) -> Box<AuditedEtcdWrite<'a>> {
        let line = self.line(caller, subject, Some(keyspace), write_targets::of_etcd(&command, None));
        Box::new(AuditedEtcdWrite { line, command })
    }

    fn line<'a>(
        &'a self,
        caller: &'a Caller,
        subject: &Subject,
        keyspace: Option<KeyspaceName>,
        targets: Vec<Target>,
    ) -> Line<'a> {
        let user = subject.name.clone();
        Line {
            prefixes: self,
            caller,
            user,
            keyspace,
            targets,
            request: None,
            result: "unknown",
            version: None,
            revision: None,
        }
    }
}

impl FromStr for AuditedPrefixes {
    type Err = String;

    fn from_str(text: &str) -> Result<AuditedPrefixes, String> {
        let prefixes =
            text.split(',').map(str::trim).filter(|prefix| !prefix.is_empty()).map(|prefix| match prefix {
                ALL_KEYS => Ok(KeyRange::ALL),
                _ if prefix.ends_with(ALL_KEYS) => {
                    Err(format!("{prefix:?} is a pattern; give the prefix without {ALL_KEYS}"))
                }
                _ => Ok(KeyRange::of_prefix(prefix.as_bytes())),
            });
        prefixes.collect::<Result<_, _>>().map(AuditedPrefixes)
    }
}

impl fmt::Display for AuditedPrefixes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefixes = self.0.iter().map(|range| match &range.start[..] {
            [] => ALL_KEYS.into(),
            prefix => String::from_utf8_lossy(prefix),
        });
        f.write_str(&prefixes.collect::<Vec<_>>().join(","))
    }
}

/// A write in progress. It is logged when this is dropped, so also if the caller does not wait for the result.
pub(crate) struct AuditedWrite<'a> {
    line: Line<'a>,
    keyspaces: &'a Keyspaces,
}

impl AuditedWrite<'_> {
    pub(crate) fn end(mut self, answer: &Result<Response>) {
        match answer {
            Ok(Response::Keys(KeyResponse::Write(WriteAnswer::Done { version, .. }, _)))
                if *version != Timestamp::ZERO =>
            {
                (self.line.result, self.line.version) = ("done", Some(*version));
            }
            Ok(_) => self.line.targets.clear(),
            Err(error) => self.line.fail(error),
        }
    }
}

impl Drop for AuditedWrite<'_> {
    fn drop(&mut self) {
        // Not earlier: the node may have learned of the keyspace only while it served this write.
        let named = self.line.keyspace.as_ref().and_then(|name| self.keyspaces.get(name));
        for Target { keys, .. } in &mut self.line.targets {
            *keys = match &named {
                Some(named) => named.keyspace.stored_range(keys),
                None => without_buckets(keys, self.keyspaces),
            };
        }
        self.line.log();
    }
}

/// A range with a bound in a hash keyspace can have any of its keys, so it grows to include all of them.
fn without_buckets(stored: &KeyRange, keyspaces: &Keyspaces) -> KeyRange {
    let KeyRange { start, end } = stored.clone();
    let at_start = keyspaces.hashing(&start);
    if stored.is_of_key() {
        let key = at_start.and_then(|keyspace| Some(keyspace.with_prefix(&keyspace.user_key(&start)?)));
        return KeyRange::of_key(&key.unwrap_or(start));
    }
    let at_end =
        end.as_ref().and_then(|end| keyspaces.hashing(end)).filter(|keyspace| keyspace.reaches_into(stored));
    KeyRange {
        start: at_start.map_or(start, |keyspace| keyspace.prefix),
        end: at_end.map_or(end, |keyspace| keyspace.range().end),
    }
}

/// Like [`AuditedWrite`], for a client of the etcd API.
pub(crate) struct AuditedEtcdWrite<'a> {
    line: Line<'a>,
    command: EtcdCommand,
}

impl AuditedEtcdWrite<'_> {
    pub(crate) fn end(mut self, answer: &Result<EtcdAnswer>) {
        match answer {
            Ok(Ok(response)) => {
                self.line.targets = write_targets::of_etcd(&self.command, Some(response));
                (self.line.result, self.line.revision) = ("done", write_targets::revision_of(response));
            }
            Ok(Err(_refusal)) => self.line.targets.clear(),
            Err(error) => self.line.fail(error),
        }
    }
}

impl Drop for AuditedEtcdWrite<'_> {
    fn drop(&mut self) {
        self.line.log();
    }
}

struct Line<'a> {
    prefixes: &'a AuditedPrefixes,
    caller: &'a Caller,
    user: String,
    keyspace: Option<KeyspaceName>,
    /// The operations that may have taken effect.
    targets: Vec<Target>,
    request: Option<RequestId>,
    result: &'static str,
    version: Option<Timestamp>,
    revision: Option<i64>,
}

impl Line<'_> {
    fn fail(&mut self, error: &Error) {
        if error.effect() == Effect::None {
            self.targets.clear();
        }
    }

    fn log(&self) {
        let is_audited =
            |target: &&Target| self.prefixes.0.iter().any(|prefix| prefix.overlaps(&target.keys));
        let parts = divided(self.targets.iter().filter(is_audited).map(Target::to_string));
        for (number, operations) in (1..).zip(&parts) {
            self.log_part(operations, (parts.len() > 1).then(|| format!("{number}/{}", parts.len())));
        }
    }

    fn log_part(&self, operations: &str, part: Option<String>) {
        info!(
            target: "audit",
            user = self.user,
            credentials = %self.caller.credentials,
            address = address(self.caller),
            keyspace = self.keyspace.as_ref().map(KeyspaceName::as_str),
            operations,
            part,
            request_id = self.request.map(|id| id.to_string()),
            result = self.result,
            // As text, because many readers of JSON round such numbers.
            version = self.version.map(|version| version.0.to_string()),
            revision = self.revision,
            "write"
        );
    }
}

/// Joins operations into one text for each line.
fn divided(operations: impl Iterator<Item = String>) -> Vec<String> {
    let mut parts: Vec<String> = Vec::new();
    for operation in operations {
        match parts.last_mut() {
            Some(last) if last.len() + operation.len() < OPERATIONS_BYTES_MAX => {
                last.extend([", ", &operation])
            }
            Some(_) | None => parts.push(operation),
        }
    }
    parts
}
