//! Finds a CA that connects the two directories of a node. Pure.
//!
//! Certificates that `--tls-dir` verifies can use all keys. So its CAs must be neither above nor below an external CA. Only the CA
//! of the node's own certificate may be below one. A connection through a CA that is in none of the files is not found.

use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{X509Certificate, X509Error};

use crate::wire::tls::certificate::{Certificate, parse};

/// The certificates of one directory.
pub(super) struct DirectoryCertificates<'a> {
    /// The first one in `tls.crt`.
    leaf: X509Certificate<'a>,
    /// The others in `tls.crt`.
    intermediates: Vec<X509Certificate<'a>>,
    /// Those in `ca.crt`.
    trusted: Vec<X509Certificate<'a>>,
}

impl<'a> DirectoryCertificates<'a> {
    /// The chain must not be empty. The error is a reason for messages.
    pub(super) fn parse(
        chain: &'a [CertificateDer<'static>],
        trusted: &'a [CertificateDer<'static>],
    ) -> Result<DirectoryCertificates<'a>, String> {
        Ok(DirectoryCertificates {
            leaf: parse(&chain[0])?,
            intermediates: chain[1..].iter().filter_map(|der| parse(der).ok()).collect(),
            trusted: trusted.iter().filter_map(|der| parse(der).ok()).collect(),
        })
    }
}

/// The subject of a CA that `cluster` must not trust.
pub(super) fn shared_authority<'a>(
    cluster: &DirectoryCertificates<'a>,
    external: &DirectoryCertificates<'a>,
) -> Option<String> {
    let files = [&cluster.intermediates, &cluster.trusted, &external.intermediates, &external.trusted];
    let known: Vec<&X509Certificate<'a>> = files.into_iter().flatten().collect();

    let of_node = with_issuers(&cluster.leaf, &known);
    let is_trusted = |one: &X509Certificate<'_>| cluster.trusted.iter().any(|own| is_same(own, one));
    let nearest = of_node.iter().copied().find(|one| is_trusted(one));
    let foreign = foreign_certificates(external, &of_node);
    let above_foreign: Vec<_> = foreign.iter().flat_map(|one| with_issuers(one, &known)).collect();

    let shared = cluster.trusted.iter().find(|own| {
        let is_of_node = nearest.is_some_and(|nearest| is_same(nearest, own));
        let is_below = with_issuers(own, &known).iter().any(|issuer| contains(&foreign, issuer));
        contains(&above_foreign, own) || (is_below && !is_of_node)
    });
    shared.map(|own| own.subject().to_string())
}

/// The certificates of the external directory that are not the cluster's own. `of_node` is the node's certificate with its issuers.
fn foreign_certificates<'a, 'b>(
    external: &'b DirectoryCertificates<'a>,
    of_node: &[&X509Certificate<'_>],
) -> Vec<&'b X509Certificate<'a>> {
    // A file with the CAs of both directories is harmless here.
    let is_bundle = external.trusted.len() > 1;
    let trusted = external.trusted.iter().filter(|one| !(is_bundle && has_issued(one, of_node[0])));
    let intermediates = external.intermediates.iter().filter(|one| !contains(of_node, one));
    let mut foreign: Vec<_> = trusted.chain(intermediates).collect();

    // While the cluster's CA is replaced, two node certificates can have different issuers.
    let is_node = Certificate::parse(external.leaf.as_raw()).is_ok_and(|leaf| leaf.is_node());
    let has_same_issuer =
        of_node.iter().any(|one| has_issued(one, of_node[0]) && has_issued(one, &external.leaf));
    if !is_node && !has_same_issuer {
        foreign.push(&external.leaf);
    }
    foreign
}

/// The certificate, followed by all known CAs above it, the nearest first.
fn with_issuers<'a, 'b>(
    certificate: &'b X509Certificate<'a>,
    known: &[&'b X509Certificate<'a>],
) -> Vec<&'b X509Certificate<'a>> {
    let mut found = vec![certificate];
    let mut others = known.to_vec();
    let mut next = 0;
    while let Some(current) = found.get(next).copied() {
        found.extend(others.extract_if(.., |other| is_same(other, current) || has_issued(other, current)));
        next += 1;
    }
    found
}

fn contains(certificates: &[&X509Certificate<'_>], wanted: &X509Certificate<'_>) -> bool {
    certificates.iter().any(|one| is_same(one, wanted))
}

/// A CA that was renewed or cross-signed has several certificates for one key.
fn is_same(one: &X509Certificate<'_>, other: &X509Certificate<'_>) -> bool {
    let has_same_key = one.public_key().raw == other.public_key().raw;
    one.as_raw() == other.as_raw() || (has_same_key && one.is_ca() && other.is_ca())
}

/// If the signature cannot be checked, the name of the issuer decides.
fn has_issued(authority: &X509Certificate<'_>, certificate: &X509Certificate<'_>) -> bool {
    if authority.subject().as_raw() != certificate.issuer().as_raw() {
        return false;
    }
    let verified = certificate.verify_signature(Some(authority.public_key()));
    matches!(verified, Ok(()) | Err(X509Error::SignatureUnsupportedAlgorithm))
}
