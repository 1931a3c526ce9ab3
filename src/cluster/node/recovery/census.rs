//! Finds the survivors and the lost nodes, before anything is planned.
//!
//! **Every node that answers the caller or a survivor is a survivor itself, or the recovery is refused.** Otherwise two groups
//! could accept writes for the same keys. `tests/quick/recover.rs` checks this with random clusters.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::{join_all, try_join_all};

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{NodeSurvey, Recover};
use quorate_base::types::NodeId;
use quorate_base::types::node::Member;

use crate::node::recovery::surveys::Surveys;

/// A member that has not answered the first survey after this time is silent.
const SILENT_AFTER: Duration = Duration::from_secs(5);
/// How long a survivor may take for a later one.
const SURVEY_MAX: Duration = Duration::from_secs(60);

/// The calls of the coordinating node.
pub trait Surveyor: Sync {
    /// Stores the address of a member, unless the node knows it.
    fn learn(&self, member: &Member);

    /// Asks a node, which may be the own one, and lets it call the `probed` nodes.
    fn survey_node(
        &self,
        node: NodeId,
        probed: &[NodeId],
        deadline: Duration,
    ) -> impl Future<Output = Result<NodeSurvey>> + Send;
}

/// All members of the cluster.
#[derive(Debug)]
pub struct Census {
    pub survivors: Vec<NodeId>,
    pub lost: Vec<Member>,
}

impl Census {
    /// # Errors
    /// `Invalid` unless exactly the nodes that the request names as lost are silent.
    pub async fn take(here: NodeId, surveyor: &impl Surveyor, recover: &Recover) -> Result<Census> {
        let first = survey_members(here, surveyor).await?;
        first.check_running(&recover.running, "this command")?;
        let census = Census { survivors: first.nodes(), lost: first.lost(&recover.request.lost)? };

        let probed: Vec<NodeId> = census.lost.iter().map(|member| member.id).collect();
        survey(surveyor, &census.survivors, &probed).await?.check_silent()?;
        Ok(census)
    }
}

/// Fails unless all survivors answer.
pub(super) async fn survey(
    surveyor: &impl Surveyor,
    survivors: &[NodeId],
    probed: &[NodeId],
) -> Result<Surveys> {
    let surveys =
        try_join_all(survivors.iter().map(|node| surveyor.survey_node(*node, probed, SURVEY_MAX))).await?;
    Ok(Surveys(survivors.iter().copied().zip(surveys).collect()))
}

/// Surveys all members that any survivor knows. Those that do not answer are left out.
async fn survey_members(here: NodeId, surveyor: &impl Surveyor) -> Result<Surveys> {
    let mut surveys = survey(surveyor, &[here], &[]).await?;
    let mut asked = BTreeSet::from([here]);
    loop {
        let mut due = surveys.members();
        due.retain(|id, member| !member.is_removed() && asked.insert(*id));
        if due.is_empty() {
            return Ok(surveys);
        }

        due.values().for_each(|member| surveyor.learn(member));
        let answers = join_all(due.keys().map(|node| surveyor.survey_node(*node, &[], SILENT_AFTER))).await;
        for (member, answer) in due.into_values().zip(answers) {
            match answer {
                Ok(survey) => drop(surveys.0.insert(member.id, survey)),
                Err(error @ Error::Internal(_)) => return Err(not_supported(&member, &error)),
                Err(_silent) => {}
            }
        }
    }
}

fn not_supported(member: &Member, error: &Error) -> Error {
    Error::invalid(
        "lost",
        format!("{} answers but cannot take part in a recovery; upgrade it ({error})", member.name),
    )
}
