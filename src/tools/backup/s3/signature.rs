//! Signs requests to an S3 storage: version 4 of the signatures of AWS, in headers. Pure.
//!
//! The SHA-256 of the body is signed too, so the storage refuses a file that was damaged on its way.

use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use md5::{Digest as _, Md5};
use ring::hmac;

use crate::backup::file::sha256;

/// A key pair, and the token of temporary ones.
pub struct Credentials {
    /// The access key id.
    pub id: String,
    /// The secret access key.
    pub secret: String,
    /// The session token.
    pub token: Option<String>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("id", &self.id).finish_non_exhaustive()
    }
}

/// The parts of a request that are signed, as they are sent.
#[derive(Debug, Clone, Copy)]
pub struct Request<'a> {
    /// The method, such as `GET`.
    pub method: &'static str,
    /// The header `host`.
    pub host: &'a str,
    pub path: &'a str,
    pub query: &'a str,
    pub body: &'a [u8],
}

/// The headers of a request, with its signature.
pub fn headers(
    request: Request<'_>,
    region: &str,
    credentials: &Credentials,
    now_ms: u64,
) -> Vec<(&'static str, String)> {
    let now = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(now_ms)).to_string();
    let time: String = now.chars().filter(|letter| !"-:".contains(*letter)).collect();
    let hash = sha256(request.body);
    let mut headers = Vec::new();
    if request.method == "PUT" {
        // Buckets with Object Lock require it. Some storages refuse the newer headers with a checksum.
        headers.push(("content-md5", BASE64.encode(Md5::digest(request.body))));
    }
    headers.extend([
        ("host", request.host.to_owned()),
        ("x-amz-content-sha256", hash.clone()),
        ("x-amz-date", time.clone()),
    ]);
    headers.extend(credentials.token.clone().map(|token| ("x-amz-security-token", token)));
    let names: Vec<&str> = headers.iter().map(|(name, _)| *name).collect();
    let names = names.join(";");
    let lines: String = headers.iter().map(|(name, value)| format!("{name}:{value}\n")).collect();
    let Request { method, path, query, .. } = request;
    let signed = format!("{method}\n{path}\n{query}\n{lines}\n{names}\n{hash}");
    let scope = format!("{}/{region}/s3/aws4_request", time.split('T').next().unwrap_or_default());
    let text = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", sha256(signed.as_bytes()));
    let secret = format!("AWS4{}", credentials.secret).into_bytes();
    let key = scope.split('/').fold(secret, |key, part| hmac(&key, part));
    let signature: String = hmac(&key, &text).iter().map(|byte| format!("{byte:02x}")).collect();
    let id = &credentials.id;
    let authorization =
        format!("AWS4-HMAC-SHA256 Credential={id}/{scope},SignedHeaders={names},Signature={signature}");
    headers.push(("authorization", authorization));
    headers
}

fn hmac(key: &[u8], text: &str) -> Vec<u8> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, key);
    hmac::sign(&key, text.as_bytes()).as_ref().to_vec()
}

/// The query with these parameters, in the order that the signature requires.
pub fn query(parameters: &[(&str, &str)]) -> String {
    let mut encoded: Vec<String> =
        parameters.iter().map(|(name, value)| format!("{name}={}", encode(value, ""))).collect();
    encoded.sort();
    encoded.join("&")
}

/// Encodes text for a URL, except letters, digits, `-._~` and the characters in `kept`.
pub fn encode(text: &str, kept: &str) -> String {
    let is_kept =
        |byte: u8| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) || kept.as_bytes().contains(&byte);
    let encoded = text.bytes().map(|byte| match is_kept(byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    });
    encoded.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The examples in the documentation of AWS.
    #[test]
    fn signatures_equal_the_published_examples() {
        let credentials = Credentials {
            id: "AKIAIOSFODNN7EXAMPLE".to_owned(),
            secret: "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY".to_owned(),
            token: None,
        };
        let check = |query: &str, expected: &str| {
            let host = "examplebucket.s3.amazonaws.com";
            let request = Request { method: "GET", host, path: "/", query, body: b"" };
            let headers = headers(request, "us-east-1", &credentials, 1_369_353_600_000);
            let (name, value) = headers.last().unwrap();
            assert_eq!(*name, "authorization");
            assert!(value.ends_with(&format!("Signature={expected}")), "{value}");
        };
        check("lifecycle=", "fea454ca298b7da1c68078a5d1bdbfbbe0d65c699e0f91ac7a200a0136783543");
        let listing = query(&[("prefix", "J"), ("max-keys", "2")]);
        check(&listing, "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7");
    }

    #[test]
    fn urls_are_encoded_once() {
        assert_eq!(encode("a b/ä+%", "/"), "a%20b/%C3%A4%2B%25");
        assert_eq!(query(&[("prefix", "a/b="), ("list-type", "2")]), "list-type=2&prefix=a%2Fb%3D");
    }
}
