//! The first stage of a start: what the process needs before it opens the data directory or a port.

use std::process::exit;
use std::sync::Arc;

use tracing::{error, info, warn};

use quorate_api::wire::channel::GrpcChannel;
use quorate_api::wire::identity::IdentityCell;
use quorate_api::wire::request::Channel;
use quorate_api::wire::tls::directory::NodeTls;
use quorate_base::env::clock::Clock;
use quorate_base::env::files::{DiskFiles, Files};
use quorate_base::env::open_files;
use quorate_base::env::read_delay::ReadDelay;
use quorate_base::telemetry::resources::Resources;
use quorate_base::telemetry::{log, metrics};
use quorate_cluster::raft::Fail;

use crate::access::certificates;
use crate::start::consensus::{Consensus, consensus_runtime};
use crate::start::options::Options;
use crate::start::sizes::{self, Sizes};
use crate::start::start_error::StartError;

/// Exit code of a node that cannot continue (EX_SOFTWARE in sysexits.h).
pub const EXIT_BROKEN: i32 = 70;

/// The parts of the operating system that simulations replace.
#[derive(Clone)]
pub struct Machine {
    /// The files of the log and of the node's identity.
    pub files: Arc<dyn Files>,
    /// The wall clock.
    pub clock: Clock,
    /// Slows down the reads of the engine.
    pub read_delay: Option<ReadDelay>,
}

impl Default for Machine {
    /// The real files and clock.
    fn default() -> Machine {
        Machine { files: Arc::new(DiskFiles), clock: Clock::system(), read_delay: None }
    }
}

/// What all later stages of a start use.
pub(super) struct Process {
    pub(super) options: Options,
    pub(super) machine: Machine,
    pub(super) sizes: Sizes,
    pub(super) memory_limit_bytes: Option<u64>,
    pub(super) tls: Option<NodeTls>,
    /// Empty until the node has found its cluster.
    pub(super) identity: IdentityCell,
    /// Sends requests to other nodes.
    pub(super) channel: Arc<dyn Channel>,
    pub(super) consensus: Consensus,
}

impl Process {
    pub(super) async fn prepare(options: Options, machine: Machine) -> Result<Process, StartError> {
        options.validate()?;

        let resources = Resources::find().within(options.memory_bytes.map(|given| given.0));
        let memory_limit_bytes = resources.memory_limit_bytes;
        let sizes = choose_sizes(&options, resources);
        open_files::raise_limit();
        metrics::install();

        let tls = certificates::open(options.tls()?, machine.clock.clone()).await?;
        let identity = IdentityCell::new();
        let consensus = consensus_runtime()?;
        let channel: Arc<dyn Channel> = Arc::new(consensus.enter(|| match &tls {
            None => GrpcChannel::of_node(identity.clone()),
            Some(tls) => GrpcChannel::of_node_with_tls(identity.clone(), tls.clone()),
        }));

        Ok(Process { options, machine, sizes, memory_limit_bytes, tls, identity, channel, consensus })
    }
}

/// The handler for errors after which the node must not answer any request: it ends the process.
pub(super) fn exit_on_failure() -> Fail {
    Arc::new(|why| {
        error!(%why, "the node cannot continue and exits");
        log::flush();
        exit(EXIT_BROKEN)
    })
}

/// Logs the sizes, and warns if they do not fit.
fn choose_sizes(options: &Options, resources: Resources) -> Sizes {
    let sizes = sizes::plan(options, resources);
    let Resources { memory_limit_bytes: limit_bytes, machine_bytes, cores, .. } = resources;
    info!(
        limit_bytes,
        machine_bytes,
        cores,
        cache_bytes = sizes.cache_bytes,
        log_cache_bytes = sizes.log_cache_bytes,
        request_bytes = sizes.budgets.requests,
        answer_bytes = sizes.budgets.answers,
        scrub_bytes_per_second = sizes.scrub_bytes_per_second,
        collectors = sizes.collectors,
        "sizes chosen"
    );

    let needed_bytes = sizes.needed_bytes;
    if limit_bytes.is_some_and(|limit| needed_bytes > limit) {
        warn!(
            limit_bytes,
            needed_bytes, "the node may be killed under load; raise its memory limit or lower --cache-bytes"
        );
    }
    sizes
}
