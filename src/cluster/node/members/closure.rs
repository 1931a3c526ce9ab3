//! Whether the cluster is closed for the promotion of its standby, as far as this node knows.
//!
//! **A node that has confirmed a closure acknowledges no further write until placement ends that closure.** It confirms only
//! when the closure is on its disk, and the writes that it has admitted have ended. A node that joins later has confirmed
//! nothing, so it admits nothing before placement has answered its first report.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use quorate_base::env::files::Files;
use quorate_base::env::sync::Locked;
use quorate_base::injected::is_injected;

use crate::node::members::saved_list::SavedList;

const FILE: &str = "closure";

/// The closure of the cluster on one node.
pub struct ClosureMark {
    /// False while the cluster is closed, and while this node does not know.
    is_open: AtomicBool,
    /// The admitted writes that have not ended.
    writes: AtomicUsize,
    /// What the node would know after a restart.
    saved: Mutex<Saved>,
    /// Cancelled as soon as the node knows whether the cluster is closed.
    known: CancellationToken,
    saved_list: SavedList,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Saved {
    Unknown,
    Open,
    Closed(String),
}

/// A write that delays the confirmation of a closure until this is dropped.
pub struct AdmittedWrite<'a>(&'a ClosureMark);

impl ClosureMark {
    /// Opens the mark saved in `directory`. An initial node is a member before any closure, so it need not wait for
    /// placement. Blocks on the disk.
    pub fn open(files: Arc<dyn Files>, directory: &Path, is_initial_node: bool) -> io::Result<ClosureMark> {
        let saved_list = SavedList::new(files, directory, FILE);
        let saved = match saved_list.read::<Option<String>>()?.pop() {
            Some(closure) => closure.map_or(Saved::Open, Saved::Closed),
            None if is_initial_node || is_injected("new-node-not-closed") => Saved::Open,
            None => Saved::Unknown,
        };

        let known = CancellationToken::new();
        if saved != Saved::Unknown {
            known.cancel();
        }
        let is_open = AtomicBool::new(saved == Saved::Open);
        Ok(ClosureMark { is_open, writes: AtomicUsize::new(0), saved: Mutex::new(saved), known, saved_list })
    }

    /// Whether the cluster is known to be open.
    pub fn is_open(&self) -> bool {
        self.is_open.load(Ordering::SeqCst)
    }

    /// Whether the cluster is known to be closed.
    pub fn is_closed(&self) -> bool {
        self.known.is_cancelled() && !self.is_open()
    }

    /// Returns when the node knows whether the cluster is closed. Cancel-safe.
    pub async fn wait_until_known(&self) {
        self.known.cancelled().await;
    }

    /// `None` unless the cluster is open.
    pub fn admit_write(&self) -> Option<AdmittedWrite<'_>> {
        // Count first: either this write sees the closure, or the confirmation sees this write.
        self.writes.fetch_add(1, Ordering::SeqCst);
        let write = AdmittedWrite(self);
        if self.is_open() { Some(write) } else { None }
    }

    /// The closure that this node confirms.
    pub fn confirmed(&self) -> Option<String> {
        let Saved::Closed(closure) = self.saved.locked().clone() else {
            return None;
        };
        if self.writes.load(Ordering::SeqCst) == 0 { Some(closure) } else { None }
    }

    /// Records what placement has sent. Cancel-safe: the next call saves the mark.
    pub async fn learn(&self, closure: Option<String>) {
        let received = closure.clone().map_or(Saved::Open, Saved::Closed);
        if *self.saved.locked() == received {
            return;
        }

        *self.saved.locked() = Saved::Unknown;
        self.is_open.store(closure.is_none(), Ordering::SeqCst);
        self.known.cancel();
        info!(is_closed = closure.is_some(), "closure of the cluster changed");

        match self.saved_list.write(|| vec![closure]).await {
            Ok(()) => *self.saved.locked() = received,
            Err(error) => warn!(%error, "closure of the cluster not saved; this is repeated"),
        }
    }
}

impl Drop for AdmittedWrite<'_> {
    fn drop(&mut self) {
        self.0.writes.fetch_sub(1, Ordering::SeqCst);
    }
}
