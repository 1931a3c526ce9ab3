//! Refuses requests that a website sends to a node through the browser of its reader.
//!
//! A website can point its name at the address of a node (DNS rebinding). The browser then lets its scripts read
//! the answers, because they seem to come from the website itself. Such a request has the website's name in
//! `Host`. HTTP/2 has the name in `:authority` instead, but browsers use HTTP/2 only with TLS.
//!
//! The other ports need no such check. gRPC needs HTTP/2, and the JSON API of etcd refuses the header `Origin`, which browsers
//! add to every POST.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::header::HOST;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

/// Why a request with another host name is refused, and what to do.
pub(crate) const WRONG_HOST: &str = "without TLS, the header Host must be localhost, an IP address, a name that the \
    node advertises, or a name in --allowed-hosts; add the name that the client or the proxy sends to that option of the node";

/// The names that requests to a port may have in `Host`.
#[derive(Clone)]
pub(crate) enum AllowedHosts {
    Any,
    /// These names, `localhost` and IP addresses.
    Listed(Arc<[String]>),
}

impl AllowedHosts {
    /// With TLS, the browser refuses the certificate of the node for the website's name.
    pub(crate) fn of_port(has_tls: bool, listed: Vec<String>) -> AllowedHosts {
        if has_tls { AllowedHosts::Any } else { AllowedHosts::Listed(listed.into()) }
    }

    /// Whether a request with this URI and these headers may be answered.
    pub(crate) fn allow(&self, uri: &Uri, headers: &HeaderMap) -> bool {
        // Browsers send this header only with HTTPS, so there is a proxy with a certificate of its own.
        let is_same_site =
            headers.get("sec-fetch-site").is_some_and(|site| site == "same-origin" || site == "none");
        is_same_site || self.allow_name(uri, headers)
    }

    /// Like [`AllowedHosts::allow`], without the exception for a proxy.
    pub(crate) fn allow_name(&self, uri: &Uri, headers: &HeaderMap) -> bool {
        let listed = match self {
            AllowedHosts::Any => return true,
            AllowedHosts::Listed(listed) => listed,
        };
        let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        // Browsers always send `Host`.
        let is_own_host =
            !headers.contains_key(HOST) || text("host").is_some_and(|host| is_own(host, listed));
        // A proxy can turn `Host` into `:authority`.
        let is_own_authority = uri.host().is_none_or(|host| is_own(host, listed));
        is_own_host && is_own_authority
    }
}

/// Passes a request on if no foreign website can have sent it.
pub(super) async fn check_site(State(hosts): State<AllowedHosts>, request: Request, next: Next) -> Response {
    let is_allowed = hosts.allow(request.uri(), request.headers());
    match is_allowed {
        true => next.run(request).await,
        false => (StatusCode::MISDIRECTED_REQUEST, format!("refused: {WRONG_HOST}\n")).into_response(),
    }
}

/// Whether `host` is `localhost`, an IP address or a listed name, with or without a port and a final dot.
fn is_own(host: &str, listed: &[String]) -> bool {
    let name = match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next(),
        None => host.split(':').next(),
    };
    let name = name.unwrap_or_default().trim_end_matches('.');
    name.eq_ignore_ascii_case("localhost")
        || name.parse::<IpAddr>().is_ok()
        || listed.iter().any(|allowed| name.eq_ignore_ascii_case(allowed.trim_end_matches('.')))
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (name.parse().unwrap(), HeaderValue::from_static(value))).collect()
    }

    #[test]
    fn only_a_website_with_a_name_of_its_own_is_refused() {
        let hosts = AllowedHosts::Listed(vec!["kv.example".to_owned()].into());
        for host in
            ["localhost:7402", "LOCALHOST", "127.0.0.1:7402", "[::1]:7402", "10.0.0.1", "KV.example.:80"]
        {
            assert!(hosts.allow(&Uri::default(), &headers(&[("host", host)])), "{host}");
        }
        for host in
            ["page.example:7402", "localhost.page.example", "127.0.0.1.page.example", "a.kv.example", ""]
        {
            assert!(!hosts.allow(&Uri::default(), &headers(&[("host", host)])), "{host}");
        }
        let proxy = [("host", "console.example"), ("sec-fetch-site", "same-origin")];
        assert!(hosts.allow(&Uri::default(), &headers(&proxy)));
        let other = [("host", "console.example"), ("sec-fetch-site", "cross-site")];
        assert!(!hosts.allow(&Uri::default(), &headers(&other)));
        let unlisted = AllowedHosts::Listed(Vec::new().into());
        for (hosts, uri, expected) in [
            (&hosts, "http://kv.example:7404/", true),
            (&hosts, "http://[::1]:7404/", true),
            (&hosts, "http://page.example:7404/", false),
            (&unlisted, "http://page.example:7404/", false),
        ] {
            assert_eq!(hosts.allow(&Uri::from_static(uri), &HeaderMap::new()), expected, "{uri}");
        }
    }

    #[test]
    fn names_are_checked_without_tls_also_if_none_are_listed() {
        let is_checked = |has_tls: bool, listed: Vec<String>| {
            let hosts = AllowedHosts::of_port(has_tls, listed);
            !hosts.allow(&Uri::default(), &headers(&[("host", "page.example")]))
        };
        assert!(is_checked(false, Vec::new()));
        assert!(is_checked(false, vec!["n1".to_owned()]));
        assert!(!is_checked(true, vec!["n1".to_owned()]));
    }
}
