//! Finds the mistakes in a chain of certificates that the errors of rustls do not name. Pure.

use rustls::pki_types::CertificateDer;
use x509_parser::prelude::X509Certificate;

use crate::wire::tls::certificate::parse;

/// What is wrong with a certificate, to follow its name.
pub(super) const IS_AUTHORITY: &str =
    "is the certificate of a CA; request one without CA:TRUE, and put it first in its chain";
pub(super) const CRITICAL_EXTENSION: &str = "has an unsupported critical extension in its chain, such as critical certificate policies; see \"Certificate chains\" in docs/security.md";
pub(super) const NAME_CONSTRAINT: &str = "violates a name constraint of its CA, or the CA has one on URIs, subjects or email addresses, which is not supported; see \"Certificate chains\" in docs/security.md";

/// The extensions that may be critical: key usage, alternative names, basic constraints, name constraints, CRL distribution points
/// and extended key usage.
const SUPPORTED_EXTENSIONS: [&str; 6] =
    ["2.5.29.15", "2.5.29.17", "2.5.29.19", "2.5.29.30", "2.5.29.31", "2.5.29.37"];

/// Whether a CA stands before the certificate of the holder.
pub(super) fn is_reversed(chain: &[CertificateDer<'_>]) -> bool {
    // A root of X.509 version 1 does not say that it is a CA.
    let is_of_holder =
        |one: &X509Certificate<'_>| !one.is_ca() && one.subject().as_raw() != one.issuer().as_raw();
    let chain = parse_all(chain);
    chain.first().is_some_and(|first| first.is_ca()) && chain.iter().any(is_of_holder)
}

/// The name of the CA that has issued the last certificate.
pub(super) fn last_issuer(chain: &[CertificateDer<'_>]) -> String {
    parse_all(chain).last().map(|last| last.issuer().to_string()).unwrap_or_default()
}

/// The likely fault of a chain that a node has rejected without a reason.
pub(super) fn likely_fault(chain: &[CertificateDer<'_>]) -> Option<&'static str> {
    let chain = parse_all(chain);
    if chain.first()?.is_ca() {
        Some(IS_AUTHORITY)
    } else if chain.iter().any(has_unsupported_extension) {
        Some(CRITICAL_EXTENSION)
    } else if chain.iter().any(|one| matches!(one.name_constraints(), Ok(Some(_)))) {
        Some(NAME_CONSTRAINT)
    } else {
        None
    }
}

fn has_unsupported_extension(certificate: &X509Certificate<'_>) -> bool {
    let mut extensions = certificate.extensions().iter();
    extensions.any(|one| one.critical && !SUPPORTED_EXTENSIONS.contains(&one.oid.to_id_string().as_str()))
}

fn parse_all<'a>(chain: &'a [CertificateDer<'_>]) -> Vec<X509Certificate<'a>> {
    chain.iter().filter_map(|der| parse(der).ok()).collect()
}
