//! The etcd API of a node: one [`EtcdApi`] for each keyspace. A client chooses the keyspace by the name of the host to
//! which it connects.
//!
//! Below the domain of the node, `acme.DOMAIN` stands for the keyspace `acme`. It must exist. All other names stand for
//! the keyspace `etcd`, which the first request creates.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{debug, error};

use quorate_api::error::{Error, Result};
use quorate_api::etcd::rights::has_any;
use quorate_base::env::clock::Clock;
use quorate_base::env::tasks::TaskResult;
use quorate_base::types::caller::Caller;
use quorate_base::types::keyspace::{ETCD_KEYSPACE, Keyspace, KeyspaceName};

use crate::access::passwords::Passwords;
use crate::etcd::EtcdApi;
use crate::etcd::key_counts::SEGMENT_KEYS;
use crate::etcd::key_counts_driver::SharedCounts;
use crate::etcd::keys::StoredKeys;
use crate::host_cell::HostCell;

/// How long a request waits for the definition of its keyspace.
const FIND_MAX: Duration = Duration::from_secs(2);
/// How often a node looks for keyspaces in which it has not published its address.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(1);
/// Keyspaces in which an address is published at the same time.
const PUBLISHED_AT_ONCE: usize = 16;

/// Why a node refuses clients of tenants.
const WITHOUT_DOMAIN: &str =
    "this node does not know the domain of the tenants; start it with the --etcd-domain of the other nodes";

#[derive(Clone)]
pub struct EtcdApis(Arc<Inner>);

struct Inner {
    host: HostCell,
    clock: Clock,
    /// The URL at which clients reach the keyspace `etcd`.
    url: String,
    /// The release of etcd that the node reports.
    version: String,
    /// The domain below which the name of a host chooses a keyspace.
    domain: Option<String>,
    passwords: Arc<Passwords>,
}

impl EtcdApis {
    /// Creates the APIs of a node, which clients reach at `url` and below `domain`.
    pub fn new(
        host: HostCell,
        clock: Clock,
        url: String,
        domain: Option<String>,
        version: String,
    ) -> EtcdApis {
        let domain = domain.map(|domain| domain.to_ascii_lowercase());
        EtcdApis(Arc::new(Inner { host, clock, url, version, domain, passwords: Arc::default() }))
    }

    /// A new API for a keyspace. It knows nothing of what another one has told clients.
    pub(crate) fn api(&self, keyspace: Keyspace) -> EtcdApi {
        self.api_with_segments(keyspace, SEGMENT_KEYS)
    }

    /// The same with another size of the segments in which counts are kept. A simulation has too few keys for the usual one.
    pub fn api_with_segments(&self, keyspace: Keyspace, segment_keys: usize) -> EtcdApi {
        let inner = &self.0;
        let url = match &inner.domain {
            Some(domain) if keyspace.is_of_tenant() => url_below(&inner.url, &keyspace.name, domain),
            Some(_) | None => inner.url.clone(),
        };
        let keys = StoredKeys::new(inner.host.clone(), inner.clock.clone(), keyspace);
        EtcdApi::new(
            keys,
            url,
            inner.version.clone(),
            Arc::clone(&inner.passwords),
            SharedCounts::new(segment_keys),
        )
    }

    /// Whether the node is ready.
    pub(crate) fn ready(&self) -> Result<watch::Receiver<bool>> {
        Ok(self.0.host.get()?.readiness.watch())
    }

    /// Why this node cannot choose the keyspace for the name of a host, if it cannot. Without a domain, it would give
    /// the keyspace `etcd` to the clients of all tenants.
    pub(crate) fn refusal_of(&self, host: &str) -> Option<&'static str> {
        if self.0.domain.is_some() || host.parse::<IpAddr>().is_ok() || host == host_in(&self.0.url) {
            return None;
        }
        let node = self.0.host.get().ok()?;
        let mut tenants = names_beginning(host).map(Keyspace::for_etcd).filter(Keyspace::is_of_tenant);
        tenants.any(|tenant| node.cluster.keyspaces.usable(&tenant).is_some()).then_some(WITHOUT_DOMAIN)
    }

    /// The name of the keyspace that the name of a host chooses; `None` for the keyspace `etcd`.
    pub(crate) fn chosen_by(&self, host: &str) -> Option<String> {
        name_in(host, self.0.domain.as_deref()?).filter(|name| name != ETCD_KEYSPACE)
    }

    /// The keyspace with this name.
    ///
    /// # Errors
    /// [`Error::NoKeyspace`] if clients of etcd cannot use it.
    pub(crate) async fn find(&self, name: &KeyspaceName) -> Result<Keyspace> {
        let host = self.0.host.get()?;
        let found =
            host.cluster.keyspaces.find(name, &host.cluster.placement, Instant::now() + FIND_MAX).await?;
        if found.is_for_etcd() { Ok(found) } else { Err(Error::NoKeyspace { name: name.to_string() }) }
    }

    /// Whether a caller has any right in a keyspace, which need not exist.
    pub(crate) fn may_use(&self, caller: &Caller, keyspace: &Keyspace) -> bool {
        let subject = self.0.host.get().and_then(|host| host.cluster.access.subject(&caller.credentials));
        subject.is_ok_and(|subject| has_any(&subject.rights, keyspace))
    }

    /// Whether a keyspace that was found has not been deleted since then.
    pub(crate) fn still_exists(&self, name: &KeyspaceName) -> bool {
        self.0.host.get().is_ok_and(|host| !host.cluster.keyspaces.is_deleted(name))
    }

    /// Publishes the address of this node in all keyspaces, for their lists of members.
    pub async fn publish(self, stop: CancellationToken) -> TaskResult {
        let publish = async {
            let (mut published, mut is_reported) = (BTreeSet::new(), false);
            loop {
                let is_offered = |keyspace: &Keyspace| self.0.domain.is_some() || !keyspace.is_of_tenant();
                let (offered, unknown): (Vec<_>, Vec<_>) =
                    self.unpublished(&published).into_iter().partition(is_offered);
                if !unknown.is_empty() && !is_reported {
                    error!("clients of tenants are refused: {WITHOUT_DOMAIN}");
                    is_reported = true;
                }
                let attempts = offered.into_iter();
                let attempts = attempts.map(|keyspace| publish_in(self.api(keyspace.clone()), keyspace.name));
                let done = stream::iter(attempts).buffer_unordered(PUBLISHED_AT_ONCE);
                published.extend(done.collect::<Vec<_>>().await.into_iter().flatten());
                sleep(PUBLISH_INTERVAL).await;
            }
        };
        stop.run_until_cancelled(publish).await;
        Ok(())
    }

    fn unpublished(&self, published: &BTreeSet<KeyspaceName>) -> Vec<Keyspace> {
        let Ok(host) = self.0.host.get() else {
            return Vec::new();
        };
        let existing = host.cluster.keyspaces.for_etcd().into_iter().filter(|known| !known.retired);
        existing.map(|known| known.keyspace).filter(|it| !published.contains(&it.name)).collect()
    }
}

/// Returns the name of the keyspace if the address is published.
async fn publish_in(api: EtcdApi, name: KeyspaceName) -> Option<KeyspaceName> {
    match api.publish().await {
        Ok(()) => Some(name),
        Err(error) => {
            debug!(%error, %name, "address of the etcd API not published yet");
            None
        }
    }
}

/// The part of a host's name before the domain; `None` if the host is not below it.
fn name_in(host: &str, domain: &str) -> Option<String> {
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    let name = host.strip_suffix(domain)?.strip_suffix('.')?;
    (!name.is_empty()).then(|| name.to_owned())
}

/// The names of keyspaces that could be the part of a host's name before an unknown domain.
fn names_beginning(host: &str) -> impl Iterator<Item = KeyspaceName> {
    let host = host.to_ascii_lowercase();
    let ends: Vec<usize> = host.match_indices('.').map(|(end, _)| end).collect();
    ends.into_iter().filter_map(move |end| host[..end].parse().ok())
}

/// The host in a URL with a port.
fn host_in(url: &str) -> &str {
    let address = url.split_once("://").map_or(url, |(_, address)| address);
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

/// The URL of a keyspace, with the scheme and the port of `url`.
fn url_below(url: &str, name: &KeyspaceName, domain: &str) -> String {
    let (scheme, address) = url.split_once("://").unwrap_or(("http", url));
    let port = address.rsplit_once(':').map_or("2379", |(_, port)| port);
    format!("{scheme}://{name}.{domain}:{port}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_below_the_domain_choose_a_keyspace() {
        let name = |host| name_in(host, "etcd.example.com");
        assert_eq!(name("acme.etcd.example.com"), Some("acme".to_owned()));
        assert_eq!(name("Acme.ETCD.example.com."), Some("acme".to_owned()));
        assert_eq!(name("eu.acme.etcd.example.com"), Some("eu.acme".to_owned()));
        let possible: Vec<String> = names_beginning("EU.acme.test").map(|name| name.to_string()).collect();
        assert_eq!(possible, ["eu", "eu.acme"]);
        for other in ["etcd.example.com", ".etcd.example.com", "acmeetcd.example.com", "127.0.0.1", ""] {
            assert_eq!(name(other), None, "{other}");
        }
    }

    #[test]
    fn the_url_of_a_keyspace_has_the_port_of_the_node() {
        let url = |node| url_below(node, &"acme".parse().unwrap(), "etcd.example.com");
        assert_eq!(url("https://10.0.0.1:2379"), "https://acme.etcd.example.com:2379");
        assert_eq!(url("http://[::1]:2389"), "http://acme.etcd.example.com:2389");
    }
}
