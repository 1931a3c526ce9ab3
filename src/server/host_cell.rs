//! Gives access to the node once it is open. Until then, it can only form a cluster.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_api::error::Result;
use quorate_cluster::node::members::formation_driver::{FormationHandle, starting};

use crate::diagnostics::slow_requests::SlowRequests;
use crate::host::Host;
use crate::memory::budgets::{BudgetSizes, Budgets};

/// The open node, or the reason why it is not open yet. Clones share the state.
#[derive(Clone, Default)]
pub struct HostCell {
    host: Arc<OnceLock<Host>>,
    formation: Arc<OnceLock<FormationHandle>>,
    pub(super) slow_requests: Arc<SlowRequests>,
    /// The ports need them before the node is open.
    pub(super) budgets: Arc<Budgets>,
}

impl HostCell {
    /// A node that logs requests for keys that take at least this long; zero: none.
    pub fn logging_slow_requests(at_least: Duration) -> HostCell {
        let slow_requests = Arc::new(SlowRequests::new(at_least));
        HostCell { slow_requests, ..HostCell::default() }
    }

    /// Sets other sizes than the default ones, before the cell is cloned.
    #[must_use]
    pub fn with_budgets(self, sizes: BudgetSizes) -> HostCell {
        HostCell { budgets: Arc::new(Budgets::new(sizes)), ..self }
    }

    /// Enables requests that form the cluster.
    pub fn form(&self, formation: FormationHandle) {
        let set = self.formation.set(formation);
        assert!(set.is_ok(), "the formation is set once");
    }

    /// Enables all requests.
    pub fn open(&self, host: Host) {
        let set = self.host.set(host);
        assert!(set.is_ok(), "the node is opened once");
    }

    /// The open node.
    pub fn get(&self) -> Result<&Host> {
        self.host
            .get()
            .ok_or_else(|| self.formation().map_or_else(|error| error, FormationHandle::unavailable))
    }

    /// Answers requests that form the cluster.
    pub(super) fn formation(&self) -> Result<&FormationHandle> {
        self.formation.get().ok_or_else(starting)
    }
}
