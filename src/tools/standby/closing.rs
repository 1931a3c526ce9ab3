//! Closes the source before a planned promotion, and opens it again.
//!
//! The closure is a setting of the source's placement, which each node receives with its next report. A write is
//! acknowledged only by the node of its client. So when all nodes have confirmed the closure, a round that begins afterwards
//! reads every write that the source will ever acknowledge. `node/members/closure.rs` has the part of a node.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use tokio::time::{Instant, sleep};

use quorate_api::error::{Error, Result};
use quorate_api::standby_record::Closure;
use quorate_api::wire::request::{AdminRequest, OverviewQuery};
use quorate_base::types::inspection::{Inspection, InspectionQuery};
use quorate_base::types::node::Member;
use quorate_base::types::overview::Arrangement;
use quorate_base::types::report::CLOSURE_FEATURE_LEVEL;
use quorate_base::types::standby::CLOSURE_SETTING;
use quorate_client::{Admin, Sender};

use crate::standby::target::settings;

const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// The source of a standby, for an administrator with the level `operate`.
pub struct Closer {
    sender: Arc<Sender>,
    admin: Admin,
}

impl Closer {
    pub fn new(sender: Arc<Sender>) -> Closer {
        Closer { admin: Admin::new(Arc::clone(&sender)), sender }
    }

    /// `None`: the source is open.
    pub async fn closure(&self) -> Result<Option<Closure>> {
        let stored = settings(&self.admin, None).await?.remove(CLOSURE_SETTING);
        stored.as_deref().map(Closure::decode).transpose()
    }

    /// A closure that no node has confirmed before.
    pub fn new_closure(&self, standby: String) -> Closure {
        Closure { standby, id: self.sender.ids().next().to_string(), is_promoted: false }
    }

    /// Fails unless all nodes answer and can be closed. Changes nothing.
    pub async fn check_nodes(&self, patience: Duration) -> Result<()> {
        let level_of =
            |inspection: &Inspection| inspection.report.as_ref().map(|report| report.feature_level);
        let nodes =
            self.wait_for_nodes(patience, "it is still starting", |it| level_of(it).is_some()).await?;

        match nodes.iter().find(|(_, inspection)| level_of(inspection) < Some(CLOSURE_FEATURE_LEVEL)) {
            Some((member, _)) => {
                Err(Error::invalid(name_of(member), "its release cannot be closed; upgrade it"))
            }
            None => Ok(()),
        }
    }

    /// Returns when no node acknowledges a write any more. After an error, the source can be closed too.
    pub async fn close(&self, closure: &Closure, patience: Duration) -> Result<()> {
        self.set(Some(closure.encode())).await?;

        let wanted = Some(closure.encode());
        let delay = "it has not confirmed that it is closed and that its writes have ended";
        self.wait_for_nodes(patience, delay, |inspection| inspection.closure == wanted).await.map(drop)
    }

    /// Opens the source. The nodes follow within a second.
    pub async fn open(&self) -> Result<()> {
        self.set(None).await
    }

    async fn set(&self, value: Option<String>) -> Result<()> {
        let setting = Arrangement::SetSetting { name: CLOSURE_SETTING.to_owned(), value };
        self.admin.arrange(setting, None).await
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
    if closure.is_promoted {
        format!("closed, because its standby {} has been promoted", closure.standby)
    } else {
        format!("closed for the promotion of its standby {}", closure.standby)
    }
}

/// What the administrator of a closed cluster can do, as a sentence.
pub fn advice_for(closure: &Closure) -> &'static str {
    if closure.is_promoted {
        "Send clients to that cluster. To use both clusters, run `quorate standby reopen --force`."
    } else {
        "Repeat the promotion. If the standby is not promoted, `quorate standby reopen` opens this cluster instead."
    }
}

/// The closure that one of these nodes confirms.
pub fn closure_in<'a>(inspections: impl IntoIterator<Item = &'a Inspection>) -> Option<Closure> {
    inspections.into_iter().find_map(|inspection| Closure::decode(inspection.closure.as_deref()?).ok())
}

fn name_of(member: &Member) -> String {
    format!("node {} of the source", member.name)
}
