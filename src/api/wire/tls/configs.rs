//! Checks the files of a `--tls-dir` and creates the settings of connections from them.

use std::sync::Arc;

use rustls::client::danger::ServerCertVerifier as _;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::version::TLS13;
use rustls::{
    ALL_VERSIONS, CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error,
    InconsistentKeys, RootCertStore, ServerConfig, SignatureScheme, SupportedProtocolVersion,
};

use quorate_base::telemetry::metrics::Port;

use crate::wire::tls::certificate::{Certificate, NODE_NAME, first_to_expire, read_pem};
use crate::wire::tls::failure::fault;
use crate::wire::tls::files::{AUTHORITIES_FILE, CERTIFICATE_FILE, KEY_FILE, OwnFiles, TlsFiles};

/// Variables with which a user replaces the CAs of the operating system.
const AUTHORITY_VARIABLES: [&str; 2] = ["SSL_CERT_FILE", "SSL_CERT_DIR"];

/// The headers of both formats for encrypted keys contain this word.
const ENCRYPTED: &[u8] = b"ENCRYPTED";

/// The certificate and key of this process.
struct Own {
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

/// The settings for outgoing connections.
pub(super) fn of_client(files: &TlsFiles) -> Result<Arc<ClientConfig>, String> {
    let own = files.own.as_ref().map(own).transpose()?;
    client(&trusted(files)?, own.as_ref(), ALL_VERSIONS)
}

/// The settings for HTTP/1.1 to servers outside of the cluster. The error is a message for the user.
pub(in crate::wire) fn of_outside() -> Result<Arc<ClientConfig>, String> {
    let found = rustls_native_certs::load_native_certs().certs;
    let are_named = AUTHORITY_VARIABLES.iter().any(|name| std::env::var_os(name).is_some());
    let trusted = public_authorities(found, are_named)?;
    let mut config = ClientConfig::clone(&*client(&Arc::new(trusted), None, ALL_VERSIONS)?);
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// The CAs of the operating system, or those that a variable names. A container can have neither: then the public CAs
/// that were known when the program was built.
fn public_authorities(found: Vec<CertificateDer<'static>>, are_named: bool) -> Result<RootCertStore, String> {
    let mut trusted = RootCertStore::empty();
    match trusted.add_parsable_certificates(found) {
        (0, _) if are_named => {
            let [file, directory] = AUTHORITY_VARIABLES;
            return Err(format!("there are no CA certificates where {file} or {directory} points to"));
        }
        (0, _) => trusted.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned()),
        _ => {}
    }
    Ok(trusted)
}

/// The settings of a node.
pub(super) struct NodeConfigs {
    pub(super) certificate: Certificate,
    /// The same certificate, or a CA that it needs.
    pub(super) first_to_expire: Certificate,
    /// To other nodes.
    pub(super) outgoing: Arc<ClientConfig>,
    clients: Arc<ServerConfig>,
    nodes: Arc<ServerConfig>,
    http: Arc<ServerConfig>,
    /// For HTTP/1.1 and HTTP/2.
    both_versions: Arc<ServerConfig>,
}

impl NodeConfigs {
    /// Checks the files and creates the settings. The error is a reason for messages.
    pub(super) fn new(files: &TlsFiles, now: UnixTime) -> Result<NodeConfigs, String> {
        let own_files = files.own.as_ref();
        let own = own(own_files.ok_or_else(|| format!("{CERTIFICATE_FILE} and {KEY_FILE} are missing"))?)?;
        let trusted = trusted(files)?;
        let refused = |reason| format!("{CERTIFICATE_FILE} {reason}");
        let certificate = Certificate::parse(&own.chain[0]).map_err(refused)?;
        check_own(&own, &certificate, &trusted, now)?;
        let roots = read_pem(&files.authorities)?;
        let authorities: Vec<&[u8]> = own.chain[1..].iter().chain(&roots).map(|one| &**one).collect();
        let any_client = verifier(&trusted)?;
        let optional = WebPkiClientVerifier::builder_with_provider(trusted.clone(), provider());
        let optional = optional.allow_unauthenticated().build().map_err(|error| error.to_string())?;
        let only_nodes = Arc::new(OnlyNodes(any_client));
        Ok(NodeConfigs {
            certificate,
            first_to_expire: first_to_expire(&own.chain[0], &authorities)?,
            outgoing: client(&trusted, Some(&own), &[&TLS13])?,
            clients: server(&own, optional.clone(), ALL_VERSIONS, &["h2"])?,
            nodes: server(&own, only_nodes, &[&TLS13], &["h2"])?,
            http: server(&own, optional.clone(), ALL_VERSIONS, &["http/1.1"])?,
            both_versions: server(&own, optional, ALL_VERSIONS, &["h2", "http/1.1"])?,
        })
    }

    /// For incoming connections at this port.
    pub(super) fn incoming(&self, port: Port) -> &Arc<ServerConfig> {
        match port {
            Port::Clients => &self.clients,
            Port::Nodes => &self.nodes,
            Port::Http => &self.http,
            Port::Etcd | Port::Api => &self.both_versions,
        }
    }
}

/// The implementation of all cryptographic functions. Always passed explicitly, because rustls panics if it
/// has to choose between several.
#[expect(
    deprecated,
    reason = "it lacks post-quantum algorithms, but the alternative takes minutes to compile"
)]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

fn own(files: &OwnFiles) -> Result<Own, String> {
    let chain = read_pem(&files.certificate).map_err(|reason| format!("{CERTIFICATE_FILE} {reason}"))?;
    if files.key.windows(ENCRYPTED.len()).any(|part| part == ENCRYPTED) {
        return Err(format!(
            "{KEY_FILE} is encrypted; decrypt it with `openssl pkey -in {KEY_FILE} -out decrypted.key`"
        ));
    }
    let key = PrivateKeyDer::from_pem_slice(&files.key);
    let key = key.map_err(|error| format!("{KEY_FILE} contains no private key: {error}"))?;
    Ok(Own { chain, key })
}

fn trusted(files: &TlsFiles) -> Result<Arc<RootCertStore>, String> {
    let mut trusted = RootCertStore::empty();
    let refused = |reason: String| format!("{AUTHORITIES_FILE} {reason}");
    for certificate in read_pem(&files.authorities).map_err(refused)? {
        let added = trusted.add(certificate);
        added.map_err(|error| refused(format!("contains an invalid certificate: {error}")))?;
    }
    Ok(Arc::new(trusted))
}

/// Checks that other nodes will accept the certificate.
fn check_own(
    own: &Own,
    certificate: &Certificate,
    trusted: &Arc<RootCertStore>,
    now: UnixTime,
) -> Result<(), String> {
    if !certificate.is_node() {
        return Err(format!(
            "{CERTIFICATE_FILE} is not a node certificate, since it lacks the DNS name {NODE_NAME}; create one with `quorate cert node`"
        ));
    }
    let (first, others) = (&own.chain[0], &own.chain[1..]);
    let as_server = WebPkiServerVerifier::builder_with_provider(trusted.clone(), provider()).build();
    let as_server = as_server.map_err(|error| error.to_string())?;
    let as_client = verifier(trusted)?;
    let verified = as_server.verify_server_cert(first, others, &node_name(), &[], now).map(drop);
    let verified = verified.and_then(|()| as_client.verify_client_cert(first, others, now));
    let Err(error) = verified else {
        return Ok(());
    };
    Err(match error {
        Error::InvalidCertificate(CertificateError::Expired | CertificateError::ExpiredContext { .. }) => {
            let last_day = certificate.last_day();
            format!("{CERTIFICATE_FILE} expired on {last_day}; renew it with `quorate cert node`")
        }
        error => unsuitable(error),
    })
}

fn verifier(trusted: &Arc<RootCertStore>) -> Result<Arc<dyn ClientCertVerifier>, String> {
    let verifier = WebPkiClientVerifier::builder_with_provider(trusted.clone(), provider()).build();
    verifier.map_err(|error| error.to_string())
}

/// The name for which clients and nodes verify the certificate of a node.
pub(super) fn node_name() -> ServerName<'static> {
    ServerName::try_from(NODE_NAME).expect("it is a valid DNS name")
}

fn client(
    trusted: &Arc<RootCertStore>,
    own: Option<&Own>,
    versions: &[&'static SupportedProtocolVersion],
) -> Result<Arc<ClientConfig>, String> {
    let builder = ClientConfig::builder_with_provider(provider()).with_protocol_versions(versions);
    let builder = builder.map_err(|error| error.to_string())?.with_root_certificates(trusted.clone());
    let mut config = match own {
        None => builder.with_no_client_auth(),
        Some(Own { chain, key }) => {
            builder.with_client_auth_cert(chain.clone(), key.clone_key()).map_err(unsuitable)?
        }
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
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

fn unsuitable(error: Error) -> String {
    match error {
        Error::InvalidCertificate(error) => format!("{CERTIFICATE_FILE} {}", fault(&error)),
        Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
            format!("{KEY_FILE} is not the key of {CERTIFICATE_FILE}")
        }
        // The only error when a key is loaded.
        Error::General(_) => format!(
            "{KEY_FILE} has an unsupported type; use an RSA key of 2048 to 4096 bits, an ECDSA key on the curve P-256 or P-384, or an Ed25519 key"
        ),
        error => format!("{CERTIFICATE_FILE} and {KEY_FILE} cannot be used: {error}"),
    }
}

/// Accepts only node certificates.
#[derive(Debug)]
struct OnlyNodes(Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for OnlyNodes {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        first: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.0.verify_client_cert(first, others, now)?;
        match Certificate::parse(first) {
            Ok(certificate) if certificate.is_node() => Ok(verified),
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
        self.0.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn built_in_authorities_are_trusted_only_if_no_others_are_named() {
        let built_in = public_authorities(Vec::new(), false).unwrap();
        assert!(built_in.len() > 50, "{}", built_in.len());
        assert!(public_authorities(Vec::new(), true).unwrap_err().contains("SSL_CERT_FILE"));
    }
}
