//! Detects outdated copies of a data directory. Pure: `introductions.rs` sends and answers the requests.
//!
//! A copy of a data directory has the identity of the original, and two processes with one identity must
//! never both vote. So each start of a node adds a random start id to its data directory before the node
//! sends anything, and the other nodes store the last start that they have accepted:
//! - A later start of the same directory has that id in its list.
//! - A copy of the directory without that id is outdated: the node has voted and written since.
//! - A start at another address is accepted only if the process at the old address no longer answers.
//!
//! One case is not detected: during a network partition, a copy is started on the side that cannot reach the
//! original. The nodes on that side assume that the original is down.

use serde::{Deserialize, Serialize};

use quorate_api::wire::request::Introduction;
use quorate_base::types::node::{Member, StartId};

/// Starts that a data directory stores. A node that missed more starts than these accepts any start.
pub const STARTS_MAX: usize = 256;

/// Start ids sent with each call. More than one, since the receiver may have missed the last ones.
const STARTS_SENT: usize = 4;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Start {
    /// The random id of the start.
    pub id: StartId,
    /// The node's address at that start, as `host:port`.
    pub node_address: String,
}

/// The last accepted introduction of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Introduced {
    /// The node and its addresses.
    pub member: Member,
    /// The accepted start.
    pub start: StartId,
}

/// Whether a process may run as the node that it claims to be.
#[derive(Debug, PartialEq, Eq)]
pub enum Claim<'a> {
    /// This start was accepted before.
    Accepted,
    /// The node, restarted at the same address.
    Restarted,
    /// The node at a new address, unless the process at the old address still answers.
    Moved(&'a Member),
    /// An outdated copy: the node has run with a later version of its data directory.
    Outdated(&'a Member),
}

/// Compares a process's introduction with the last accepted one, or with the member list if there is none.
pub fn check_claim<'a>(
    introduced: Option<&'a Introduced>,
    member: Option<&'a Member>,
    process: &Introduction,
) -> Claim<'a> {
    if let Some(known) = introduced {
        if process.starts.last() == Some(&known.start) {
            return Claim::Accepted;
        }
        if !process.starts.contains(&known.start) && process.starts.len() < STARTS_MAX {
            return Claim::Outdated(&known.member);
        }
    }
    match introduced.map(|known| &known.member).or(member) {
        Some(before) if before.node_address != process.member.node_address => Claim::Moved(before),
        Some(_) | None => Claim::Restarted,
    }
}

/// The start ids that a node sends with each call. Starts at an earlier address are left out: until the
/// others have accepted the new address, a copy there would be taken for the original.
pub fn recent_starts(starts: &[Start]) -> Vec<StartId> {
    let Some(last) = starts.last() else {
        return Vec::new();
    };
    let here = starts.iter().rev();
    let here = here.take_while(|start| start.node_address == last.node_address);
    here.take(STARTS_SENT).map(|start| start.id).collect()
}

/// The node's address before it moved to the present one.
pub fn earlier_address(starts: &[Start]) -> Option<&str> {
    let last = starts.last()?;
    let mut before = starts.iter().rev();
    let before = before.find(|start| start.node_address != last.node_address)?;
    Some(&before.node_address)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::{ClusterId, Incarnation, NodeId};

    fn member(address: &str) -> Member {
        Member {
            id: NodeId(1),
            incarnation: Incarnation([1; 16]),
            name: "n1".into(),
            node_address: address.into(),
            client_address: String::new(),
        }
    }

    fn process(address: &str, starts: &[u64]) -> Introduction {
        Introduction {
            cluster: ClusterId([7; 16]),
            member: member(address),
            starts: starts.iter().copied().map(StartId).collect(),
            dry_run: false,
            addresses_hash: 0,
        }
    }

    #[test]
    fn a_later_start_is_accepted_and_an_outdated_copy_is_not() {
        let known = Introduced { member: member("a:1"), start: StartId(5) };
        let judged = |address, starts: &[u64]| check_claim(Some(&known), None, &process(address, starts));
        assert_eq!(judged("a:1", &[4, 5]), Claim::Accepted);
        assert_eq!(judged("a:1", &[4, 5, 6]), Claim::Restarted);
        assert_eq!(judged("b:1", &[4, 5, 6]), Claim::Moved(&known.member));
        for address in ["a:1", "b:1"] {
            assert_eq!(judged(address, &[4, 6]), Claim::Outdated(&known.member));
        }
        let many: Vec<u64> = (10..).take(STARTS_MAX).collect();
        assert_eq!(judged("a:1", &many), Claim::Restarted, "too many starts to detect a copy");
    }

    #[test]
    fn without_an_introduction_the_address_in_the_member_list_is_compared() {
        let known = member("a:1");
        let judged = |known, address| check_claim(None, known, &process(address, &[1]));
        assert_eq!(judged(Some(&known), "a:1"), Claim::Restarted);
        assert_eq!(judged(Some(&known), "b:1"), Claim::Moved(&known));
        assert_eq!(judged(None, "b:1"), Claim::Restarted);
    }

    #[test]
    fn only_starts_at_the_present_address_are_sent() {
        let start = |(id, address): (u64, &str)| Start { id: StartId(id), node_address: address.into() };
        let starts = [(1, "a:1"), (2, "a:1"), (3, "b:1"), (4, "b:1")].map(start);
        assert_eq!(recent_starts(&starts), [StartId(4), StartId(3)]);
        assert_eq!(earlier_address(&starts), Some("a:1"));
        assert_eq!(recent_starts(&starts[..2]), [StartId(2), StartId(1)]);
        assert_eq!(earlier_address(&starts[..2]), None);
        assert_eq!(recent_starts(&[]), []);
    }
}
