//! Commands that read the past of keys from the cluster and from its backups: history and revert.

mod backups;
mod selection;
pub mod history;
mod revert_source;
mod revert_mistake;
mod revert_report;
pub mod revert;
