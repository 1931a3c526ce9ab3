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
pub mod size;
pub mod duration;
pub mod request;
pub mod request_sample;
pub mod read;
pub mod transaction;
pub mod cost;
pub mod rule;
pub mod read_replicas;
pub mod node;
pub mod node_names;
pub mod node_condition;
pub mod access;
pub mod token_ends;
pub mod password;
pub mod rights;
pub mod limits;
pub mod recovery;
pub mod standby;
pub mod operator;
pub mod report;
pub mod policy;
pub mod outliers;
pub mod inspection;
pub mod defrag;
pub mod placement;
pub mod overview;
pub mod engine_advice;
pub mod latencies;
pub mod samples;
pub mod command;
pub mod caller;

pub use id::{ClusterId, GroupId, Incarnation, NodeId, ReplicaId, ReplicaKind, RequestId, ShardId};
pub use key::{Key, KeyRange, Value};
pub use log::Position;
pub use timestamp::Timestamp;
pub use ttl::Ttl;

// The path of earlier releases.
#[doc(hidden)]
pub use samples as history;
