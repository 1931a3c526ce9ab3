//! The open connections whose clients have shown a certificate.
//!
//! A handshake checks a certificate only once, but the connection can last for years. So the node checks these certificates again,
//! and tells the port to close a connection whose certificate has expired or has lost its CA.
//!
//! Expiry does not apply at the port for nodes. Otherwise a forgotten renewal would stop the whole cluster at one moment.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use rustls::pki_types::{CertificateDer, UnixTime};
use tokio_util::sync::CancellationToken;

use quorate_base::env::sync::Locked;
use quorate_base::telemetry::metrics::Port;
use quorate_base::types::caller::Credentials;

use crate::wire::tls::certificate::Certificate;
use crate::wire::tls::node_configs::NodeConfigs;

/// The connections of all ports of a node. The ports limit their number.
#[derive(Default)]
pub struct OpenClients {
    last_number: AtomicU64,
    clients: Mutex<HashMap<u64, Arc<Client>>>,
}

/// Keeps a connection in [`OpenClients`] until it is dropped.
pub struct OpenClient {
    number: u64,
    open: Arc<OpenClients>,
}

pub(super) struct Client {
    pub(super) port: Port,
    pub(super) address: SocketAddr,
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(super) credentials: Credentials,
    pub(super) connected_at: UnixTime,
    /// Cancelled when the certificate is no longer accepted.
    pub(super) refused: CancellationToken,
    pub(super) verified: Mutex<Verified>,
}

/// The last check of a client. It holds until the files change or a certificate expires, which saves checking signatures.
#[derive(Default)]
pub(super) struct Verified {
    configs: Weak<NodeConfigs>,
    until_s: i64,
}

impl OpenClients {
    pub(super) fn add(self: &Arc<Self>, client: Client) -> OpenClient {
        let number = self.last_number.fetch_add(1, Ordering::Relaxed);
        self.clients.locked().insert(number, Arc::new(client));
        OpenClient { number, open: Arc::clone(self) }
    }

    /// The names of each certificate of the cluster's CA that is connected, without those of nodes.
    pub fn certificates(&self) -> BTreeSet<Vec<String>> {
        let mut certificates = BTreeSet::new();
        for client in self.accepted() {
            if let Credentials::Certificate { names, .. } = &client.credentials {
                certificates.insert(names.clone());
            }
        }
        certificates
    }

    pub(super) fn accepted(&self) -> Vec<Arc<Client>> {
        self.clients.locked().values().filter(|client| !client.refused.is_cancelled()).cloned().collect()
    }
}

impl Drop for OpenClient {
    fn drop(&mut self) {
        self.open.clients.locked().remove(&self.number);
    }
}

impl Client {
    /// The error is a reason for the log.
    pub(super) fn check(&self, configs: &Arc<NodeConfigs>, now: UnixTime) -> Result<(), String> {
        let at = if self.port == Port::Nodes { self.connected_at } else { now };
        let mut verified = self.verified.locked();
        if verified.configs.as_ptr() == Arc::as_ptr(configs) && at.as_secs().cast_signed() <= verified.until_s
        {
            return Ok(());
        }

        configs.verify(&self.chain, at)?;
        // The other directory may trust the CA that the cluster's directory has lost.
        if configs.credentials(&self.chain, at)? != self.credentials {
            return Err("its CA is now in another directory".to_owned());
        }

        let certificates = self.chain.iter().filter_map(|der| Certificate::parse(der).ok());
        let until_s = certificates.map(|certificate| certificate.expires_s).min().unwrap_or_default();
        *verified = Verified { configs: Arc::downgrade(configs), until_s };
        Ok(())
    }
}
