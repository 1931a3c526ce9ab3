//! Recovers a cluster in place after the permanent loss of a majority.
//!
//! A group without a majority is never revived. Instead, **new shards take over its keys** from the best surviving replica,
//! on that replica's node, each with a single voter. Placement then adds replicas as usual. Because the new groups have new
//! ids, no term, vote or entry of a lost node can ever reach them.
//!
//! The node that receives the request coordinates:
//!
//! 1. **Survey** all members. Exactly the lost nodes must be silent, for every survivor and for the caller.
//! 2. **Plan** by key range. The administrator confirms the id of the plan. Nothing is changed up to here.
//! 3. **Fence**: every survivor stores the plan's id, and treats the lost nodes as removed members. It refuses their calls,
//!    and tells them to stop when they introduce themselves.
//! 4. **Continue placement** in the same way as a shard, if it has no majority, and remove the lost members there.
//! 5. **Take over** the keys, then destroy the other replicas of these groups, then create shards for keys without a replica.
//!
//! Every change is atomic on its node, and no replica is destroyed before all takeovers are durable. So the state after any
//! crash can be planned anew: new shards have a majority, and what is left of the old groups still has none. A repeated
//! request does that, and the stored id shows that it was confirmed. A later run ends an earlier one, so that two
//! coordinators cannot give the same keys to two shards.
//!
//! | file | purpose |
//! |---|---|
//! | `surveys.rs` | the answers of all survivors, and which nodes are lost (pure) |
//! | `census.rs` | asks all members, to find the survivors and the lost nodes |
//! | `majority.rs` | which groups can still elect a leader (pure) |
//! | `users.rs` | which users continue, and their suspension (pure) |
//! | `plan.rs` | which replica continues with which keys (pure) |
//! | `survivor.rs` | answers the coordinator on each node |
//! | `coordinator.rs` | runs the steps |

mod surveys;
mod census;
mod majority;
mod users;
mod plan;
mod survivor;
mod coordinator;
#[cfg(test)]
mod tests;

pub use census::{Census, Surveyor};
pub use coordinator::Coordinator;
pub use survivor::{Survivor, SurvivorHandle, SurvivorParts};
