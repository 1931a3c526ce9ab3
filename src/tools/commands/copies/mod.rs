//! Commands that copy data: import, export, backup, restore, standby, and the copy of an etcd.

pub mod keyspace_map;
pub mod lines;
pub mod etcd_import;
pub mod record_mapper;
mod import_preview;
pub mod import;
pub mod output;
mod export_name;
pub mod export;
mod gauges;
pub mod backup_keys;
pub mod backup_common;
pub mod backup_create;
pub mod backup_list;
pub mod backup_prune;
pub mod backup_choice;
pub mod backup_verify;
mod restore_as;
mod restore_parts;
mod restore_selection;
mod restore_users;
pub mod restore;
pub mod backup_run;
pub mod backup;
mod standby_users;
pub mod standby;
pub mod etcd;
