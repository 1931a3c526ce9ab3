//! Refuses requests that a website sends to the console of a node on the user's own machine.
//!
//! A website can point its name at a loopback address (DNS rebinding). The browser then lets its scripts read
//! the answers, because they seem to come from the website itself. Such a request has the website's name in
//! `Host`.

use std::net::IpAddr;

use axum::extract::Request;
use axum::http::header::HOST;
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

const REFUSAL: &str = "refused: the address in the browser must be localhost or an IP address; a proxy without \
                       HTTPS in front of this console must send \"Host: localhost\"\n";

/// Passes a request on if no foreign website can have sent it.
pub(super) async fn check_site(request: Request, next: Next) -> Response {
    match is_own_site(request.headers()) {
        true => next.run(request).await,
        false => (StatusCode::MISDIRECTED_REQUEST, REFUSAL).into_response(),
    }
}

pub(crate) fn is_own_site(headers: &HeaderMap) -> bool {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    // Browsers send this header only with HTTPS, so there is a proxy with a certificate of its own.
    let is_same_site = matches!(text("sec-fetch-site"), Some("same-origin" | "none"));
    // Browsers always send `Host`.
    is_same_site || !headers.contains_key(HOST) || text(HOST.as_str()).is_some_and(is_local)
}

/// Whether `host` is `localhost` or an IP address, with or without a port.
fn is_local(host: &str) -> bool {
    let name = match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next(),
        None => host.split(':').next(),
    };
    name.is_some_and(|name| name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok())
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    #[test]
    fn only_a_website_with_a_name_of_its_own_is_refused() {
        let headers = |pairs: &[(&'static str, &'static str)]| -> HeaderMap {
            pairs
                .iter()
                .map(|(name, value)| (name.parse().unwrap(), HeaderValue::from_static(value)))
                .collect()
        };
        for host in ["localhost:7402", "LOCALHOST", "127.0.0.1:7402", "[::1]:7402", "10.0.0.1"] {
            assert!(is_own_site(&headers(&[("host", host)])), "{host}");
        }
        for host in ["attacker.example:7402", "localhost.attacker.example", "127.0.0.1.attacker.example", ""]
        {
            assert!(!is_own_site(&headers(&[("host", host)])), "{host}");
        }
        let proxy = [("host", "console.example"), ("sec-fetch-site", "same-origin")];
        assert!(is_own_site(&headers(&proxy)));
        let other = [("host", "console.example"), ("sec-fetch-site", "cross-site")];
        assert!(!is_own_site(&headers(&other)));
    }
}
