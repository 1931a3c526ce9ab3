//! Whether placement has marked this cluster as a standby, as far as this node knows.
//!
//! The mark is saved next to the log, so that a restarted node refuses writes before its first report. It can outlast the
//! promotion, so a node checks the keys of the standby before it refuses anything. The lineage is saved too, or a restarted node
//! of a drill would look like one of an ordinary cluster to new clients.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use tracing::{info, warn};

use quorate_api::standby_record::Progress;
use quorate_api::wire::request::Lineage;
use quorate_base::env::files::Files;
use quorate_base::env::sync::Locked;

use crate::node::members::saved_list::SavedList;

const FILE: &str = "standby";
const LINEAGE_FILE: &str = "lineage";

/// The mark of a standby on one node.
pub struct StandbyMark {
    is_set: AtomicBool,
    is_outdated: AtomicBool,
    /// What placement has sent last.
    reported: Mutex<Lineage>,
    /// What the keys show, while the mark is outdated.
    promoted: Mutex<Lineage>,
    saved_list: SavedList,
    saved_lineage: SavedList,
}

impl StandbyMark {
    /// Opens the mark saved in `directory`. Blocks on the disk.
    pub fn open(files: Arc<dyn Files>, directory: &Path) -> io::Result<StandbyMark> {
        let saved_list = SavedList::new(Arc::clone(&files), directory, FILE);
        let is_set = saved_list.read::<bool>()?.contains(&true);

        let saved_lineage = SavedList::new(files, directory, LINEAGE_FILE);
        let reported = match saved_lineage.read()?.pop() {
            Some((is_standby, source, is_drill)) => Lineage { is_standby, source, is_drill },
            None => Lineage { is_standby: is_set, ..Lineage::default() },
        };
        Ok(StandbyMark {
            is_set: is_set.into(),
            is_outdated: false.into(),
            reported: Mutex::new(reported),
            promoted: Mutex::default(),
            saved_list,
            saved_lineage,
        })
    }

    /// Whether the cluster may be a standby.
    pub fn is_set(&self) -> bool {
        self.is_set.load(Ordering::Relaxed) && !self.is_outdated.load(Ordering::Relaxed)
    }

    /// What the node tells clients.
    pub fn lineage(&self) -> Lineage {
        let known = if self.is_outdated.load(Ordering::Relaxed) { &self.promoted } else { &self.reported };
        *known.locked()
    }

    /// Records that the keys show this promotion, or no standby at all. The release that made it may not know the mark.
    pub fn set_outdated(&self, promotion: Option<&Progress>) {
        *self.promoted.locked() = Lineage {
            is_standby: false,
            source: promotion.and_then(Progress::followed_source),
            is_drill: promotion.is_some_and(|promotion| promotion.is_drill),
        };
        self.is_outdated.store(true, Ordering::Relaxed);
    }

    /// Records what placement has sent. Cancel-safe: the node knows it, but may not have saved it.
    pub async fn learn(&self, lineage: Lineage) {
        let before = std::mem::replace(&mut *self.reported.locked(), lineage);
        self.learn_mark(lineage.is_standby).await;

        let Lineage { is_standby, source, is_drill } = lineage;
        if lineage != before
            && let Err(error) = self.saved_lineage.write(|| vec![(is_standby, source, is_drill)]).await
        {
            warn!(%error, "lineage of the cluster not saved; it is received again after a restart");
        }
    }

    async fn learn_mark(&self, is_set: bool) {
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
