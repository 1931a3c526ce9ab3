//! Checks the directories of a node. Decides which certificate the node shows, and what those of clients prove.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::version::TLS13;
use rustls::{
    ALL_VERSIONS, CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error,
    RootCertStore, ServerConfig, SignatureScheme, SupportedProtocolVersion,
};

use quorate_base::telemetry::metrics::Port;
use quorate_base::types::caller::Credentials;

use crate::wire::tls::certificate::{
    Certificate, NODE_NAME, external_names, first_to_expire, is_for_servers, read_pem,
};
use crate::wire::tls::chain::last_issuer;
use crate::wire::tls::configs::{Own, client, own, provider, trusted, unsuitable};
use crate::wire::tls::files::{AUTHORITIES_FILE, CERTIFICATE_FILE, KEY_FILE, TlsFiles};
use crate::wire::tls::name::TlsName;
use crate::wire::tls::separation::{DirectoryCertificates, shared_authority};

/// The checked content of one directory. Errors are reasons for messages.
pub(super) struct CheckedFiles {
    pub(super) files: TlsFiles,
    pub(super) certificate: Certificate,
    /// The same certificate, or a CA that it needs.
    pub(super) first_to_expire: Certificate,
    own: Own,
    trusted: Arc<RootCertStore>,
}

impl CheckedFiles {
    /// Checks that other nodes will accept the certificate. `name` is that of `--tls-name`.
    pub(super) fn of_cluster(
        files: TlsFiles,
        name: Option<&TlsName>,
        now: UnixTime,
    ) -> Result<CheckedFiles, String> {
        let checked = CheckedFiles::decode(trusted(&files)?, files)?;
        let node_name = name.cloned().unwrap_or_default();
        if !checked.certificate.has_host(node_name.as_str()) {
            let remedy = match name {
                None => format!("{NODE_NAME}; create one with `quorate cert node`, or set --tls-name"),
                Some(name) => format!(
                    "{name} of --tls-name; request one with exactly that name, since a wildcard does not count"
                ),
            };
            return Err(format!(
                "{CERTIFICATE_FILE} is not a node certificate, since it lacks the DNS name {remedy}"
            ));
        }
        checked.check_dates(
            now,
            if name.is_none() { "renew it with `quorate cert node`" } else { "renew it" },
        )?;

        let (first, others) = checked.own.chain.split_first().expect("a chain is never empty");
        let as_server =
            WebPkiServerVerifier::builder_with_provider(checked.trusted.clone(), provider()).build();
        let as_server = as_server.map_err(|error| error.to_string())?;
        as_server
            .verify_server_cert(first, others, &node_name.server_name(), &[], now)
            .map_err(|error| checked.explain(error))?;
        verifier(&checked.trusted)?.verify_client_cert(first, others, now).map_err(unsuitable)?;
        Ok(checked)
    }

    /// Only clients verify this certificate, and they can trust other CAs than the directory has.
    pub(super) fn of_external(files: TlsFiles, now: UnixTime) -> Result<CheckedFiles, String> {
        let trusted =
            if files.authorities.is_empty() { Arc::new(RootCertStore::empty()) } else { trusted(&files)? };
        let checked = CheckedFiles::decode(trusted, files)?;
        checked.check_dates(now, "renew it")?;
        if !is_for_servers(&checked.own.chain[0])? {
            return Err(format!("{CERTIFICATE_FILE} must allow the authentication of servers"));
        }
        Ok(checked)
    }

    fn decode(trusted: Arc<RootCertStore>, files: TlsFiles) -> Result<CheckedFiles, String> {
        let own = own(files
            .own
            .as_ref()
            .ok_or_else(|| format!("{CERTIFICATE_FILE} and {KEY_FILE} are missing"))?)?;
        let certificate =
            Certificate::parse(&own.chain[0]).map_err(|reason| format!("{CERTIFICATE_FILE} {reason}"))?;

        let roots = read_pem(&files.authorities).unwrap_or_default();
        let authorities: Vec<&[u8]> = own.chain[1..].iter().chain(&roots).map(|one| &**one).collect();
        let first_to_expire = first_to_expire(&own.chain[0], &authorities)?;
        Ok(CheckedFiles { files, certificate, first_to_expire, own, trusted })
    }

    fn explain(&self, error: Error) -> String {
        if matches!(error, Error::InvalidCertificate(CertificateError::UnknownIssuer)) {
            return format!(
                "{}; the last issuer in the chain is {:?}",
                unsuitable(error),
                last_issuer(&self.own.chain)
            );
        }
        unsuitable(error)
    }

    fn check_dates(&self, now: UnixTime, remedy: &str) -> Result<(), String> {
        let now_s = now.as_secs().cast_signed();
        if now_s < self.certificate.begins_s {
            return Err(unsuitable(CertificateError::NotValidYet.into()));
        }
        if now_s > self.certificate.expires_s {
            return Err(format!("{CERTIFICATE_FILE} expired on {}; {remedy}", self.certificate.last_day()));
        }
        Ok(())
    }
}

/// The settings of a node.
pub(super) struct NodeConfigs {
    pub(super) cluster: Arc<CheckedFiles>,
    pub(super) external: Option<Arc<CheckedFiles>>,
    /// The name of node certificates.
    pub(super) name: TlsName,
    /// Whether the CA of `cluster` also serves other programs.
    has_shared_authority: bool,
    /// To other nodes.
    pub(super) outgoing: Arc<ClientConfig>,
    nodes: Arc<ServerConfig>,
    own_ports: ClientPorts,
    external_ports: Option<ClientPorts>,
    cluster_verifier: Arc<dyn ClientCertVerifier>,
    /// Accepts the CAs of both directories.
    any_verifier: Arc<dyn ClientCertVerifier>,
}

impl NodeConfigs {
    /// `name` is that of `--tls-name`. The error is a reason for messages.
    pub(super) fn new(
        cluster: Arc<CheckedFiles>,
        external: Option<Arc<CheckedFiles>>,
        name: Option<&TlsName>,
    ) -> Result<NodeConfigs, String> {
        let external_roots = external.as_ref().map_or(&[][..], |external| &external.trusted.roots);
        let has_shared_authority = name.is_some();
        if let Some(external) = external.as_ref().filter(|_| !has_shared_authority) {
            check_separate(&cluster, external)?;
        }

        let all_roots =
            Arc::new(RootCertStore { roots: [&cluster.trusted.roots[..], external_roots].concat() });
        let any_verifier = WebPkiClientVerifier::builder_with_provider(all_roots, provider())
            .allow_unauthenticated()
            .build();
        let any_verifier = any_verifier.map_err(|error| error.to_string())?;
        let cluster_verifier = verifier(&cluster.trusted)?;
        let name = name.cloned().unwrap_or_default();
        let only_nodes = Arc::new(OnlyNodes { verifier: cluster_verifier.clone(), name: name.clone() });

        Ok(NodeConfigs {
            outgoing: client(&cluster.trusted, Some(&cluster.own), &[&TLS13])?,
            nodes: server(&cluster.own, only_nodes, &[&TLS13], &["h2"])?,
            own_ports: ClientPorts::new(&cluster.own, &any_verifier)?,
            external_ports: external
                .as_ref()
                .map(|external| ClientPorts::new(&external.own, &any_verifier))
                .transpose()?,
            cluster,
            external,
            name,
            has_shared_authority,
            cluster_verifier,
            any_verifier,
        })
    }

    /// For a connection at this port, whose client has asked for this name.
    pub(super) fn incoming(&self, port: Port, wanted: Option<&str>) -> Arc<ServerConfig> {
        let wants_node = wanted.is_some_and(|wanted| wanted.eq_ignore_ascii_case(self.name.as_str()));
        let ports = self.external_ports.as_ref().filter(|_| !wants_node).unwrap_or(&self.own_ports);
        Arc::clone(match port {
            Port::Nodes => &self.nodes,
            Port::Clients => &ports.grpc,
            Port::Http => &ports.http,
            Port::Etcd | Port::Api => &ports.both_versions,
        })
    }

    /// Checks a chain as the handshake at a port for clients does. The error is a reason for messages.
    pub(super) fn verify(&self, chain: &[CertificateDer<'_>], now: UnixTime) -> Result<(), String> {
        let (first, others) = chain.split_first().ok_or("the client has no certificate")?;
        self.any_verifier.verify_client_cert(first, others, now).map(drop).map_err(|error| error.to_string())
    }

    /// What a chain proves that a handshake with these settings has accepted. The error is a reason for messages.
    pub(super) fn credentials(
        &self,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<Credentials, String> {
        let Some((first, others)) = chain.split_first() else {
            return Ok(Credentials::Missing);
        };
        let certificate = Certificate::parse(first)?;

        // The handshake does not say which CA has verified the certificate.
        let is_of_cluster =
            self.external.is_none() || self.cluster_verifier.verify_client_cert(first, others, now).is_ok();
        // A certificate of the cluster must not become an external one by expiring just now.
        if !is_of_cluster && self.any_verifier.verify_client_cert(first, others, now).is_err() {
            return Err("has expired".to_owned());
        }

        let is_node = is_of_cluster && certificate.has_host(self.name.as_str());
        let Certificate { names, serial, .. } = certificate;
        Ok(if is_node {
            Credentials::NodeCertificate { names, serial }
        } else if is_of_cluster && !self.has_shared_authority {
            Credentials::Certificate { names, serial }
        } else {
            Credentials::ExternalCertificate { names: external_names(first)?, serial }
        })
    }
}

/// The settings of the ports for clients, with one certificate.
struct ClientPorts {
    grpc: Arc<ServerConfig>,
    http: Arc<ServerConfig>,
    /// For HTTP/1.1 and HTTP/2.
    both_versions: Arc<ServerConfig>,
}

impl ClientPorts {
    fn new(own: &Own, clients: &Arc<dyn ClientCertVerifier>) -> Result<ClientPorts, String> {
        let with = |protocols: &[&str]| server(own, clients.clone(), ALL_VERSIONS, protocols);
        Ok(ClientPorts {
            grpc: with(&["h2"])?,
            http: with(&["http/1.1"])?,
            both_versions: with(&["h2", "http/1.1"])?,
        })
    }
}

/// Certificates that `--tls-dir` verifies can use all keys. So of the external CAs, it may trust only the cluster's own one.
fn check_separate(cluster: &CheckedFiles, external: &CheckedFiles) -> Result<(), String> {
    let own = read_pem(&cluster.files.authorities)?;
    let others = read_pem(&external.files.authorities).unwrap_or_default();
    let cluster = DirectoryCertificates::parse(&cluster.own.chain, &own)?;
    let external = DirectoryCertificates::parse(&external.own.chain, &others)?;

    let Some(subject) = shared_authority(&cluster, &external) else {
        return Ok(());
    };
    Err(format!(
        "{AUTHORITIES_FILE} of --tls-dir trusts {subject:?}, which is a CA of --external-tls-dir or is above or below one, so its certificates would not count as external; keep only the cluster's own CA in that file"
    ))
}

fn verifier(trusted: &Arc<RootCertStore>) -> Result<Arc<dyn ClientCertVerifier>, String> {
    let verifier = WebPkiClientVerifier::builder_with_provider(trusted.clone(), provider()).build();
    verifier.map_err(|error| error.to_string())
}

fn server(
    own: &Own,
    clients: Arc<dyn ClientCertVerifier>,
    versions: &[&'static SupportedProtocolVersion],
    protocols: &[&str],
) -> Result<Arc<ServerConfig>, String> {
    let builder = ServerConfig::builder_with_provider(provider()).with_protocol_versions(versions);
    let builder = builder.map_err(|error| error.to_string())?.with_client_cert_verifier(clients);
    let config = builder.with_single_cert(own.chain.clone(), own.key.clone_key());
    let mut config = config.map_err(unsuitable)?;
    config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// Accepts only node certificates.
#[derive(Debug)]
struct OnlyNodes {
    verifier: Arc<dyn ClientCertVerifier>,
    name: TlsName,
}

impl ClientCertVerifier for OnlyNodes {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.verifier.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        first: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.verifier.verify_client_cert(first, others, now)?;
        match Certificate::parse(first) {
            Ok(certificate) if certificate.has_host(self.name.as_str()) => Ok(verified),
            Ok(_) => Err(Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure)),
            Err(_) => Err(Error::InvalidCertificate(CertificateError::BadEncoding)),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, Error> {
        self.verifier.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, Error> {
        self.verifier.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}
