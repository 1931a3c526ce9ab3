//! Explains why a connection with TLS failed, or why a certificate cannot be used. Pure.

use std::error::Error as StdError;
use std::io;

use rustls::{AlertDescription, CertificateError, ClientConfig, Error, InvalidMessage};

use crate::wire::tls::chain::{CRITICAL_EXTENSION, IS_AUTHORITY, NAME_CONSTRAINT, likely_fault};

/// The faults for which rustls has no case, by their names in webpki.
const OTHER_FAULTS: [(&str, &str); 6] = [
    (
        "UnsupportedCertVersion",
        "has X.509 version 1, but version 3 is needed; use `quorate cert`, or `openssl x509 -req` with -extfile",
    ),
    ("UnsupportedCriticalExtension", CRITICAL_EXTENSION),
    ("NameConstraintViolation", NAME_CONSTRAINT),
    ("CaUsedAsEndEntity", IS_AUTHORITY),
    ("EndEntityUsedAsCa", "has an issuer in its chain that is not a CA, since it lacks CA:TRUE"),
    (
        "PathLenConstraintViolated",
        "has more intermediate CAs in its chain than the path length of a CA allows",
    ),
];

fn inner(error: &io::Error) -> Option<&Error> {
    let inner: &(dyn StdError + 'static) = error.get_ref()?;
    inner.downcast_ref()
}

/// The reason for an administrator, as a sentence about the node. `config` has the certificate of this side.
pub(super) fn explain(error: &io::Error, config: &ClientConfig) -> String {
    match inner(error) {
        Some(Error::AlertReceived(AlertDescription::CertificateUnknown)) => of_rejected_chain(config),
        Some(error) => of_tls(error),
        None if error.kind() == io::ErrorKind::UnexpectedEof => {
            "the node closed the connection during the TLS handshake".to_owned()
        }
        None => error.to_string(),
    }
}

/// TLS has one alert for many faults, so this side examines its own chain.
fn of_rejected_chain(config: &ClientConfig) -> String {
    let own = config.client_auth_cert_resolver.resolve(&[], &[]);
    let fault = own.and_then(|own| likely_fault(&own.cert));
    let fault = fault.unwrap_or("has an invalid or unsupported chain, for example because of a name constraint of the root CA; the log of the node names the cause");
    format!("the node rejected the certificate in --tls-dir: it {fault}")
}

fn of_tls(error: &Error) -> String {
    let reason = match error {
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "the node does not use TLS; start it with --tls-dir"
        }
        Error::InvalidCertificate(error) => return of_certificate(error),
        Error::AlertReceived(alert) => return of_alert(*alert),
        error => return format!("TLS: {error}"),
    };
    reason.to_owned()
}

/// This side has rejected the certificate of the node.
fn of_certificate(error: &CertificateError) -> String {
    let reason = match error {
        CertificateError::UnknownIssuer => {
            "the node has a certificate of another CA, or its chain lacks an intermediate CA; check --tls-dir, and --tls-name for an external CA"
        }
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "the node's certificate has expired; renew it with `quorate cert node` or at its CA"
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "the node's certificate is not valid yet; check the clocks"
        }
        CertificateError::NotValidForNameContext { expected, presented } => {
            // rustls gives them as `DnsName("kv.example.com")`.
            let names: Vec<&str> = presented
                .iter()
                .filter_map(|name| name.strip_prefix("DnsName(\"")?.strip_suffix("\")"))
                .collect();
            return format!(
                "the certificate at this address lacks the name {}; its DNS names are [{}]; check --tls-name",
                expected.to_str(),
                names.join(", ")
            );
        }
        CertificateError::NotValidForName => "the certificate at this address is not a node certificate",
        error => return format!("the node's certificate {}", fault(error)),
    };
    reason.to_owned()
}

/// Why a node has refused a connection, as a sentence about the client. `None` if the client sent nothing or closed the
/// connection, as load balancers do.
pub(super) fn explain_refusal(error: &io::Error) -> Option<String> {
    Some(match inner(error) {
        None if error.kind() != io::ErrorKind::InvalidData => return None,
        None => error.to_string(),
        Some(Error::InvalidCertificate(error)) => format!("the client's certificate {}", fault(error)),
        Some(Error::NoCertificatesPresented) => "the client has no certificate".to_owned(),
        Some(Error::AlertReceived(alert)) => {
            format!(
                "the client ended the TLS handshake, perhaps because of the node's certificate: {alert:?}"
            )
        }
        Some(error) => format!("TLS: {error}"),
    })
}

/// What is wrong with a certificate, to follow its name.
pub(super) fn fault(error: &CertificateError) -> String {
    let fault = match error {
        CertificateError::UnknownIssuer => {
            "is not signed by a CA in ca.crt, or its chain lacks an intermediate CA, which must follow it in the same file"
        }
        CertificateError::BadSignature => {
            "has a signature that its CA does not verify; ca.crt may have another CA of the same name, or the RSA key of a CA has fewer than 2048 bits"
        }
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => "has expired",
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "is not valid yet; check the clocks"
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "must allow the authentication of clients, and that of a node also the authentication of servers"
        }
        CertificateError::ApplicationVerificationFailure => "is not a node certificate",
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            "is signed with an unsupported algorithm in its chain, such as SHA-1, P-521, or ECDSA with SHA-512; use SHA-256 or SHA-384, and a CA with an RSA key or an ECDSA key on the curve P-256 or P-384"
        }
        CertificateError::Other(other) => {
            let text = other.to_string();
            match OTHER_FAULTS.into_iter().find(|&(name, _)| text.contains(name)) {
                Some((_, fault)) => fault,
                None => return format!("cannot be used: {text}"),
            }
        }
        error => return format!("cannot be used: {error}"),
    };
    fault.to_owned()
}

/// The node has rejected the certificate of this side.
fn of_alert(alert: AlertDescription) -> String {
    let reason = match alert {
        AlertDescription::UnknownCA => {
            "the node rejected the certificate in --tls-dir: it is of another CA, or its chain in tls.crt lacks an intermediate CA"
        }
        AlertDescription::DecryptError => {
            "the node rejected the certificate in --tls-dir: its chain has an unsupported signature algorithm, such as SHA-1, P-521, or ECDSA with SHA-512, or is of another CA with the same name"
        }
        AlertDescription::CertificateExpired => {
            "the node rejected the certificate in --tls-dir: it has expired or is not valid yet"
        }
        AlertDescription::AccessDenied => {
            "the node rejected the certificate in --tls-dir: this port accepts only node certificates"
        }
        AlertDescription::UnsupportedCertificate => {
            "the node rejected the certificate in --tls-dir: it must allow the authentication of clients"
        }
        AlertDescription::CertificateRequired => "the node requires a certificate",
        AlertDescription::NoApplicationProtocol => "another protocol is used at this address",
        alert => return format!("the node ended the TLS handshake: {alert:?}"),
    };
    reason.to_owned()
}
