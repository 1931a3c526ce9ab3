//! When a cluster stops accepting certificates without a user, which have all keys as the caller `certified`. Pure.
//!
//! The change that stores the first user also refuses them, so that a misspelled name gets no keys. A cluster whose users an earlier
//! release has stored refuses them when its last node is upgraded. Neither happens after an administrator has accepted them, or while
//! a node has `--accept-certified`.

use std::collections::BTreeSet;

use quorate_api::error::{Error, Result};
use quorate_api::wire::convert::access::{decode_table, keeps_certified};
use quorate_base::types::access::{AccessChange, AccessTable, AccessUser};
use quorate_base::types::placement::PlacementCommand;
use quorate_base::types::report::CLOSED_ACCESS_FEATURE_LEVEL;

use crate::placement::observed::ObservedState;
use crate::placement::state::PlacementState;
use crate::placement::{access, features};

/// The names in one refusal.
const NAMED_MAX: usize = 20;

/// The first user of the cluster, if these changes create it and must therefore refuse certificates without a user.
pub fn closing_user<'a>(
    changes: &'a [AccessChange],
    state: &PlacementState,
    observed: &ObservedState,
) -> Option<&'a AccessUser> {
    open_by_default(state, observed).filter(|table| table.users.is_empty())?;
    changes.iter().find_map(|change| match change {
        AccessChange::PutUser(user) => Some(user),
        AccessChange::DeleteUser(_)
        | AccessChange::PutRole(_)
        | AccessChange::DeleteRole(_)
        | AccessChange::AcceptCertified(_) => None,
    })
}

/// Refuses a first user that would lock out running clients. `connected` has the names of each of their certificates.
pub fn check_connected(user: &AccessUser, connected: &[Vec<String>]) -> Result<()> {
    let others = connected.iter().filter(|names| !names.iter().any(|name| user.certificates.contains(name)));
    let names: BTreeSet<&str> =
        others.map(|names| names.first().map_or("(no name)", String::as_str)).collect();
    if names.is_empty() {
        return Ok(());
    }

    let mut named: Vec<&str> = names.iter().copied().take(NAMED_MAX).collect();
    if names.len() > NAMED_MAX {
        named.push("...");
    }
    let reason = format!(
        "with its first user, the cluster would refuse these connected certificates, which have no user: {}; to accept them until \
         they have users, first run `quorate user create certified`; to refuse them, first run `quorate user delete certified`",
        named.join(", ")
    );
    Err(Error::invalid("put_user", reason))
}

/// Refuses certificates without a user in a cluster that has users, once all its nodes are upgraded.
pub fn closing_after_upgrade(state: &PlacementState, observed: &ObservedState) -> Option<PlacementCommand> {
    if features::lowest(state, observed) < CLOSED_ACCESS_FEATURE_LEVEL {
        return None;
    }
    open_by_default(state, observed).filter(AccessTable::has_had_users)?;
    access::command(vec![AccessChange::AcceptCertified(false)], state).ok()
}

/// The table, if it accepts certificates without a user although no administrator has asked for that.
fn open_by_default(state: &PlacementState, observed: &ObservedState) -> Option<AccessTable> {
    let table = decode_table(state.access()).ok().filter(|table| table.accepts_certified)?;
    let has_option = state.members().any(|member| observed.accepts_certified(member.id));
    if has_option || keeps_certified(state.access()) { None } else { Some(table) }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use quorate_base::types::node::Member;
    use quorate_base::types::report::{NodeReport, Report};
    use quorate_base::types::{Incarnation, NodeId};

    fn shop() -> AccessUser {
        AccessUser {
            name: "shop".parse().unwrap(),
            roles: Vec::new(),
            tokens: Vec::new(),
            certificates: vec!["shop".to_owned()],
            password: None,
            change: 0,
        }
    }

    /// Two nodes, after these changes.
    fn state_after(changes: &[AccessChange]) -> PlacementState {
        let members = [1, 2].map(|id| Member {
            name: format!("n{id}"),
            ..Member::removed(NodeId(id), Incarnation([id as u8; 16]))
        });
        let mut state = PlacementState::formed(members.to_vec(), Vec::new(), 100);
        for change in changes {
            state.apply(access::command(vec![change.clone()], &state).unwrap());
        }
        state
    }

    /// Takes the feature level of each node that has reported, and whether it has `--accept-certified`.
    fn observed(nodes: &[(u32, bool)]) -> ObservedState {
        let mut observed = ObservedState::new(Duration::ZERO);
        for (id, &(feature_level, accepts_certified)) in (1..).zip(nodes) {
            let node = NodeReport { node: NodeId(id), feature_level, ..NodeReport::default() };
            observed.record_report(&Report { node, accepts_certified, ..Report::default() }, Duration::ZERO);
        }
        observed
    }

    #[test]
    fn the_first_user_closes_a_cluster_unless_an_administrator_has_opened_it() {
        let create = [AccessChange::PutUser(shop())];
        let closes = |before: &[AccessChange], nodes: &[(u32, bool)]| {
            closing_user(&create, &state_after(before), &observed(nodes)).is_some()
        };
        assert!(closes(&[], &[(11, false)]));
        assert!(!closes(&[], &[(11, false), (11, true)]));
        assert!(!closes(&[AccessChange::AcceptCertified(true)], &[(11, false)]));
        assert!(!closes(&create, &[(11, false), (10, false)]), "the upgrade closes it");
    }

    #[test]
    fn a_cluster_with_users_closes_when_its_last_node_is_upgraded() {
        let create = AccessChange::PutUser(shop());
        let upgraded = [(11, false), (11, false)];
        let closes = |changes: &[AccessChange], nodes: &[(u32, bool)]| {
            closing_after_upgrade(&state_after(changes), &observed(nodes)).is_some()
        };
        let with_user = [create.clone()];
        assert!(closes(&with_user, &upgraded));
        assert!(closes(&[create.clone(), AccessChange::DeleteUser(shop().name)], &upgraded));

        assert!(!closes(&[], &upgraded));
        assert!(!closes(&with_user, &[(11, false)]));
        assert!(!closes(&with_user, &[(11, false), (10, false)]));
        assert!(!closes(&with_user, &[(11, false), (11, true)]));
        assert!(!closes(&[AccessChange::AcceptCertified(true), create], &upgraded));
    }

    #[test]
    fn a_refusal_names_the_certificates_that_the_first_user_does_not_list() {
        let own = vec!["spiffe://a/shop".to_owned(), "shop".to_owned()];
        assert_eq!(check_connected(&shop(), std::slice::from_ref(&own)), Ok(()));
        let refusal = check_connected(&shop(), &[own, vec!["shpo".to_owned()]]).unwrap_err().to_string();
        assert!(refusal.contains("which have no user: shpo; "), "{refusal}");
    }
}
