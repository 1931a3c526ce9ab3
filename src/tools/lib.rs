//! Backups, the standby, and the commands of Quorate that use a running cluster.

pub mod backup;
pub mod standby;
pub mod etcd_copy;
pub mod commands;

use quorate_api::{error, etcd, standby_record, wire};
use quorate_base::{codec, env, telemetry, types};
use quorate_client as client;
