//! Determines the caller of each call, on all ports, and which calls need no credentials. Pure.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;

use quorate_api::error::{Error, Result};
use quorate_base::types::access::{Level, TokenHash, is_token};
use quorate_base::types::caller::{Caller, Credentials};

/// Calls and paths that every client may use, so that load balancers need no certificate.
const PUBLIC: [&str; 7] = [
    "/grpc.health.v1.Health/",
    "/livez",
    "/readyz",
    "/favicon.ico",
    "/health",
    "/version",
    // A client of the etcd API exchanges its password for a token. The other calls of this service check their callers.
    "/etcdserverpb.Auth/",
];

/// The caller of one call to `path`. `connection` is the caller as the connection shows it, and `authorization` the
/// header with this name. A token takes precedence over a certificate, and a wrong one is never ignored.
pub fn identify(connection: &Caller, authorization: Option<&[u8]>, path: &str) -> Result<Caller> {
    let token = authorization.and_then(token_of);
    let credentials = match (&connection.credentials, authorization) {
        (Credentials::Plaintext, _) if token.is_some() => {
            return Err(refused(
                "a token was sent without TLS, so others may have read it; replace it with `quorate user token` and \
                 connect with TLS",
            ));
        }
        // Without TLS, the header may be meant for a proxy.
        (Credentials::Plaintext, _) => Credentials::Plaintext,
        (_, Some(_)) => {
            let reason = "the authorization header has no token of a user; send `Bearer qt_...`";
            Credentials::Token(token.ok_or_else(|| refused(reason))?)
        }
        (Credentials::Missing, None) if !is_public(path) => {
            return Err(refused(
                "this call needs a certificate of the cluster's CA, or a token; for commands, see --tls-dir",
            ));
        }
        (credentials, None) => credentials.clone(),
    };
    Ok(Caller { credentials, address: connection.address })
}

/// The hash of the token in an authorization header: `Bearer TOKEN`, or `Basic` with the token as password, which
/// browsers send.
fn token_of(authorization: &[u8]) -> Option<TokenHash> {
    let (scheme, value) = std::str::from_utf8(authorization).ok()?.split_once(' ')?;
    let token = match scheme.to_ascii_lowercase().as_str() {
        "bearer" => value.trim().to_owned(),
        "basic" => {
            let decoded = String::from_utf8(BASE64.decode(value.trim()).ok()?).ok()?;
            decoded.split_once(':')?.1.to_owned()
        }
        _ => return None,
    };
    is_token(&token).then(|| TokenHash::of(&token))
}

/// The level that a caller needs for a path on the HTTP port. `None`: no credentials are needed.
pub fn level_of(path: &str) -> Option<Level> {
    match path.strip_prefix("/console") {
        _ if is_public(path) => None,
        Some(_) => Some(Level::View),
        None => Some(Level::None),
    }
}

/// Whether a call or path needs no credentials.
pub fn is_public(path: &str) -> bool {
    // HAProxy sends `OPTIONS /` by default.
    path == "/" || PUBLIC.iter().any(|public| path.starts_with(public))
}

fn refused(reason: &str) -> Error {
    Error::Unauthenticated { reason: reason.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOKEN: &str = "qt_0123";

    /// The credentials of a call, or its refusal.
    fn found(
        credentials: Credentials,
        authorization: Option<&str>,
        path: &str,
    ) -> Result<Credentials, String> {
        let connection = Caller { credentials, address: None };
        let caller = identify(&connection, authorization.map(str::as_bytes), path);
        caller.map(|caller| caller.credentials).map_err(|error| error.to_string())
    }

    fn certificate() -> Credentials {
        Credentials::Certificate { names: vec!["orders".into()], serial: "01".into() }
    }

    #[test]
    fn a_caller_without_credentials_may_only_ask_for_the_health() {
        let of_etcd = ["/health", "/version", "/etcdserverpb.Auth/Authenticate"];
        for path in ["/", "/livez", "/readyz", "/grpc.health.v1.Health/Check"].into_iter().chain(of_etcd) {
            assert!(found(Credentials::Missing, None, path).is_ok(), "{path}");
        }
        for path in ["/metrics", "/console/", "/quorate.v1.Kv/Get", "/quorate.v1.Cluster/Status"] {
            assert!(found(Credentials::Missing, None, path).is_err(), "{path}");
            for credentials in [certificate(), Credentials::Node, Credentials::Plaintext] {
                assert_eq!(found(credentials.clone(), None, path), Ok(credentials), "{path}");
            }
        }
    }

    #[test]
    fn a_token_replaces_the_certificate_and_other_headers_are_refused() {
        let token = Ok(Credentials::Token(TokenHash::of(TOKEN)));
        let basic = format!("Basic {}", BASE64.encode(format!("any:{TOKEN}")));
        for authorization in [format!("Bearer {TOKEN}"), format!("bearer {TOKEN}"), basic] {
            for credentials in [Credentials::Missing, Credentials::Node, certificate()] {
                assert_eq!(found(credentials, Some(&authorization), "/metrics"), token, "{authorization}");
            }
            let refused = found(Credentials::Plaintext, Some(&authorization), "/metrics").unwrap_err();
            assert!(refused.contains("without TLS"), "{refused}");
        }
        for other in ["", "Bearer", "Bearer abc", "Basic ???", "Digest qt_1", TOKEN] {
            assert!(found(certificate(), Some(other), "/metrics").is_err(), "{other}");
            assert_eq!(found(Credentials::Plaintext, Some(other), "/metrics"), Ok(Credentials::Plaintext));
        }
    }

    #[test]
    fn the_console_needs_the_level_view() {
        let levels =
            ["/livez", "/", "/metrics", "/console", "/console/state.json", "/consoles"].map(level_of);
        let (known, view) = (Some(Level::None), Some(Level::View));
        assert_eq!(levels, [None, None, known, view, view, view]);
    }
}
