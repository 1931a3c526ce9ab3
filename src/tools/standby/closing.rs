//! Closes the source before a planned promotion, and opens it again.
//!
//! The closure is a setting of the source's placement, which each node receives with its next report. A write is
//! acknowledged only by the node of its client. So when all nodes have confirmed the closure, a round that begins afterwards
//! reads every write that the source will ever acknowledge. `node/members/closure.rs` has the part of a node.
//!
//! The closure changes only by compare-and-set. So of a command that opens the source and one that promotes the standby,
//! only one succeeds. Each change is followed by a read, which also covers a lost answer.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use tokio::time::{Instant, sleep};

use quorate_api::error::{Error, Result};
use quorate_api::standby_record::{Closure, ClosureStage};
use quorate_api::wire::request::{AdminRequest, OverviewQuery};
use quorate_base::types::inspection::{Inspection, InspectionQuery};
use quorate_base::types::node::Member;
use quorate_base::types::report::AFTER_0_11_FEATURE_LEVEL;
use quorate_base::types::standby::{CLOSURE_SETTING, ClosureChange, closure_changes};
use quorate_client::{Admin, Sender};

use crate::standby::target::settings;

const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// The source of a standby, for an administrator with the level `operate`.
pub struct Closer {
    sender: Arc<Sender>,
    admin: Admin,
}

/// The closure of a source at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClosureState {
    /// `None`: the source is open.
    pub closure: Option<Closure>,
    changes: u64,
}

impl Closer {
    pub fn new(sender: Arc<Sender>) -> Closer {
        Closer { admin: Admin::new(Arc::clone(&sender)), sender }
    }

    pub async fn read(&self) -> Result<ClosureState> {
        let settings = settings(&self.admin, None).await?;
        let closure = settings.get(CLOSURE_SETTING).map(|stored| Closure::decode(stored)).transpose()?;
        Ok(ClosureState { closure, changes: closure_changes(&settings) })
    }

    /// The number of the last change of users and roles. Fails without TLS.
    pub async fn users_change(&self) -> Result<u64> {
        Ok(self.admin.access(None).await?.number)
    }

    /// A closure that no node has confirmed before.
    pub fn new_closure(&self, standby: String) -> Closure {
        Closure { standby, id: self.sender.ids().next().to_string(), stage: ClosureStage::Closed }
    }

    /// Fails unless all nodes answer and can be closed. Changes nothing.
    pub async fn check_nodes(&self, patience: Duration) -> Result<()> {
        let level_of =
            |inspection: &Inspection| inspection.report.as_ref().map(|report| report.feature_level);
        let nodes =
            self.wait_for_nodes(patience, "it is still starting", |it| level_of(it).is_some()).await?;

        match nodes.iter().find(|(_, inspection)| level_of(inspection) < Some(AFTER_0_11_FEATURE_LEVEL)) {
            Some((member, _)) => Err(Error::invalid(
                name_of(member),
                "it has an earlier release; upgrade it, or use the command of its release",
            )),
            None => Ok(()),
        }
    }

    /// Replaces the closure, unless it has changed since it was read. Returns the state afterwards.
    pub async fn replace(&self, read: &ClosureState, closure: Option<&Closure>) -> Result<ClosureState> {
        let change = ClosureChange { expected_changes: read.changes, closure: closure.map(Closure::encode) };
        self.sender.send(AdminRequest::change_closure(change), None).await?;
        self.read().await
    }

    /// Returns when no node acknowledges a write any more.
    pub async fn wait_until_confirmed(&self, closure: &Closure, patience: Duration) -> Result<()> {
        let is_confirmed =
            |inspection: &Inspection| closure_in([inspection]).is_some_and(|it| it.id == closure.id);
        let delay = "it has not confirmed that it is closed and that its writes have ended";
        self.wait_for_nodes(patience, delay, is_confirmed).await.map(drop)
    }

    /// Raises a closure to at least this stage, and returns it. `None`: it has been removed.
    pub async fn advance(&self, closure: &Closure, stage: ClosureStage) -> Result<Option<Closure>> {
        let advanced = Closure { stage, ..closure.clone() };
        self.replace_while(closure, |present| present < stage, Some(&advanced)).await
    }

    /// Removes a closure, unless it is beyond this stage. Then returns it. The nodes follow within a second.
    pub async fn open(&self, closure: &Closure, stage_max: ClosureStage) -> Result<Option<Closure>> {
        self.replace_while(closure, |present| present <= stage_max, None).await
    }

    /// Returns the closure afterwards, if it still exists. A later closure is neither changed nor returned.
    async fn replace_while(
        &self,
        closure: &Closure,
        is_due: impl Fn(ClosureStage) -> bool,
        replacement: Option<&Closure>,
    ) -> Result<Option<Closure>> {
        let mut state = self.read().await?;
        loop {
            let present = state.closure.clone().filter(|present| present.id == closure.id);
            if !present.as_ref().is_some_and(|present| is_due(present.stage)) {
                return Ok(present);
            }
            state = self.replace(&state, replacement).await?;
        }
    }

    /// Inspects each present member until it is as wanted. `delay` is the reason of the error otherwise.
    async fn wait_for_nodes(
        &self,
        patience: Duration,
        delay: &str,
        is_wanted: impl Fn(&Inspection) -> bool,
    ) -> Result<Vec<(Member, Inspection)>> {
        let nodes = self.admin.overview(OverviewQuery::default(), None).await?.nodes;
        let end = Instant::now() + patience;

        let is_wanted = &is_wanted;
        let waits = nodes.into_iter().map(|node| async move {
            loop {
                let inspection = self.inspect(&node.member, patience).await?;
                if is_wanted(&inspection) {
                    return Ok((node.member, inspection));
                }
                if Instant::now() >= end {
                    return Err(Error::unavailable(name_of(&node.member), delay));
                }
                sleep(LOOK_INTERVAL).await;
            }
        });
        try_join_all(waits).await
    }

    /// Asks through any node, since the address that a node advertises may be unreachable from here.
    async fn inspect(&self, member: &Member, deadline: Duration) -> Result<Inspection> {
        let request = AdminRequest::inspect(InspectionQuery::new(Some(member.id), None));
        match self.sender.send(request, Some(deadline)).await {
            Ok(inspection) => Ok(*inspection),
            Err(error @ (Error::Unavailable { .. } | Error::Timeout { .. })) => {
                let reason = format!("it does not answer ({error}); start it, or remove it from the cluster");
                Err(Error::unavailable(name_of(member), reason))
            }
            Err(error) => Err(error),
        }
    }
}

/// The state of a closed cluster, after "is".
pub fn state_of(closure: &Closure) -> String {
    let standby = &closure.standby;
    match closure.stage {
        ClosureStage::Closed => format!("closed for the promotion of its standby {standby}"),
        ClosureStage::Promoting => format!("closed, because its standby {standby} is being promoted"),
        ClosureStage::Promoted => format!("closed, because its standby {standby} has been promoted"),
    }
}

/// What the administrator of a closed cluster can do, as a sentence.
pub fn advice_for(closure: &Closure) -> &'static str {
    match closure.stage {
        ClosureStage::Closed => "Repeat the promotion, or give it up with `quorate standby reopen`.",
        ClosureStage::Promoting => {
            "Repeat the promotion. If the standby is lost, run `quorate standby reopen --force`."
        }
        ClosureStage::Promoted => {
            "Send clients to that cluster. To use both clusters, run `quorate standby reopen --force`."
        }
    }
}

/// The closure that one of these nodes confirms.
pub fn closure_in<'a>(inspections: impl IntoIterator<Item = &'a Inspection>) -> Option<Closure> {
    inspections.into_iter().find_map(|inspection| Closure::decode(inspection.closure.as_deref()?).ok())
}

fn name_of(member: &Member) -> String {
    format!("node {} of the source", member.name)
}
