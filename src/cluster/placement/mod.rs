//! Placement: records nodes, shards, rules and operators, and decides on which nodes the replicas and leaders
//! of shards are. A separate Raft group replicates its state. Reads and writes of keys do not depend on it.
//!
//! The replicated state is in [`state`]. The leader of placement's group collects the nodes' reports in
//! [`observed`] and combines both into a [`view`] of the cluster at one moment. From a view, the thresholds
//! of the [`policy`](quorate_base::types::policy) and the placement [`Rule`](quorate_base::types::rule::Rule)s, the [`mod@plan`] derives
//! operators. Each operator is recorded and then carried out step by step by the leader of its shard. One
//! [`round`] of scheduling does all of this; it repeats every second and keeps no derived data.

pub mod state;
pub mod machine;
pub mod average;
pub mod node;
pub mod shard;
pub mod operator;
pub mod read_only;
pub mod view;
pub mod plan;
pub mod manual_operators;
mod report_history;
mod new_members;
pub mod observed;
pub mod node_removal;
pub mod shortage;
pub mod features;
pub mod limits;
pub mod access;
pub mod certified;
mod operator_end;
pub mod round;
pub mod overview;

pub use machine::{PlacementMachine, PlacementReader, replicas, seed};
pub use node::NodeView;
pub use plan::{explain, plan};
pub use quorate_base::types::placement::{PlacementAnswer, PlacementCommand};
pub use shard::ShardView;
pub use state::PlacementState;
pub use view::View;
