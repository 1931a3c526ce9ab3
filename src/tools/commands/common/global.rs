//! The options of every command.

use std::path::PathBuf;
use std::time::Duration;

use quorate_api::wire::tls::directory::ClientTls;
use quorate_base::types::{ClusterId, duration};
use quorate_client::endpoints::Endpoints;

use crate::commands::common::text::Format;
use crate::commands::common::token::Token;
use crate::commands::common::{text, token};

/// Options of every command.
#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Common options")]
pub struct Global {
    /// Nodes to connect to, as HOST:PORT[,HOST:PORT...]. Any node can answer any request. IPv6: `[::1]:7400`
    #[arg(
        long,
        env = "QUORATE_ENDPOINTS",
        value_name = "HOST:PORT",
        default_value = "127.0.0.1:7400",
        value_parser = parse_endpoints,
        global = true
    )]
    pub endpoints: Vec<Endpoints>,
    /// Whether `--endpoints` was typed. Then commands that messages suggest repeat it.
    #[arg(skip)]
    pub has_endpoints: bool,
    /// Connect with TLS. The directory contains ca.crt. To identify yourself, add tls.crt and tls.key; see
    /// `quorate cert`
    #[arg(long, env = "QUORATE_TLS_DIR", value_name = "DIR", global = true)]
    pub tls_dir: Option<PathBuf>,
    /// Whether `--tls-dir` was typed.
    #[arg(skip)]
    pub has_tls_dir: bool,
    /// DNS name that the certificates of the nodes must have [default: node.quorate]. Needs --tls-dir
    #[arg(long, env = "QUORATE_TLS_NAME", value_name = "NAME", global = true)]
    pub tls_name: Option<String>,
    /// Whether `--tls-name` was typed.
    #[arg(skip)]
    pub has_tls_name: bool,
    /// File with the token of a user. Or set the variable QUORATE_ACCESS_TOKEN to the token itself. Needs --tls-dir
    #[arg(long, value_name = "FILE", value_parser = token::read, global = true)]
    pub access_token_file: Option<Token>,
    /// Output format
    #[arg(
        short = 'o',
        long = "output",
        value_enum,
        value_name = "FORMAT",
        default_value = "table",
        global = true
    )]
    pub format: Format,
    /// Time limit of each request including retries, such as 500ms or 10s [default: 10s; import and deletion
    /// of ranges: 60s; replica changes: 120s]
    #[arg(long, value_name = "TIME", value_parser = parse_time, global = true)]
    pub timeout: Option<Duration>,
    /// Expected cluster ID, as printed by `status`. Nodes of another cluster refuse the request
    #[arg(long, value_name = "ID", value_parser = parse_cluster, global = true)]
    pub cluster: Option<ClusterId>,
    /// Send a trace of the command to this collector, with OTLP over HTTP
    #[arg(long, value_name = "URL", global = true)]
    pub traces: Option<String>,
}

impl Global {
    /// `None`: the command uses no TLS. The error is a reason for messages.
    pub fn tls(&self) -> Result<Option<ClientTls>, String> {
        if self.tls_dir.is_none() {
            self.endpoints.iter().try_for_each(|some| some.check_plaintext("--tls-dir"))?;
        }

        let name = self.tls_name.as_deref().filter(|name| !name.is_empty());
        ClientTls::of_options(self.tls_dir.as_deref(), name)
            .map_err(|reason| format!("--tls-name or QUORATE_TLS_NAME {reason}"))
    }

    /// The token of the user, from the file or the environment. The error is a reason for messages.
    pub fn access_token(&self) -> Result<Option<Token>, String> {
        match &self.access_token_file {
            Some(token) => Ok(Some(token.clone())),
            None => token::of_environment(),
        }
    }
}

/// Parses a time above zero, such as `500ms`.
pub fn parse_time(text: &str) -> Result<Duration, String> {
    let time = duration::parse(text)?;
    if time.is_zero() {
        return Err("must be greater than zero".to_string());
    }
    Ok(time)
}

/// Parses the id of a cluster.
pub fn parse_cluster(text: &str) -> Result<ClusterId, String> {
    text::decode_id(text).map(ClusterId)
}

fn parse_endpoints(text: &str) -> Result<Endpoints, String> {
    text.parse().map_err(|reason| format!("{reason} (--endpoints or QUORATE_ENDPOINTS)"))
}
