//! Whether placement has marked this cluster as a standby, as far as this node knows.
//!
//! The mark is saved next to the log, so that a restarted node refuses writes before its first report. It can outlast the
//! promotion, so a node checks the keys of the standby before it refuses anything.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use tracing::{info, warn};

use quorate_api::wire::request::Lineage;
use quorate_base::env::files::Files;
use quorate_base::env::sync::Locked;

use crate::node::members::saved_list::SavedList;

const FILE: &str = "standby";

/// The mark of a standby on one node.
pub struct StandbyMark {
    is_set: AtomicBool,
    is_outdated: AtomicBool,
    reported: Mutex<Option<Lineage>>,
    saved_list: SavedList,
}

impl StandbyMark {
    /// Opens the mark saved in `directory`. Blocks on the disk.
    pub fn open(files: Arc<dyn Files>, directory: &Path) -> io::Result<StandbyMark> {
        let saved_list = SavedList::new(files, directory, FILE);
        let is_set = saved_list.read::<bool>()?.contains(&true);
        Ok(StandbyMark {
            is_set: is_set.into(),
            is_outdated: false.into(),
            reported: Mutex::default(),
            saved_list,
        })
    }

    /// Whether the cluster may be a standby.
    pub fn is_set(&self) -> bool {
        self.is_set.load(Ordering::Relaxed) && !self.is_outdated.load(Ordering::Relaxed)
    }

    /// What the node tells clients. Only placement knows whether a promotion was a drill.
    pub fn lineage(&self) -> Lineage {
        let marked = Lineage { is_standby: self.is_set(), source: None };
        self.reported.locked().filter(|_| !self.is_outdated.load(Ordering::Relaxed)).unwrap_or(marked)
    }

    /// Records what placement has sent.
    pub fn learn_lineage(&self, lineage: Lineage) {
        *self.reported.locked() = Some(lineage);
    }

    /// Records that the keys show a promotion. The release that made it may not know the mark.
    pub fn set_outdated(&self) {
        self.is_outdated.store(true, Ordering::Relaxed);
    }

    /// Records what placement has sent. Cancel-safe: the mark is updated, but may not be saved.
    pub async fn learn(&self, is_set: bool) {
        if self.is_set.swap(is_set, Ordering::Relaxed) == is_set {
            return;
        }
        self.is_outdated.store(false, Ordering::Relaxed);
        info!(is_standby = is_set, "role of the cluster changed");
        if let Err(error) = self.saved_list.write(|| vec![is_set]).await {
            warn!(%error, "mark of the standby not saved; it is received again after a restart");
        }
    }
}
