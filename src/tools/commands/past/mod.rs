//! Commands that read the past of keys from the cluster and from its backups: history and revert.

mod backups;
pub(super) mod selection;
pub mod history;
mod revert_source;
mod revert_undo;
pub(super) mod revert_report;
pub(super) mod revert_writes;
pub mod revert;
