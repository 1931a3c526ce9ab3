//! Selects nodes by name or id, and names them in text.

use clap::Args;

use quorate_api::wire::request::OverviewQuery;
use quorate_base::types::NodeId;
use quorate_base::types::command::shell_word;
use quorate_base::types::node::Member;
use quorate_base::types::node_names::NodeNames;
use quorate_base::types::overview::Overview;
use quorate_client::Admin;
use quorate_client::admin::ClusterStatus;

use crate::commands::admin::cluster::NODE_DEADLINE;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::text;

/// How the command selects nodes.
#[derive(Debug, Clone, Copy, Args)]
pub struct NodeArgs {
    /// Nodes are given by ID, such as n4, never by name
    #[arg(long)]
    id: bool,
}

/// The members of the cluster.
#[derive(Debug, Default)]
pub(crate) struct Nodes {
    members: Vec<Member>,
    names: NodeNames,
}

impl Nodes {
    fn new(members: Vec<Member>) -> Nodes {
        Nodes { names: NodeNames::of(&members), members }
    }

    /// Loads the members from placement or, if it does not answer, from any node.
    pub(crate) async fn ask(admin: &Admin, context: &Context) -> Result<Nodes, Failure> {
        let each = context.timeout().min(NODE_DEADLINE);
        let query = OverviewQuery::default();
        if let Ok(overview) = admin.overview(query, Some(each)).await {
            return Ok(Nodes::listed(&overview));
        }
        Ok(Nodes::new(admin.status(None).await?.members))
    }

    /// The members as listed by placement.
    pub(crate) fn listed(overview: &Overview) -> Nodes {
        let members = overview.nodes.iter().map(|node| node.member.clone());
        Nodes::new(members.collect())
    }

    /// The nodes that answered, and the members that they reported.
    pub(crate) fn seen(cluster: &ClusterStatus) -> Nodes {
        let answered = cluster.nodes.values().map(|status| &status.member);
        let silent = cluster.silent.values().map(|(member, _)| member);
        Nodes::new(answered.chain(silent).cloned().collect())
    }

    /// The node with the name `word`, or else with that id. Fails if `word` is the name of one node and the
    /// id of another.
    pub(crate) fn find(&self, word: &str, args: NodeArgs) -> Result<NodeId, Failure> {
        let id = text::decode_node(word);
        if args.id
            && let Err(reason) = id
        {
            return Err(Failure::bad_input(reason));
        }
        let is_meant = |member: &&Member| !args.id && member.name == word;
        let with_id = self.members.iter().filter(|member| id == Ok(member.id));
        let mut meant: Vec<&Member> = self.members.iter().filter(is_meant).chain(with_id).collect();
        meant.sort_by_key(|member| member.id);
        meant.dedup_by_key(|member| member.id);
        match meant[..] {
            [member] => Ok(member.id),
            [] => Err(Failure::not_found(format!(
                "node {word} does not exist; nothing was changed; existing nodes: {}",
                list(self.members.iter())
            ))),
            _ => Err(Failure::bad_input(format!(
                "{word} is ambiguous: {}; nothing was changed; use --id with the ID of the node",
                list(meant.iter().copied())
            ))),
        }
    }

    /// Like [`Nodes::find`], but a name selects all nodes that have it: one with a new disk, and its former member.
    pub(crate) fn find_all(&self, word: &str, args: NodeArgs) -> Result<Vec<NodeId>, Failure> {
        let named = self.members.iter().filter(|member| !args.id && member.name == word);
        let named: Vec<NodeId> = named.map(|member| member.id).collect();
        let is_id_of_other = self.with_id(word).is_some_and(|member| member.name != word);
        match named.is_empty() || is_id_of_other {
            true => Ok(vec![self.find(word, args)?]),
            false => Ok(named),
        }
    }

    /// Whether `word` is valid and selects no node.
    pub(crate) fn lacks(&self, word: &str, args: NodeArgs) -> bool {
        let selects_no_name = match args.id {
            true => text::decode_node(word).is_ok(),
            false => self.members.iter().all(|member| member.name != word),
        };
        selects_no_name && self.with_id(word).is_none()
    }

    fn with_id(&self, word: &str) -> Option<&Member> {
        let id = text::decode_node(word).ok()?;
        self.members.iter().find(|member| member.id == id)
    }

    pub(crate) fn name(&self, id: NodeId) -> Option<&str> {
        self.members.iter().find(|member| member.id == id).map(|member| member.name.as_str())
    }

    /// The name of a node, with its id if the name is ambiguous.
    pub(crate) fn shown(&self, id: NodeId) -> String {
        self.names.shown(id)
    }

    pub(crate) fn all_shown(&self, ids: &[NodeId]) -> String {
        ids.iter().map(|id| self.shown(*id)).collect::<Vec<_>>().join(", ")
    }

    /// The words that select these nodes in a command: their names, or ids if one name would not do.
    pub(crate) fn arguments(&self, ids: &[NodeId]) -> String {
        let word =
            |id: &NodeId| self.names.unambiguous(*id).filter(|name| !name.starts_with('-')).map(shell_word);
        match ids.iter().map(word).collect::<Option<Vec<String>>>() {
            Some(names) => names.join(" "),
            None => ids.iter().fold("--id".to_owned(), |words, id| format!("{words} {id}")),
        }
    }

    /// The option `--node` that selects a node in a command.
    pub(crate) fn node_option(&self, id: NodeId) -> String {
        let words = self.arguments(&[id]);
        match words.strip_prefix("--id ") {
            Some(id) => format!("--id --node {id}"),
            None => format!("--node {words}"),
        }
    }

    /// See [`NodeNames::in_text`].
    pub(crate) fn in_text(&self, text: &str) -> String {
        self.names.in_text(text)
    }

    /// Like [`Nodes::in_text`], for the message of an error.
    pub(crate) fn in_error(&self, error: impl Into<Failure>) -> Failure {
        let failure = error.into();
        Failure { message: failure.message.map(|message| self.in_text(&message)), ..failure }
    }
}

/// With names and ids, since a command takes both.
fn list<'a>(members: impl Iterator<Item = &'a Member>) -> String {
    let both = |member: &Member| match text::shown(member.name.as_bytes()) {
        name if name == member.id.to_string() => name,
        name => format!("{name} (ID {})", member.id),
    };
    members.map(both).collect::<Vec<String>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::Incarnation;

    fn nodes(names: &[&str]) -> Nodes {
        let members = (1..).zip(names).map(|(id, name)| Member {
            id: NodeId(id),
            incarnation: Incarnation([id as u8; 16]),
            name: (*name).to_owned(),
            node_address: String::new(),
            client_address: String::new(),
        });
        Nodes::new(members.collect())
    }

    fn find(names: &[&str], word: &str, id: bool) -> Result<u64, String> {
        let found = nodes(names).find(word, NodeArgs { id });
        found.map(|node| node.0).map_err(|error| error.to_string())
    }

    #[test]
    fn nodes_are_found_by_name_or_by_id() {
        let names = ["alpha", "beta", "7"];
        assert_eq!(find(&names, "beta", false), Ok(2));
        assert_eq!(find(&names, "n2", false), Ok(2));
        assert_eq!(find(&names, "2", false), Ok(2));
        assert_eq!(find(&names, "7", false), Ok(3));
        assert_eq!(find(&["n1", "n2"], "n2", false), Ok(2));
        let unknown = find(&names, "n0", false).unwrap_err();
        assert_eq!(
            unknown,
            "node n0 does not exist; nothing was changed; existing nodes: alpha (ID n1), beta (ID n2), 7 (ID n3)"
        );
    }

    #[test]
    fn an_ambiguous_node_is_refused_unless_id_is_given() {
        let names = ["n0", "n1", "twin", "twin"];
        let message = find(&names, "n1", false).unwrap_err();
        assert_eq!(
            message,
            "n1 is ambiguous: n0 (ID n1), n1 (ID n2); nothing was changed; use --id with the ID of the node"
        );
        assert_eq!(find(&names, "n1", true), Ok(1));
        assert_eq!(find(&names, "n2", true), Ok(2));
        assert_eq!(find(&names, "n0", false), Ok(1));
        assert!(find(&names, "twin", false).unwrap_err().contains("twin (ID n3), twin (ID n4)"));
        assert!(find(&names, "twin", true).unwrap_err().contains("is not a node id"));

        let suggested = [1, 2, 3].map(|id| nodes(&names).arguments(&[NodeId(id)]));
        assert_eq!(suggested, ["n0", "--id n2", "--id n3"]);
    }
}
