//! Data types that all other modules use. Pure.

mod list;
pub mod id;
pub mod key;
pub mod hash;
pub mod keyspace;
pub mod bucket_scan;
pub mod timestamp;
pub mod ttl;
pub mod log;
pub mod shard;
pub mod number;
pub mod request;
pub mod read;
pub mod transaction;
pub mod rule;
pub mod node;
pub mod access;
pub mod password;
pub mod rights;
pub mod limits;
pub mod standby;
pub mod operator;
pub mod report;
pub mod placement;
pub mod overview;
pub mod command;
pub mod caller;

pub use id::{ClusterId, GroupId, Incarnation, NodeId, ReplicaId, RequestId, ShardId};
pub use key::{Key, KeyRange, Value};
pub use log::Position;
pub use timestamp::Timestamp;
pub use ttl::Ttl;
