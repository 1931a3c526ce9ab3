//! Commands that copy data: import, export, backup, restore, standby, and the copy of an etcd.

pub mod keyspace_map;
pub mod lines;
pub mod etcd_import;
pub mod record_mapper;
pub mod import;
pub mod output;
pub mod export;
pub mod backup_common;
pub mod backup_create;
pub mod backup;
pub mod restore;
pub mod standby;
pub mod etcd;
