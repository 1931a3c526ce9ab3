//! Compares the replicas of the groups that this node leads, and rebuilds diverged replicas of this node.
//!
//! **Comparison.** Every few seconds the leader compares the rolling hashes of all replicas at one log
//! position. That costs one call for each follower, and finds any replica that has ever applied something
//! else. In addition, a slow scrub (`scrub.rs`) compares the stored data itself, one page of keys at a time
//! and everything at most once an hour. That finds data damaged on the disk, even if it cannot be read at all. Both
//! run as long as the node does; after a restart the scrub continues from the last saved key.
//!
//! **Rebuilding.** A diverged replica stops serving at once, and its node logs and counts that. Then the node
//! replaces the replica in steps and retries each step until it succeeds: the replica gives up the
//! leadership, is removed from the group, and the others fill a new replica on the same node. The replica is
//! removed only when the others can continue without it; until then it votes and keeps its log. A mark in the
//! engine makes the rebuilding continue after a crash.
//!
//! **Invariant.** All replicas have the same rolling hash at the same position (`shard/rolling_hash.rs`). A
//! quarantined replica answers no read, accepts no write, does not stand for election, sends no snapshot, and
//! never returns to service.
//!
//! | file | purpose |
//! |---|---|
//! | `comparison.rs` | decides which replica has diverged, and when it may be removed (pure) |
//! | `rounds.rs`, `retries.rs` | decide what is scrubbed next, and when a rebuilding step is due (pure) |
//! | `audit.rs` | finds contradictions between the log and the engine of a stopped node (pure) |
//! | `pace.rs` | limits the processor time of scrubbing on a busy node |
//! | `checks.rs` | answers checks of this node's replicas, and quarantines them |
//! | `driver.rs`, `scrub.rs` | the tasks that compare rolling hashes and stored data |
//! | `rebuild.rs` | the task that rebuilds quarantined replicas |

pub mod comparison;
pub mod rounds;
pub mod retries;
pub mod audit;
mod pace;
pub mod checks;
pub mod driver;
mod scrub;
mod rebuild;

pub use driver::{Options, SelfCheck};
