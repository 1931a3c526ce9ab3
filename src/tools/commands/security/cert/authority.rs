//! The certificate authority (CA) of a cluster, and the certificates that it signs. Pure, except that keys and
//! serial numbers are random.

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData,
};
use time::{Duration, OffsetDateTime};

use quorate_api::wire::tls::certificate::{NODE_NAME, public_key};

/// How long a certificate is valid. Browsers and some libraries reject longer ones.
const CERTIFICATE_DAYS: i64 = 825;
/// How long the CA is valid.
const AUTHORITY_DAYS: i64 = 3_653;
/// Certificates are valid from an hour ago, because clocks of other machines may be slow.
const BEGINS_BEFORE: Duration = Duration::HOUR;

/// The holder of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Holder {
    /// A node.
    Node,
    /// A client.
    Client,
}

/// A certificate and its key, in PEM format.
#[derive(Debug, Clone)]
pub struct Issued {
    /// The certificate.
    pub certificate: String,
    /// The private key.
    pub key: String,
}

/// Creates a CA.
pub fn new_authority(now_s: i64) -> Result<Issued, rcgen::Error> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let mut params = CertificateParams::default();
    let id = params.key_identifier(&key);
    // Each CA has its own name, so that libraries find the right one among several.
    let id: String = id.iter().take(4).map(|byte| format!("{byte:02x}")).collect();
    params.distinguished_name.push(DnType::CommonName, format!("Quorate CA {id}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    set_validity(&mut params, now_s, AUTHORITY_DAYS);
    let certificate = params.self_signed(&key)?;
    Ok(Issued { certificate: certificate.pem(), key: key.serialize_pem() })
}

/// Whether a private key in PEM format belongs to a certificate in DER format.
pub fn fits(key: &str, certificate: &[u8]) -> Result<bool, String> {
    let key = KeyPair::from_pem(key).map_err(|error| format!("is not a private key: {error}"))?;
    Ok(key.subject_public_key_info() == public_key(certificate)?)
}

/// Creates a certificate. `hosts` are DNS names and IP addresses.
pub fn issue(
    authority: &Issued,
    holder: Holder,
    name: &str,
    hosts: &[String],
    now_s: i64,
) -> Result<Issued, rcgen::Error> {
    let issuer = Issuer::from_ca_cert_pem(&authority.certificate, KeyPair::from_pem(&authority.key)?)?;
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name.push(DnType::CommonName, name);
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = match holder {
        Holder::Node => vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth],
        Holder::Client => vec![ExtendedKeyUsagePurpose::ClientAuth],
    };
    set_validity(&mut params, now_s, CERTIFICATE_DAYS);
    let certificate = params.signed_by(&key, &issuer)?;
    Ok(Issued { certificate: certificate.pem(), key: key.serialize_pem() })
}

/// All hosts of a node certificate: the given ones, the node's name, and the names that every node has.
pub fn node_hosts(name: &str, given: &[String]) -> Vec<String> {
    let mut hosts = vec![name.to_owned()];
    let of_every_node = [NODE_NAME, "localhost", "127.0.0.1", "::1"].map(str::to_owned);
    for host in given.iter().chain(&of_every_node) {
        if !hosts.contains(host) {
            hosts.push(host.clone());
        }
    }

    // The gRPC library of Python prints an error for each wildcard that it meets before the name that it searches.
    hosts.sort_by_key(|host| host.starts_with('*'));
    hosts
}

fn set_validity(params: &mut CertificateParams, now_s: i64, days: i64) {
    // Times outside of the range of certificates come only from a broken clock.
    let now = OffsetDateTime::from_unix_timestamp(now_s).unwrap_or(OffsetDateTime::UNIX_EPOCH);
    params.not_before = now - BEGINS_BEFORE;
    params.not_after = now + Duration::days(days);
}
