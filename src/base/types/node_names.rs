//! Nodes in text for people. Pure.
//!
//! The texts of placement and the errors of nodes have ids: they are stored, scripts read them, and nodes of earlier releases
//! write them too. So commands and the console replace the ids only when they show such a text.

use std::collections::BTreeMap;

use crate::types::id::NodeId;
use crate::types::node::Member;

/// In the texts of placement, a key or a keyspace follows these words. It may look like an id.
const BEFORE_KEYS: [&str; 3] = ["at", "key:", "keyspace"];

/// The names of the members of a cluster.
#[derive(Debug, Clone, Default)]
pub struct NodeNames(BTreeMap<NodeId, String>);

impl NodeNames {
    pub fn of<'a>(members: impl IntoIterator<Item = &'a Member>) -> NodeNames {
        let members = members.into_iter().filter(|member| !member.is_removed());
        NodeNames(members.map(|member| (member.id, member.name.clone())).collect())
    }

    /// The name of a node, unless that is also the name or the id of another one.
    pub fn unambiguous(&self, id: NodeId) -> Option<&str> {
        let name = self.0.get(&id)?;
        let as_id = decode_id(name).or(name.parse().ok().map(NodeId));
        let mut others = self.0.iter().filter(|(other, _)| **other != id);
        if others.any(|(other, other_name)| other_name == name || Some(*other) == as_id) {
            return None;
        }
        Some(name)
    }

    /// The name of a node, with its id if the name is ambiguous. A node that is no member has only an id.
    pub fn shown(&self, id: NodeId) -> String {
        match self.0.get(&id) {
            Some(name) if self.unambiguous(id).is_some() => name.escape_debug().to_string(),
            Some(name) => format!("{} (ID {id})", name.escape_debug()),
            None if self.0.values().any(|name| decode_id(name) == Some(id)) => format!("ID {id}"),
            None => id.to_string(),
        }
    }

    /// Replaces the ids in a text of placement or of a node. Commands in backticks stay as they are. Names can look like ids,
    /// so a text must be converted only once.
    pub fn in_text(&self, text: &str) -> String {
        let parts = text.split('`').enumerate();
        let parts =
            parts.map(|(index, part)| if index % 2 == 0 { self.in_prose(part) } else { part.to_owned() });
        parts.collect::<Vec<_>>().join("`")
    }

    fn in_prose(&self, text: &str) -> String {
        let mut words = text.split(' ').peekable();
        let mut shown: Vec<String> = Vec::new();
        while let Some(word) = words.next() {
            let is_key = shown.last().is_some_and(|last| BEFORE_KEYS.contains(&last.trim_start_matches('(')));
            let bare = word.trim_start_matches('(').trim_end_matches([',', ';', ':', ')', '\n']);
            let Some(id) = decode_id(bare).filter(|_| !is_key) else {
                shown.push(word.to_owned());
                continue;
            };

            // The form of `Member::label`, which keeps the name of a node after its removal.
            let name = match words.next_if(|next| next.starts_with('(') && next.ends_with(')')) {
                Some(label) if !self.0.contains_key(&id) => {
                    format!("{} (ID {id})", label.trim_matches(['(', ')']))
                }
                Some(_) | None => self.shown(id),
            };
            shown.push(word.replacen(bare, &name, 1));
        }
        shown.join(" ")
    }
}

fn decode_id(word: &str) -> Option<NodeId> {
    word.strip_prefix('n')?.parse().ok().map(NodeId)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_become_names_but_keys_labels_addresses_and_commands_stay() {
        let names = [(1, "n1"), (2, "twin"), (3, "twin"), (8, "n5"), (12, "n4"), (15, "n8")];
        let names = NodeNames(names.map(|(id, name)| (NodeId(id), name.to_owned())).into());
        for (text, expected) in [
            ("move r8 from n1 to n12 (n8 is dead)", "move r8 from n1 to n4 (n5 is dead)"),
            ("n2, n15; n4: n9", "twin (ID n2), n8 (ID n15); ID n4: n9"),
            ("n12 (n4) stopped reporting", "n4 stopped reporting"),
            ("n9 (old) was removed", "old (ID n9) was removed"),
            ("n8: run `quorate node drain --id n8 `", "n5: run `quorate node drain --id n8 `"),
        ] {
            assert_eq!(names.in_text(text), expected);
        }

        for text in ["split at n8 (keyspace n8 must", "label host=n8", "n8:7400: refused"] {
            assert_eq!(names.in_text(text), text);
        }
    }
}
