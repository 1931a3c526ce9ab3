//! The third stage of a start: the node returns to the cluster of its data directory, or forms or joins one.

use std::sync::Arc;

use quorate_api::wire::identity::IdentityCell;
use quorate_api::wire::request::Channel;
use quorate_base::env::files::{Files, hide_from_others};
use quorate_base::env::rng::Randomness;
use quorate_base::env::tasks::offload;
use quorate_base::types::Incarnation;
use quorate_base::types::log::Acknowledgement;
use quorate_base::types::node::{Identity, Member};
use quorate_cluster::node::members::formation_driver::{FormationHandle, Setup};
use quorate_cluster::node::members::identity::{DataDirectory, IdentityError};
use quorate_cluster::node::members::initial_nodes::Formed;
use quorate_cluster::node::members::introductions::{CopiedDirectory, Introductions};
use quorate_cluster::node::members::layout::{InitialLayout, layout};
use quorate_cluster::node::members::member_list::Members;
use quorate_cluster::node::members::{auto_join, formation_driver, founding, joining, releases};

use crate::host_cell::HostCell;
use crate::start::options::Options;
use crate::start::process::Process;
use crate::start::start_error::{StartError, members_failed};

/// The node as a member of its cluster.
pub(super) struct Membership {
    pub(super) identity: Identity,
    /// The node's entry in the list of members.
    pub(super) member: Member,
    pub(super) formed: Formed,
    pub(super) members: Arc<Members>,
    /// The other nodes have accepted the first introduction, or have not answered.
    pub(super) introductions: Introductions,
    /// What this node has acknowledged to those that have answered.
    pub(super) acknowledged: Vec<Acknowledgement>,
    pub(super) directory: DataDirectory,
}

/// A cluster that has this node.
struct FoundCluster {
    formation: FormationHandle,
    formed: Formed,
    directory: DataDirectory,
    /// The members that the cluster has reported, if the node has just joined it.
    reported: Vec<Member>,
}

impl Membership {
    pub(super) async fn establish(
        process: &Process,
        directory: DataDirectory,
        node: &HostCell,
    ) -> Result<Membership, StartError> {
        let Process { options, channel, .. } = process;
        let setup = formation_setup(options);
        let hints = setup.hints();
        let FoundCluster { formation, formed, mut directory, reported } =
            find_cluster(options, setup, directory, node, channel).await?;

        let member = set_identity(options, &formed, &directory, &process.identity)?;
        let members =
            open_members(&process.machine.files, &directory, channel, &layout(&formed), &member).await?;
        members.learn(reported).await.map_err(members_failed)?;

        // The other nodes recognize a data directory that is an old copy, or that of a removed node.
        let connection = (process.identity.clone(), Arc::clone(channel));
        let introductions =
            Introductions::begin(&mut directory, &member, hints, Arc::clone(&members), connection)?;
        formation.introduce(introductions.clone());
        let acknowledged = match introductions.ask().await {
            Ok(acknowledged) => acknowledged,
            Err(refusal) => {
                directory.remove_last_start()?;
                return Err(match refusal {
                    CopiedDirectory::Removed(id) if options.auto_join => {
                        StartError::SetAside(directory.set_aside(id)?)
                    }
                    refusal => refusal.into(),
                });
            }
        };

        let identity = Identity { cluster: formed.cluster, node: member.id, incarnation: member.incarnation };
        Ok(Membership { identity, member, formed, members, introductions, acknowledged, directory })
    }
}

pub(super) fn formation_setup(options: &Options) -> Setup {
    Setup {
        name: options.name.clone(),
        initial_cluster: options.initial_cluster.0.clone(),
        token: options.initial_cluster_token.clone(),
        join: options.join.0.clone(),
        auto_join: options.auto_join,
        node_address: options.node_address(),
        client_address: options.client_address(),
        command: options.command(),
    }
}

/// Opens and locks the data directory. First checks that the other nodes can run with this release, since opening can change
/// the directory's format.
pub(super) async fn open_directory(process: &Process) -> Result<DataDirectory, StartError> {
    let options = &process.options;
    let files = Arc::clone(&process.machine.files);
    let path = options.data_dir.clone();
    releases::check(&formation_setup(options), Arc::clone(&files), path.clone(), process.channel.as_ref())
        .await?;

    let name = options.name.clone();
    let fresh = Incarnation(Randomness.bytes());
    let open = move || {
        let directory = DataDirectory::open(files, &path, &name, fresh)?;
        // After the directory has been recognized as a node's.
        hide_from_others(&path);
        Ok::<_, IdentityError>(directory)
    };
    Ok(offload(open).await?)
}

async fn find_cluster(
    options: &Options,
    setup: Setup,
    directory: DataDirectory,
    node: &HostCell,
    channel: &Arc<dyn Channel>,
) -> Result<FoundCluster, StartError> {
    let (setup, directory, reported) = maybe_join(setup, directory, channel).await?;
    let is_new = directory.formed().is_none();
    if is_new {
        options.check_first_start()?;
    }

    let (formation, driver) = formation_driver::prepare(setup.clone(), directory, Arc::clone(channel))?;
    node.form(formation.clone());

    if setup.auto_join {
        let (formed, directory, reported) = auto_join::run(&setup, driver, channel).await?;
        return Ok(FoundCluster { formation, formed, directory, reported });
    }

    if is_new && options.listens_beyond_loopback() {
        founding::check_address(&setup, &formation).await?;
    }
    let (formed, directory) = driver.run().await?;
    Ok(FoundCluster { formation, formed, directory, reported })
}

/// Joins an existing cluster if the node has none yet and `--join` is set without `--auto-join`. Returns the members
/// that the cluster reported.
async fn maybe_join(
    mut setup: Setup,
    directory: DataDirectory,
    channel: &Arc<dyn Channel>,
) -> Result<(Setup, DataDirectory, Vec<Member>), StartError> {
    if setup.auto_join || setup.join.is_empty() || directory.formed().is_some() {
        return Ok((setup, directory, Vec::new()));
    }
    let (directory, members) = joining::join(&setup, directory, channel).await?;
    // The node has joined and behaves like a restarted one from now on.
    setup.join.clear();
    Ok((setup, directory, members))
}

/// Determines the node's identity from the data directory, and uses it for all calls from now on.
fn set_identity(
    options: &Options,
    formed: &Formed,
    directory: &DataDirectory,
    cell: &IdentityCell,
) -> Result<Member, StartError> {
    let incarnation = directory.incarnation();
    let missing =
        || StartError::Internal("the cluster's list of nodes does not contain this data directory".into());
    let node = directory.node().ok_or_else(missing)?;
    let member = Member {
        id: node,
        incarnation,
        name: options.name.clone(),
        node_address: options.node_address(),
        client_address: options.client_address(),
    };
    let identity = Identity { cluster: formed.cluster, node, incarnation };
    cell.set(identity).map_err(|_| StartError::Internal("the node's identity was set twice".into()))?;
    Ok(member)
}

/// Opens the stored list of members and adds this node.
async fn open_members(
    files: &Arc<dyn Files>,
    directory: &DataDirectory,
    channel: &Arc<dyn Channel>,
    layout: &InitialLayout,
    own: &Member,
) -> Result<Arc<Members>, StartError> {
    let (path, channel) = (directory.path().to_path_buf(), Arc::clone(channel));
    let (files, own, given) = (Arc::clone(files), own.clone(), layout.members.clone());
    let open = move || Members::open(files, &path, channel, own, given);
    offload(open).await.map(Arc::new).map_err(members_failed)
}
