//! The headers of calls between nodes, which name the sender and the receiver. Pure.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};

use tonic::metadata::{AsciiMetadataValue, MetadataMap};

use quorate_base::types::node::{Identity, Member, StartId};
use quorate_base::types::report::RELEASE_MIN;
use quorate_base::types::{ClusterId, Incarnation, NodeId};

use crate::error::{Error, Result};

/// Marks a forwarded request. Ignored on the client port.
pub const FORWARDED_HEADER: &str = "quorate-forwarded";
const CLUSTER_HEADER: &str = "quorate-cluster";
const TO_HEADER: &str = "quorate-to";
const INCARNATION_HEADER: &str = "quorate-incarnation";
const FROM_HEADER: &str = "quorate-from";
const STARTS_HEADER: &str = "quorate-starts";

/// The identity of this node. It is set once, when the cluster has formed. Until then, the node answers only
/// Form and Join. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct IdentityCell(Arc<Known>);

#[derive(Debug, Default)]
struct Known {
    identity: OnceLock<Identity>,
    /// The value of [`STARTS_HEADER`].
    starts: OnceLock<String>,
    /// The current start of each known node. Calls of other processes with its identity are rejected.
    introduced: RwLock<HashMap<NodeId, StartId>>,
    /// Nodes that were removed from the cluster. All their calls are rejected.
    removed: RwLock<HashSet<NodeId>>,
    /// Nodes that run a release from before [`RELEASE_MIN`]. Calls from and to them are rejected.
    outdated: RwLock<HashSet<NodeId>>,
}

impl IdentityCell {
    /// An identity that is not set yet.
    pub fn new() -> IdentityCell {
        IdentityCell::default()
    }

    /// An identity that is set.
    pub fn of(identity: Identity) -> IdentityCell {
        let cell = IdentityCell::default();
        let _ = cell.0.identity.set(identity);
        cell
    }

    /// The identity; `None` while the cluster forms.
    pub fn get(&self) -> Option<Identity> {
        self.0.identity.get().copied()
    }

    /// Sets the identity. If one is set already, returns that one as an error.
    pub fn set(&self, identity: Identity) -> Result<(), Identity> {
        let set = self.0.identity.set(identity);
        set.map_err(|_| self.get().unwrap_or(identity))
    }

    /// Sets the starts of the data directory that this node sends with its calls. Later calls have no effect.
    pub fn prove_with(&self, starts: &[StartId]) {
        let starts: Vec<String> = starts.iter().map(ToString::to_string).collect();
        let _ = self.0.starts.set(starts.join(","));
    }

    /// Sets the current start of another node. [`IdentityCell::check_start`] then rejects processes without
    /// it.
    pub fn introduce(&self, node: NodeId, start: StartId) {
        let introduced = self.0.introduced.write();
        let mut introduced = introduced.unwrap_or_else(PoisonError::into_inner);
        introduced.insert(node, start);
    }

    /// Makes [`IdentityCell::check_start`] reject all processes of a node.
    pub fn remove(&self, node: NodeId) {
        self.0.removed.write().unwrap_or_else(PoisonError::into_inner).insert(node);
    }

    /// Records whether a node runs a release from before [`RELEASE_MIN`]. Returns whether that is new.
    pub fn set_outdated(&self, node: NodeId, is_outdated: bool) -> bool {
        let mut outdated = self.0.outdated.write().unwrap_or_else(PoisonError::into_inner);
        if is_outdated { outdated.insert(node) } else { outdated.remove(&node) }
    }

    /// Rejects a call from or to such a node. It would misunderstand requests, and cannot apply all entries.
    pub fn check_release(&self, node: NodeId) -> Result<()> {
        if !self.0.outdated.read().unwrap_or_else(PoisonError::into_inner).contains(&node) {
            return Ok(());
        }
        let reason = format!(
            "it runs a release from before {RELEASE_MIN}; stop it, and start quorate {} with the same options",
            env!("CARGO_PKG_VERSION")
        );
        Err(Error::unavailable(node, reason))
    }

    /// The headers for calls from this node, `from`, to `to`.
    pub fn headers(&self, from: &Identity, to: &Member) -> MetadataMap {
        let mut headers = headers(from, to);
        let starts = self.0.starts.get();
        if let Some(starts) = starts.and_then(|it| AsciiMetadataValue::try_from(it.as_str()).ok()) {
            headers.insert(STARTS_HEADER, starts);
        }
        headers
    }

    /// Rejects a call if `sender` was removed or is outdated, or another process has its identity now. Accepts other calls
    /// without starts, which a node sends until it has recorded its start.
    pub fn check_start(&self, headers: &MetadataMap, sender: NodeId) -> Result<()> {
        if self.0.removed.read().unwrap_or_else(PoisonError::into_inner).contains(&sender) {
            return Err(Error::unavailable(sender, "the calling node was removed from the cluster"));
        }
        self.check_release(sender)?;
        let introduced = self.0.introduced.read();
        let introduced = introduced.unwrap_or_else(PoisonError::into_inner);
        let (Some(start), Some(starts)) = (introduced.get(&sender), headers.get(STARTS_HEADER)) else {
            return Ok(());
        };
        let start = start.to_string();
        let mut starts = starts.as_bytes().split(|byte| *byte == b',');
        match starts.any(|known| known == start.as_bytes()) {
            true => Ok(()),
            false => Err(Error::unavailable(
                sender,
                "the calling process is not known yet, and another process may use this node id; retry",
            )),
        }
    }
}

fn headers(from: &Identity, to: &Member) -> MetadataMap {
    let mut headers = MetadataMap::with_capacity(6);
    let mut insert = |name: &'static str, value: String| {
        let value = AsciiMetadataValue::try_from(value).expect("digits are ASCII");
        headers.insert(name, value);
    };
    insert(CLUSTER_HEADER, from.cluster.to_string());
    insert(TO_HEADER, to.id.0.to_string());
    insert(INCARNATION_HEADER, to.incarnation.to_string());
    insert(FROM_HEADER, from.node.0.to_string());
    headers
}

/// Checks that a call is for `me`. Returns the sender.
pub fn check(headers: &MetadataMap, me: &Identity) -> Result<NodeId> {
    if !headers.contains_key(CLUSTER_HEADER) {
        let reason = "this is the port for other nodes; use the one for clients, 7400 by default";
        return Err(Error::invalid("address", reason));
    }
    let expected = ClusterId(hex(headers, CLUSTER_HEADER)?);
    if expected != me.cluster {
        return Err(Error::WrongCluster { expected, actual: me.cluster });
    }
    let expected = NodeId(number(headers, TO_HEADER)?);
    let expected_incarnation = Incarnation(hex(headers, INCARNATION_HEADER)?);
    let is_me = expected == me.node && expected_incarnation == me.incarnation;
    if !is_me {
        return Err(Error::WrongNode {
            expected,
            expected_incarnation,
            actual: me.node,
            actual_incarnation: me.incarnation,
        });
    }
    sender(headers)
}

/// The node that sent the call, according to its headers.
pub fn sender(headers: &MetadataMap) -> Result<NodeId> {
    Ok(NodeId(number(headers, FROM_HEADER)?))
}

fn text<'a>(headers: &'a MetadataMap, name: &'static str) -> Result<&'a str> {
    let value = headers.get(name).and_then(|value| value.to_str().ok());
    value.ok_or_else(|| Error::invalid(name, "this header is required in calls between nodes"))
}

fn number(headers: &MetadataMap, name: &'static str) -> Result<u64> {
    let text = text(headers, name)?;
    text.parse().map_err(|_| Error::invalid(name, format!("{text:?} is not a number")))
}

fn hex(headers: &MetadataMap, name: &'static str) -> Result<[u8; 16]> {
    let text = text(headers, name)?;
    let number = (text.len() == 32).then(|| u128::from_str_radix(text, 16).ok());
    let number = number
        .flatten()
        .ok_or_else(|| Error::invalid(name, format!("{text:?} is not 32 hexadecimal digits")))?;
    Ok(number.to_be_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(cluster: u8, node: u64, incarnation: u8) -> Identity {
        Identity {
            cluster: ClusterId([cluster; 16]),
            node: NodeId(node),
            incarnation: Incarnation([incarnation; 16]),
        }
    }

    fn member(identity: &Identity) -> Member {
        Member {
            id: identity.node,
            incarnation: identity.incarnation,
            name: String::new(),
            node_address: String::new(),
            client_address: String::new(),
        }
    }

    #[test]
    fn only_the_named_receiver_accepts_a_call() {
        let (from, to) = (identity(1, 1, 1), identity(1, 2, 0xa2));
        let headers = headers(&from, &member(&to));
        assert_eq!(check(&headers, &to), Ok(NodeId(1)));
        for other in [identity(1, 3, 0xa2), identity(1, 2, 3)] {
            assert!(matches!(check(&headers, &other), Err(Error::WrongNode { .. })));
        }
        let other = check(&headers, &identity(9, 2, 0xa2));
        assert!(matches!(other, Err(Error::WrongCluster { .. })));
        assert!(matches!(check(&MetadataMap::new(), &to), Err(Error::Invalid { .. })));
    }

    /// A copy of a data directory has the same identity but lacks the later starts.
    #[test]
    fn a_process_without_the_current_start_is_rejected() {
        let (from, to) = (identity(1, 1, 1), identity(1, 2, 2));
        let sent_by = |starts: &[u64]| {
            let cell = IdentityCell::of(from);
            let starts: Vec<StartId> = starts.iter().copied().map(StartId).collect();
            cell.prove_with(&starts);
            cell.headers(&from, &member(&to))
        };
        let receiver = IdentityCell::of(to);
        let accepts = |headers: &MetadataMap| receiver.check_start(headers, from.node).is_ok();
        assert!(accepts(&sent_by(&[5])));
        receiver.introduce(from.node, StartId(5));
        assert!(accepts(&sent_by(&[5])));
        assert!(accepts(&sent_by(&[4, 5, 6])), "the node was restarted");
        assert!(!accepts(&sent_by(&[4, 7])));
        let without_starts = headers(&from, &member(&to));
        assert!(accepts(&without_starts));
        receiver.remove(from.node);
        assert!(!accepts(&sent_by(&[5])) && !accepts(&without_starts));
    }

    #[test]
    fn an_identity_is_set_once() {
        let cell = IdentityCell::new();
        assert_eq!(cell.get(), None);
        assert_eq!(cell.set(identity(1, 1, 1)), Ok(()));
        assert_eq!(cell.clone().set(identity(1, 2, 2)), Err(identity(1, 1, 1)));
        assert_eq!(cell.get(), Some(identity(1, 1, 1)));
    }
}
