//! Raft groups, placement, and the replicas of a Quorate node.

pub mod placement;
pub mod raft;
pub mod node;

use quorate_api::{error, wire};
use quorate_base::{codec, env, hlc, telemetry, types};
use quorate_storage::{engine, machine, mvcc, shard, wal};
