//! Decodes the files of a `--tls-dir`, and creates the settings of outgoing connections from them.

use std::sync::Arc;

use rustls::client::Resumption;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ALL_VERSIONS, ClientConfig, Error, InconsistentKeys, RootCertStore, SupportedProtocolVersion};

use crate::wire::tls::certificate::read_pem;
use crate::wire::tls::chain::is_reversed;
use crate::wire::tls::failure::fault;
use crate::wire::tls::files::{AUTHORITIES_FILE, CERTIFICATE_FILE, KEY_FILE, OwnFiles, TlsFiles};
use crate::wire::tls::pem;

/// Variables with which a user replaces the CAs of the operating system.
const AUTHORITY_VARIABLES: [&str; 2] = ["SSL_CERT_FILE", "SSL_CERT_DIR"];

/// The headers of both formats for encrypted keys contain this word.
const ENCRYPTED: &[u8] = b"ENCRYPTED";

/// The certificate and key of this process.
pub(super) struct Own {
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(super) key: PrivateKeyDer<'static>,
}

/// The settings for outgoing connections.
pub(super) fn of_client(files: &TlsFiles) -> Result<Arc<ClientConfig>, String> {
    let own = files.own.as_ref().map(own).transpose()?;
    client(&trusted(files)?, own.as_ref(), ALL_VERSIONS)
}

/// The settings for HTTP/1.1 to servers outside of the cluster. The error is a message for the user.
pub(in crate::wire) fn of_outside() -> Result<Arc<ClientConfig>, String> {
    let mut found = rustls_native_certs::load_native_certs().certs;
    // The library skips a certificate after a byte order mark.
    let [variable, _] = AUTHORITY_VARIABLES;
    if let Some(file) = std::env::var_os(variable).and_then(|path| std::fs::read(path).ok()) {
        found.extend(read_pem(&file).unwrap_or_default());
    }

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
            return Err(format!(
                "there are no CA certificates where {file} or {directory} points to; they must have the format PEM"
            ));
        }
        (0, _) => trusted.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned()),
        _ => {}
    }
    Ok(trusted)
}

/// The implementation of all cryptographic functions. Always passed explicitly, because rustls panics if it
/// has to choose between several.
#[expect(
    deprecated,
    reason = "it lacks post-quantum algorithms, but the alternative takes minutes to compile"
)]
pub(super) fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

pub(super) fn own(files: &OwnFiles) -> Result<Own, String> {
    let chain = read_pem(&files.certificate).map_err(|reason| format!("{CERTIFICATE_FILE} {reason}"))?;
    if is_reversed(&chain) {
        return Err(format!(
            "{CERTIFICATE_FILE} has its chain in the wrong order; put the certificate of {KEY_FILE} first, and then the intermediate CAs"
        ));
    }

    if files.key.windows(ENCRYPTED.len()).any(|part| part == ENCRYPTED) {
        return Err(format!(
            "{KEY_FILE} is encrypted; decrypt it with `openssl pkey -in {KEY_FILE} -out decrypted.key`"
        ));
    }
    let text = pem::text(&files.key).map_err(|reason| format!("{KEY_FILE} {reason}"))?;
    let key = PrivateKeyDer::from_pem_slice(text.as_bytes());
    let key = key.map_err(|error| format!("{KEY_FILE} contains no private key: {error}"))?;
    Ok(Own { chain, key })
}

pub(super) fn trusted(files: &TlsFiles) -> Result<Arc<RootCertStore>, String> {
    let mut trusted = RootCertStore::empty();
    let refused = |reason: String| format!("{AUTHORITIES_FILE} {reason}");
    for certificate in read_pem(&files.authorities).map_err(refused)? {
        let added = trusted.add(certificate);
        added.map_err(|error| refused(format!("contains an invalid certificate: {error}")))?;
    }
    Ok(Arc::new(trusted))
}

pub(super) fn client(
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

pub(super) fn unsuitable(error: Error) -> String {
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
