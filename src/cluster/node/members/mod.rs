//! This node's identity, and the other nodes of the cluster.
//!
//! | file | purpose |
//! |---|---|
//! | `initial_nodes.rs`, `layout.rs` | the nodes that form a cluster; its first groups and shard (pure) |
//! | `formation.rs`, `formation_refusal.rs` | how the initial nodes agree on a list; why they cannot (pure) |
//! | `starts.rs` | detects outdated copies of a data directory (pure) |
//! | `saved_list.rs` | a list in a checksummed file |
//! | `roster.rs` | the members after the last recovery |
//! | `read_only_nodes.rs` | the nodes that may have only read replicas |
//! | `member_list.rs` | the known nodes and their addresses |
//! | `identity_file.rs` | the format of the identity file (pure) |
//! | `identity.rs` | the data directory: its lock and the identity of the node |
//! | `access.rs` | the users and roles that this node enforces |
//! | `standby.rs` | whether the cluster is a standby |
//! | `closure.rs` | whether the cluster is closed for the promotion of its standby |
//! | `introductions.rs` | announces this node's address and start to the other nodes |
//! | `formation_driver.rs` | forms the cluster at the first start |
//! | `founding.rs` | keeps a node that has lost its disk from founding a second cluster |
//! | `joining.rs` | joins an existing cluster |
//! | `auto_join.rs` | searches for the cluster, and then joins or forms it |
//! | `releases.rs` | refuses to start beside a node of a release that is too old |

pub mod initial_nodes;
pub mod layout;
pub mod formation_refusal;
pub mod formation;
pub mod starts;
pub(in crate::node) mod saved_list;
pub mod roster;
pub mod read_only_nodes;
pub mod member_list;
pub mod identity_file;
pub mod identity;
pub mod access;
pub mod standby;
pub mod closure;
pub mod introductions;
pub mod formation_driver;
pub mod founding;
pub mod joining;
pub mod auto_join;
pub mod releases;
