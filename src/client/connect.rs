//! Creates clients that use gRPC, and the clock and the random numbers of the system.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_api::error::{Error, Result};
use quorate_api::wire::channel::GrpcChannel;
use quorate_api::wire::tls::directory::ClientTls;
use quorate_api::wire::token::UserToken;
use quorate_base::env::clock::Clock;
use quorate_base::env::rng::Randomness;
use quorate_base::types::ClusterId;

use crate::admin::Admin;
use crate::endpoints::Endpoints;
use crate::ids::RequestIds;
use crate::kv::Kv;
use crate::sender;
use crate::sender::Sender;

/// How a client connects. The default is without TLS, to any cluster, with 10 s for each request.
#[derive(Clone, Default)]
pub struct Options {
    tls_dir: Option<PathBuf>,
    tls_name: Option<String>,
    token: Option<TokenSource>,
    has_only_calls: bool,
    sender: sender::Options,
}

impl Options {
    /// Connects with TLS. The directory has `ca.crt`, and `tls.crt` and `tls.key` if a certificate identifies the client.
    pub fn tls_dir(self, directory: impl Into<PathBuf>) -> Options {
        Options { tls_dir: Some(directory.into()), ..self }
    }

    /// The DNS name that the certificates of all nodes must have, instead of `node.quorate`. Needs [`Options::tls_dir`].
    pub fn tls_name(self, name: impl Into<String>) -> Options {
        Options { tls_name: Some(name.into()), ..self }
    }

    /// Identifies the client by the token of a user. Needs [`Options::tls_dir`].
    pub fn token(self, token: impl AsRef<str>) -> Options {
        Options { token: Some(TokenSource::Text(token.as_ref().to_owned())), ..self }
    }

    /// Like [`Options::token`], with the token in a file; the later of the two calls counts. The client uses a new token in the file
    /// within a second, also for its watches and locks. It keeps the last one while the file is missing, empty or half written.
    pub fn token_file(self, path: impl Into<PathBuf>) -> Options {
        Options { token: Some(TokenSource::File(path.into())), ..self }
    }

    /// The time limit of each request, including retries.
    pub fn timeout(mut self, timeout: Duration) -> Options {
        self.sender.deadline = timeout;
        self
    }

    /// The required cluster. The client then follows no other one, as after a restore.
    pub fn cluster(mut self, cluster: ClusterId) -> Options {
        self.sender.cluster = Some(cluster);
        self
    }

    /// Sends each request as a gRPC call, for a proxy that must see each one. By default, small requests share a stream to
    /// each node, which is faster.
    pub fn without_stream(self) -> Options {
        Options { has_only_calls: true, ..self }
    }

    fn channel(&self) -> Result<GrpcChannel> {
        let tls = ClientTls::of_options(self.tls_dir.as_deref(), self.tls_name.as_deref());
        match (tls.map_err(|reason| Error::invalid("tls_name", reason))?, &self.token) {
            (None, None) => Ok(GrpcChannel::of_client()),
            (None, Some(_)) => Err(Error::invalid("token", "is sent only with TLS; also set `tls_dir`")),
            (Some(tls), None) => Ok(GrpcChannel::of_client_with_tls(tls)),
            (Some(tls), Some(token)) => Ok(GrpcChannel::with_token(tls, token.open()?)),
        }
    }

    fn into_sender(self, endpoints: &str) -> Result<Arc<Sender>> {
        let invalid = |reason: String| Error::invalid("endpoints", reason);
        let endpoints = endpoints.parse::<Endpoints>().map_err(invalid)?;
        if self.tls_dir.is_none() {
            endpoints.check_plaintext("`tls_dir`").map_err(invalid)?;
        }

        let ids = RequestIds::new(|| Clock::system().wall_ms(), || Randomness.bytes());
        let channel = if self.has_only_calls { self.channel()?.without_streams() } else { self.channel()? };
        Ok(Arc::new(Sender::new(Arc::new(channel), endpoints.addresses(), Arc::new(ids), self.sender)?))
    }
}

#[derive(Clone)]
enum TokenSource {
    Text(String),
    File(PathBuf),
}

impl TokenSource {
    fn open(&self) -> Result<UserToken> {
        match self {
            TokenSource::Text(text) => UserToken::parse(text)
                .ok_or_else(|| Error::invalid("token", "is no token; create one with `quorate user token`")),
            TokenSource::File(path) => UserToken::read(path)
                .map_err(|reason| Error::invalid("token_file", format!("{}: {reason}", path.display()))),
        }
    }
}

impl Kv {
    /// A client of the nodes at `endpoints`, such as `"n1:7400,n2:7400"`. It connects at the first request.
    pub fn connect(endpoints: &str) -> Result<Kv> {
        Kv::connect_with(endpoints, Options::default())
    }

    /// Like [`Kv::connect`], with TLS, a token or other options.
    pub fn connect_with(endpoints: &str, options: Options) -> Result<Kv> {
        options.into_sender(endpoints).map(Kv::new)
    }
}

impl Admin {
    /// A client of the nodes at `endpoints`, such as `"n1:7400,n2:7400"`. It connects at the first request.
    pub fn connect(endpoints: &str) -> Result<Admin> {
        Admin::connect_with(endpoints, Options::default())
    }

    /// Like [`Admin::connect`], with TLS, a token or other options.
    pub fn connect_with(endpoints: &str, options: Options) -> Result<Admin> {
        options.into_sender(endpoints).map(Admin::new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_addresses_and_tokens_are_refused_before_any_request() {
        let refusal = |endpoints, options| Kv::connect_with(endpoints, options).err().unwrap().to_string();
        assert!(refusal("n1", Options::default()).contains("has no port"));
        assert!(refusal("n1:7400", Options::default().token("a")).contains("only with TLS"));
        assert!(refusal("n1:7400", Options::default().tls_dir("tls").token("a b")).contains("is no token"));
        assert!(refusal("n1:7400,https://n2:7400", Options::default()).contains("needs TLS"));
        assert!(Kv::connect("n1:7400, n2:7400").is_ok());
    }
}
