//! Why a node did not start.

use std::net::SocketAddr;
use std::path::PathBuf;

use quorate_api::wire::tls::directory::TlsError;
use quorate_cluster::node::members::auto_join::AutoJoinError;
use quorate_cluster::node::members::formation_driver::FormationError;
use quorate_cluster::node::members::founding::AddressInUse;
use quorate_cluster::node::members::identity::IdentityError;
use quorate_cluster::node::members::introductions::CopiedDirectory;
use quorate_cluster::node::members::joining::JoinError;
use quorate_cluster::node::members::releases::OutdatedNode;
use quorate_cluster::node::replicas::boot::BootError;
use quorate_storage::engine::disk::OpenError;

use crate::start::options::OptionError;

/// Why a node did not start. All its parts have been stopped.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// An option is invalid.
    #[error(transparent)]
    Options(#[from] OptionError),
    /// The data directory cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The cluster could not be formed.
    #[error(transparent)]
    Formation(#[from] FormationError),
    /// The node would found a second cluster.
    #[error(transparent)]
    AddressInUse(#[from] AddressInUse),
    /// The storage engine could not be opened.
    #[error(transparent)]
    Engine(#[from] OpenError),
    /// The node could not join a cluster.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The data directory is a copy of another node's.
    #[error(transparent)]
    CopiedDirectory(#[from] CopiedDirectory),
    /// Another node runs a release that is too old.
    #[error(transparent)]
    OutdatedNode(#[from] OutdatedNode),
    /// The node was removed, and has moved its data to this folder. The next start joins as a new node.
    #[error("this node was removed from the cluster; its data is now in {}", .0.display())]
    SetAside(PathBuf),
    /// The log or the replicas could not be opened.
    #[error(transparent)]
    Boot(#[from] BootError),
    /// The directory of certificates cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The address of the collector is invalid.
    #[error("--traces: {0}")]
    Traces(String),
    /// A listen address is not available.
    #[error("cannot listen on {address}: {source}; choose another address with {flag}")]
    Listen {
        address: SocketAddr,
        /// The flag that sets the address.
        flag: &'static str,
        /// The error of the operating system.
        source: std::io::Error,
    },
    /// An internal error.
    #[error("{0}")]
    Internal(String),
}

impl StartError {
    /// Whether the administrator must change the options or the data directory.
    pub fn is_bad_input(&self) -> bool {
        match self {
            StartError::Options(_)
            | StartError::Formation(_)
            | StartError::AddressInUse(_)
            | StartError::CopiedDirectory(_)
            | StartError::OutdatedNode(_)
            | StartError::Tls(_)
            | StartError::Traces(_)
            | StartError::Listen { .. } => true,
            StartError::Join(error) => {
                matches!(error, JoinError::Refused { .. } | JoinError::Forming)
            }
            StartError::Identity(error) => !matches!(error, IdentityError::Io { .. }),
            StartError::Engine(error) => matches!(error, OpenError::NoSpaceForCopy { .. }),
            StartError::SetAside(_) | StartError::Boot(_) | StartError::Internal(_) => false,
        }
    }
}

impl From<AutoJoinError> for StartError {
    fn from(error: AutoJoinError) -> StartError {
        match error {
            AutoJoinError::Formation(error) => error.into(),
            AutoJoinError::Join(error) => error.into(),
        }
    }
}

pub(crate) fn internal(error: impl std::fmt::Display) -> StartError {
    StartError::Internal(error.to_string())
}

pub(crate) fn members_failed(error: std::io::Error) -> StartError {
    StartError::Internal(format!("store the list of members: {error}"))
}
