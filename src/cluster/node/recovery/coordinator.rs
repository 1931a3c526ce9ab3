//! Runs a recovery, on the node that has received the request.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::try_join_all;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::info;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{
    Call, Fence, InternalRequest, NodeSurvey, Recover, RecoveryRun, RecoveryStep, ReplicaChange, Takeover,
};
use quorate_base::env::rng::Randomness;
use quorate_base::types::access::{AccessName, AccessOverview, StoredAccess};
use quorate_base::types::node::Member;
use quorate_base::types::placement::PlacementCommand;
use quorate_base::types::recovery::{RECOVERY_SETTING, RecoveryReport, UsersChoice};
use quorate_base::types::report::AFTER_0_11_FEATURE_LEVEL;
use quorate_base::types::{NodeId, ReplicaId, RequestId};

use crate::node::members::introductions::ALL_INTRODUCED;
use crate::node::placement::client::PlacementClient;
use crate::node::recovery::census::{Census, Surveyor, survey};
use crate::node::recovery::plan::Plan;
use crate::node::recovery::surveys::Surveys;
use crate::node::recovery::survivor::SurvivorHandle;
use crate::node::recovery::users;

/// How long a survivor or placement may take for one request.
const STEP_MAX: Duration = Duration::from_secs(60);
/// The pause between two surveys that must give the same plan. Shards with a majority split and merge meanwhile.
const SURVEY_PAUSE: Duration = Duration::from_millis(300);
/// How long the plan may keep changing. A removed replica asks its leader at least every 30 s.
const SETTLING_MAX: Duration = Duration::from_secs(40);
/// Replicas that a node takes over in one step.
const TAKEOVERS_MAX: usize = 64;
/// Plans that one run carries out. The second one is usually empty.
const ROUNDS_MAX: usize = 5;
/// The pause between two questions whether the survivors use the suspension of users.
const CONFIRMATION_PAUSE: Duration = Duration::from_millis(50);

/// Plans and carries out recoveries.
pub struct Coordinator<'a> {
    pub here: &'a SurvivorHandle,
    pub placement: &'a PlacementClient,
    /// The user that has sent the request; `None` for the certificate of a node.
    pub caller: Option<&'a AccessName>,
}

/// A recovery that the administrator has confirmed.
struct Confirmed {
    fence: Fence,
    survivors: Vec<NodeId>,
    accept_loss: bool,
    users: Option<UsersChoice>,
}

impl Coordinator<'_> {
    /// Returns the plan, and carries it out if the request names it. A dropped call may have done a part, and can be repeated.
    ///
    /// # Errors
    /// `Unknown` if the recovery has begun and is not complete. After any other error this call has changed nothing.
    pub async fn recover(&self, recover: Recover) -> Result<RecoveryReport> {
        // Nodes that have joined while this one was down are known only from their introductions.
        sleep_until(self.here.started + ALL_INTRODUCED).await;
        let Census { survivors, lost } = Census::take(self.here.parts.own.id, self, &recover).await?;

        let request = recover.request;
        let (surveys, plan) = self.settled_plan(&survivors).await?;
        let is_repeated = surveys.fences().any(|fence| {
            request.plan.as_ref() == Some(&fence.plan)
                && lost.iter().all(|member| fence.lost.contains(member))
        });
        if plan.is_empty() && !is_repeated {
            return Err(Error::invalid("lost", "every group has a majority, so there is nothing to recover"));
        }
        let Some(id) = request.plan else {
            return Ok(plan.report(plan.id(&lost), &surveys));
        };
        if !is_repeated && id != plan.id(&lost) {
            return Err(Error::invalid(
                "plan",
                format!("{id} is not the current plan; request the plan again"),
            ));
        }
        check_loss(&plan, request.accept_loss)?;
        self.continued_access(&plan, &surveys, request.users)?;

        let fence = next_fence(&surveys, &id, lost);
        let confirmed =
            Confirmed { fence, survivors, accept_loss: request.accept_loss, users: request.users };
        let suspended_users = self.run(&confirmed).await.map_err(|error| Error::Unknown {
            request: RequestId::default(),
            reason: error.to_string().replace("; nothing was changed", ""),
        })?;
        Ok(RecoveryReport { suspended_users, ..plan.report(id, &surveys) })
    }

    /// The users and roles with which placement continues. Fails if the administrator's choice is missing or impossible.
    fn continued_access(
        &self,
        plan: &Plan,
        surveys: &Surveys,
        choice: Option<UsersChoice>,
    ) -> Result<StoredAccess> {
        if plan.users(surveys).is_empty() {
            return Ok(surveys.access());
        }

        let reason = match choice {
            Some(UsersChoice::Keep) => return Ok(surveys.access()),
            Some(UsersChoice::Suspend) if self.here.parts.members.all_support(AFTER_0_11_FEATURE_LEVEL) => {
                return users::with_suspension(&surveys.access(), self.caller);
            }
            Some(UsersChoice::Suspend) => {
                "users cannot be suspended, since the upgrade of the cluster had not ended; use --keep-users, and then \
                 delete those that must not return"
            }
            None => {
                "a user that was deleted while the survivors were down would return; check the users in the plan, and \
                 add --keep-users or --suspend-users"
            }
        };
        Err(Error::invalid("suspend_users", reason))
    }

    /// The plan that two surveys in a row have given. One alone can miss a shard that is just being split off or merged.
    async fn settled_plan(&self, survivors: &[NodeId]) -> Result<(Surveys, Plan)> {
        let (until, mut before) = (Instant::now() + SETTLING_MAX, None);
        loop {
            let surveys = survey(self, survivors, &[]).await?;
            let obstacle = match Plan::of(&surveys) {
                Ok(plan) => {
                    let now = Some((plan.id(&[]), plan.discarded.clone()));
                    if std::mem::replace(&mut before, now.clone()) == now {
                        return Ok((surveys, plan));
                    }
                    Error::unavailable("the plan", "the replicas keep changing; nothing was changed, retry")
                }
                Err(error @ Error::Unavailable { .. }) => {
                    before = None;
                    error
                }
                Err(error) => return Err(error),
            };
            if Instant::now() >= until {
                return Err(obstacle);
            }
            sleep(SURVEY_PAUSE).await;
        }
    }

    /// Only a plan that is made after the fence includes all steps of earlier runs. Returns the suspended users.
    async fn run(&self, confirmed: &Confirmed) -> Result<Vec<String>> {
        let fence = |node: &NodeId| self.step(*node, RecoveryStep::Fence(confirmed.fence.clone()));
        try_join_all(confirmed.survivors.iter().map(fence)).await?;
        for _ in 0..ROUNDS_MAX {
            let (surveys, plan) = self.settled_plan(&confirmed.survivors).await?;
            check_loss(&plan, confirmed.accept_loss)?;
            self.recover_placement(confirmed, &surveys, &plan).await?;
            let suspended_users = self.wait_for_users().await?;
            if plan.is_empty() {
                info!(plan = confirmed.fence.plan, "recovery complete");
                return Ok(suspended_users);
            }
            self.recover_shards(confirmed, &surveys, &plan).await?;
        }
        Err(Error::unavailable("a replica", "it has not taken over its keys"))
    }

    async fn recover_placement(&self, confirmed: &Confirmed, surveys: &Surveys, plan: &Plan) -> Result<()> {
        if let Some(found) = &plan.placement {
            let mut takeover = Box::new(surveys.for_placement(found.replica, plan.intact.clone()));
            takeover.access = self.continued_access(plan, surveys, confirmed.users)?;
            self.change(confirmed, found.replica.node, ReplicaChange::Placement(takeover)).await?;
        }
        for lost in &confirmed.fence.lost {
            self.propose(PlacementCommand::RecordMember(Member::removed(lost.id, lost.incarnation))).await?;
        }
        Ok(())
    }

    /// Waits until all survivors use placement's users, so that no suspended one reaches a recovered shard. Returns those.
    async fn wait_for_users(&self) -> Result<Vec<String>> {
        let until = Instant::now() + STEP_MAX;
        loop {
            let AccessOverview { table, pending, .. } = *self.placement.access(until).await?;
            let Some(node) = pending.first().filter(|_| table.has_had_users()) else {
                return Ok(users::suspended_names(&table));
            };
            if Instant::now() >= until {
                return Err(Error::unavailable(node, "it has not confirmed the users"));
            }
            sleep(CONFIRMATION_PAUSE).await;
        }
    }

    async fn recover_shards(&self, confirmed: &Confirmed, surveys: &Surveys, plan: &Plan) -> Result<()> {
        let count = plan.ranges().count() as u64;
        if count > 0 {
            let time = self.here.parts.clock.wall_ms().to_string();
            self.propose(PlacementCommand::SetSetting {
                name: RECOVERY_SETTING.to_owned(),
                value: Some(time),
            })
            .await?;
        }
        let mut next_id = self.placement.take_ids(2 * count + 1).await?;
        let mut ids = || {
            next_id += 1;
            next_id
        };
        let (here, takeovers) = (self.here.parts.own.id, plan.takeovers(&mut ids));
        let empty_shards = plan.empty_shards(here, &mut ids);
        try_join_all(takeovers.iter().map(|(node, all)| self.take_over(confirmed, surveys, *node, all)))
            .await?;
        let mut discarded: BTreeMap<NodeId, Vec<ReplicaId>> = BTreeMap::new();
        for replica in &plan.discarded {
            discarded.entry(replica.node).or_default().push(replica.id);
        }
        let discard = |(node, replicas)| self.change(confirmed, node, ReplicaChange::Discard(replicas));
        try_join_all(discarded.into_iter().map(discard)).await?;
        self.take_over(confirmed, surveys, here, &empty_shards).await
    }

    async fn take_over(
        &self,
        confirmed: &Confirmed,
        surveys: &Surveys,
        node: NodeId,
        all: &[Takeover],
    ) -> Result<()> {
        for some in all.chunks(TAKEOVERS_MAX) {
            let shards =
                ReplicaChange::Shards(some.to_vec(), surveys.etcd_keyspaces(), surveys.highest_timestamp());
            self.change(confirmed, node, shards).await?;
        }
        Ok(())
    }

    async fn propose(&self, command: PlacementCommand) -> Result<()> {
        self.placement.propose_until(command, Instant::now() + STEP_MAX).await.map(drop)
    }

    async fn change(&self, confirmed: &Confirmed, node: NodeId, change: ReplicaChange) -> Result<()> {
        self.step(node, RecoveryStep::Change(confirmed.fence.run, change)).await
    }

    async fn step(&self, node: NodeId, step: RecoveryStep) -> Result<()> {
        if node == self.here.parts.own.id {
            return self.here.step(step).await;
        }
        let request = InternalRequest::recover_node(Box::new(step));
        let call = Call { request, deadline: STEP_MAX, forwarded: true, cluster: None };
        self.here.parts.channel.node(node).ask(call).await
    }
}

impl Surveyor for Coordinator<'_> {
    fn learn(&self, member: &Member) {
        let parts = &self.here.parts;
        if parts.members.with_removed().iter().all(|known| known.id != member.id) {
            parts.channel.learn(member.clone());
        }
    }

    async fn survey_node(&self, node: NodeId, probed: &[NodeId], deadline: Duration) -> Result<NodeSurvey> {
        if node == self.here.parts.own.id {
            return self.here.survey(probed.to_vec()).await;
        }
        let request = InternalRequest::survey_node(probed.to_vec());
        let call = Call { request, deadline, forwarded: true, cluster: None };
        Ok(*self.here.parts.channel.node(node).ask(call).await?)
    }
}

fn next_fence(surveys: &Surveys, plan: &str, lost: Vec<Member>) -> Fence {
    let last = surveys.fences().map(|fence| fence.run.number).max().unwrap_or(0);
    let earlier = surveys.fences().flat_map(|fence| fence.lost.clone());
    let lost: BTreeMap<NodeId, Member> = earlier.chain(lost).map(|member| (member.id, member)).collect();
    let run = RecoveryRun { number: last + 1, random: Randomness.number() };
    Fence { run, plan: plan.to_owned(), lost: lost.into_values().collect() }
}

fn check_loss(plan: &Plan, accept_loss: bool) -> Result<()> {
    match plan.lost_ranges.first().filter(|_| !accept_loss) {
        Some(range) => Err(Error::invalid(
            "accept_loss",
            format!("no replica of the keys {range} is left; add --accept-loss to continue without them"),
        )),
        None => Ok(()),
    }
}
