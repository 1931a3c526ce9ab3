//! Parses the addresses of nodes. Pure.

use std::net::Ipv6Addr;
use std::str::FromStr;

const HTTPS: &str = "https://";

/// At least one `host:port`, separated by commas or white space. One that demands TLS keeps its `https://`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoints(pub Vec<String>);

impl Endpoints {
    /// Each as `host:port`. Before connecting without TLS, call [`Endpoints::check_plaintext`].
    pub fn addresses(&self) -> Vec<String> {
        self.0.iter().map(|endpoint| endpoint.trim_start_matches(HTTPS).to_owned()).collect()
    }

    /// Refuses an endpoint that demands TLS. The error names the `option` that turns it on.
    pub fn check_plaintext(&self, option: &str) -> Result<(), String> {
        match self.0.iter().find(|endpoint| endpoint.starts_with(HTTPS)) {
            Some(endpoint) => Err(format!("{endpoint:?} needs TLS; name a directory with ca.crt ({option})")),
            None => Ok(()),
        }
    }
}

impl FromStr for Endpoints {
    type Err = String;

    fn from_str(text: &str) -> Result<Endpoints, String> {
        let parts = text.split(|letter: char| letter == ',' || letter.is_whitespace());
        let parts = parts.filter(|part| !part.is_empty());
        let endpoints = parts.map(parse).collect::<Result<Vec<String>, String>>()?;
        if endpoints.is_empty() {
            return Err("names no node; use HOST:PORT".to_string());
        }
        Ok(Endpoints(endpoints))
    }
}

/// Parses one address. Invalid ones are refused here: a bad second endpoint would fail only after the first
/// node did.
fn parse(text: &str) -> Result<String, String> {
    let refused = |reason: &str| Err(format!("{text:?} {reason}"));
    let address = match text.split_once("://") {
        None => text,
        Some(("http" | "https", rest)) => rest.strip_suffix('/').unwrap_or(rest),
        Some(_) => return refused("is not HOST:PORT"),
    };
    let Some((host, port)) = address.rsplit_once(':') else {
        return refused("has no port; use HOST:PORT");
    };
    if host.contains(':') && !is_in_brackets(host) {
        return refused("is not HOST:PORT; an IPv6 address needs brackets, as in [::1]:7400");
    }
    let is_number = port.bytes().all(|byte| byte.is_ascii_digit());
    if !is_number || port.parse::<u16>().unwrap_or(0) == 0 {
        return refused("has no port from 1 to 65535; use HOST:PORT");
    }
    let is_of_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    if !is_in_brackets(host) && (host.is_empty() || !host.bytes().all(is_of_name)) {
        return refused("has no valid host; use HOST:PORT");
    }
    let scheme = if text.starts_with(HTTPS) { HTTPS } else { "" };
    Ok(format!("{scheme}{address}"))
}

fn is_in_brackets(host: &str) -> bool {
    let inner = host.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
    inner.is_some_and(|inner| inner.parse::<Ipv6Addr>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str, expected: &[&str]) {
        let Endpoints(endpoints) = text.parse().unwrap();
        assert_eq!(endpoints, expected, "{text:?}");
    }

    #[test]
    fn white_space_trailing_commas_and_http_scheme_are_accepted() {
        check("127.0.0.1:7400", &["127.0.0.1:7400"]);
        check(" n1:7400, n2:7400 ,\n", &["n1:7400", "n2:7400"]);
        check("n1:7400 n2:7400", &["n1:7400", "n2:7400"]);
        check("http://n_1.example:7400/,", &["n_1.example:7400"]);
        check("[::1]:7400,http://[fe80::1]:1", &["[::1]:7400", "[fe80::1]:1"]);
    }

    #[test]
    fn invalid_addresses_are_refused_and_named() {
        for text in ["", " , "] {
            assert!(text.parse::<Endpoints>().is_err(), "{text:?}");
        }
        let wrong = [
            "localhost",
            ":7400",
            "a:port",
            "a:70000",
            "a:0",
            "a:+1",
            "::1",
            "::1:7400",
            "[::1]",
            "[::g]:7400",
            "[::1]x:7400",
            "https://a",
            "grpc://a:7400",
            "http://a:7400/path",
            "me@a:7400",
            "a:7400;b:7400",
        ];
        for wrong in wrong {
            let refused = format!("n1:7400,{wrong}").parse::<Endpoints>();
            assert!(refused.unwrap_err().starts_with(&format!("{wrong:?} ")));
        }
    }
}
