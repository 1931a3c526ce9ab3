//! Reads X.509 certificates: names, serial number and validity. Pure.

use std::net::IpAddr;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use time::OffsetDateTime;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use quorate_base::types::caller::DNS_PREFIX;

use crate::wire::tls::pem;

/// The default DNS name of node certificates. Clients and nodes ask for it, whatever address they connect to.
pub const NODE_NAME: &str = "node.quorate";

/// What a certificate says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    /// URIs, common names, email addresses and [`Certificate::hosts`]. A user is searched for in this order, so that a
    /// certificate keeps its user when it gets another name of a later kind.
    pub names: Vec<String>,
    /// The DNS names and IP addresses.
    pub hosts: Vec<String>,
    /// The serial number in hexadecimal digits.
    pub serial: String,
    /// Beginning of the validity, in seconds since the Unix epoch.
    pub begins_s: i64,
    /// End of the validity, in seconds since the Unix epoch.
    pub expires_s: i64,
    /// Whether it is the certificate of a CA.
    pub is_authority: bool,
}

impl Certificate {
    /// Parses a certificate in DER format. The error is a reason for messages.
    pub fn parse(der: &[u8]) -> Result<Certificate, String> {
        let parsed = parse(der)?;
        let others = alternative_names(&parsed)?;
        let uris = others.iter().filter_map(uri).map(str::to_owned);
        let common_names = parsed.subject().iter_common_name().filter_map(|name| name.as_str().ok());
        let emails = others.iter().filter_map(email).map(str::to_owned);
        let hosts: Vec<String> = others.iter().filter_map(host).collect();
        Ok(Certificate {
            names: uris.chain(common_names.map(str::to_owned)).chain(emails).chain(hosts.clone()).collect(),
            hosts,
            serial: parsed.raw_serial().iter().map(|byte| format!("{byte:02x}")).collect(),
            begins_s: parsed.validity().not_before.timestamp(),
            expires_s: parsed.validity().not_after.timestamp(),
            is_authority: parsed.is_ca(),
        })
    }

    /// Whether the holder may act as a node of a cluster with its own CA.
    pub fn is_node(&self) -> bool {
        self.has_host(NODE_NAME)
    }

    /// Whether it has exactly this name. A wildcard does not count.
    pub fn has_host(&self, name: &str) -> bool {
        self.hosts.iter().any(|host| host.eq_ignore_ascii_case(name))
    }

    /// The last day of the validity, such as `2029-03-25`.
    pub fn last_day(&self) -> String {
        let expires = OffsetDateTime::from_unix_timestamp(self.expires_s);
        expires.map_or_else(|_| "an unknown day".to_owned(), |expires| expires.date().to_string())
    }
}

/// The names for which a user of an external certificate is searched, in order. A shared CA often lets the holder choose the common
/// name, so no name may pass for a URI or a DNS name that the certificate lacks.
pub(super) fn external_names(der: &[u8]) -> Result<Vec<String>, String> {
    let parsed = parse(der)?;
    let others = alternative_names(&parsed)?;
    let uris: Vec<&str> = others.iter().filter_map(uri).collect();

    let mut names = Certificate::parse(der)?.names;
    names.retain(|name| !name.starts_with(DNS_PREFIX));
    names.extend(others.iter().filter_map(dns_name).map(|name| format!("{DNS_PREFIX}{name}")));
    names.retain(|name| !name.contains("://") || uris.contains(&name.as_str()));
    Ok(names)
}

/// The certificates in a PEM file, in DER format. The error is a reason for messages.
pub fn read_pem(text: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let text = pem::text(text)?;
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    match certificates {
        Ok(certificates) if certificates.is_empty() && text.contains("BEGIN PKCS7") => {
            Err("has the format PKCS #7; convert it with `openssl pkcs7 -print_certs`".to_owned())
        }
        Ok(certificates) if certificates.is_empty() => Err("contains no certificate".to_owned()),
        Ok(certificates) => Ok(certificates),
        Err(error) => Err(format!("is not a valid PEM file: {error}")),
    }
}

/// Whether a certificate in DER format may authenticate a server. One that names no purposes may.
pub(super) fn is_for_servers(der: &[u8]) -> Result<bool, String> {
    let certificate = parse(der)?;
    let purposes = certificate.extended_key_usage().map_err(|error| error.to_string())?;
    Ok(purposes.is_none_or(|purposes| purposes.value.server_auth))
}

/// Whether the key of `authority` has signed the certificate. Both are in DER format.
pub fn is_signed_by(der: &[u8], authority: &[u8]) -> Result<bool, String> {
    let (certificate, authority) = (parse(der)?, parse(authority)?);
    Ok(certificate.verify_signature(Some(authority.public_key())).is_ok())
}

/// Finds the certificate that expires first: the given one or a CA that it needs. `authorities` may contain others too.
/// Of several certificates for one key of a CA, the last to expire counts. All are in DER format.
pub fn first_to_expire(der: &[u8], authorities: &[&[u8]]) -> Result<Certificate, String> {
    let certificate = Certificate::parse(der)?;
    if is_signed_by(der, der)? {
        return Ok(certificate);
    }
    // Two CAs can have signed each other.
    let others: Vec<&[u8]> = authorities.iter().copied().filter(|other| *other != der).collect();
    let signers = others.iter().filter(|other| is_signed_by(der, other).unwrap_or_default());
    let first = signers.filter_map(|signer| first_to_expire(signer, &others).ok());
    Ok(match first.max_by_key(|authority| authority.expires_s) {
        Some(authority) if authority.expires_s < certificate.expires_s => authority,
        Some(_) | None => certificate,
    })
}

/// The public key of a certificate in DER format, with its algorithm.
pub fn public_key(der: &[u8]) -> Result<Vec<u8>, String> {
    Ok(parse(der)?.public_key().raw.to_vec())
}

pub(super) fn parse(der: &[u8]) -> Result<X509Certificate<'_>, String> {
    let parsed = X509Certificate::from_der(der);
    parsed.map(|(_, certificate)| certificate).map_err(|error| format!("is not a certificate: {error}"))
}

fn alternative_names<'a, 'b>(certificate: &'b X509Certificate<'a>) -> Result<&'b [GeneralName<'a>], String> {
    let extension = certificate.subject_alternative_name().map_err(|error| error.to_string())?;
    Ok(extension.map(|extension| extension.value.general_names.as_slice()).unwrap_or_default())
}

fn dns_name<'a>(name: &GeneralName<'a>) -> Option<&'a str> {
    match name {
        GeneralName::DNSName(name) => Some(name),
        _ => None,
    }
}

fn uri<'a>(name: &GeneralName<'a>) -> Option<&'a str> {
    match name {
        GeneralName::URI(uri) => Some(uri),
        _ => None,
    }
}

fn email<'a>(name: &GeneralName<'a>) -> Option<&'a str> {
    match name {
        GeneralName::RFC822Name(email) => Some(email),
        _ => None,
    }
}

fn host(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let four = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            let sixteen = || <[u8; 16]>::try_from(*bytes).map(IpAddr::from);
            four.or_else(|_| sixteen()).ok().map(|address| address.to_string())
        }
        _ => None,
    }
}
