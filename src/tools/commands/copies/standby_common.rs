//! What `quorate standby run` and `promote` share: the connection to the source, and the description of a standby's progress.

use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use serde_json::{Value as Json, json};

use quorate_api::error::Error;
use quorate_api::standby_record::Progress;
use quorate_api::wire::channel::GrpcChannel;
use quorate_api::wire::request::Channel;
use quorate_api::wire::status::REQUIRES_TLS;
use quorate_api::wire::tls::directory::ClientTls;
use quorate_api::wire::tls::name::TlsName;
use quorate_base::types::{ClusterId, Timestamp};
use quorate_client::endpoints::Endpoints;
use quorate_client::{Admin, Sender, sender};

use crate::backup::catalog::time_of;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::token::Token;
use crate::commands::common::{text, token};

/// How the source is reached.
#[derive(Debug, Args)]
pub(super) struct SourceArgs {
    /// Nodes of the cluster that is copied
    #[arg(long, value_name = "HOST:PORT")]
    source: Vec<Endpoints>,
    /// Like --tls-dir, for the source
    #[arg(long, value_name = "DIR")]
    pub(super) source_tls_dir: Option<PathBuf>,
    /// Like --tls-name, for the source
    #[arg(long, value_name = "NAME", requires = "source_tls_dir")]
    source_tls_name: Option<TlsName>,
    /// Like --access-token-file, for the source
    #[arg(long, value_name = "FILE", value_parser = token::read, requires = "source_tls_dir")]
    source_access_token_file: Option<Token>,
}

impl SourceArgs {
    /// Refuses endpoints that need TLS without `--source-tls-dir`.
    pub(super) fn check(&self) -> Result<(), Failure> {
        if self.source_tls_dir.is_some() {
            return Ok(());
        }
        self.source
            .iter()
            .try_for_each(|some| some.check_plaintext("--source-tls-dir"))
            .map_err(Failure::bad_input)
    }

    /// A client that refuses other clusters, since the source could be created anew at the same address.
    pub(super) async fn connect(&self, context: &Context) -> Result<(Arc<Sender>, ClusterId), Failure> {
        let tls = self.source_tls_dir.as_deref().map(|dir| ClientTls::of(dir, self.source_tls_name.clone()));
        let channel: Arc<dyn Channel> = Arc::new(match (tls, &self.source_access_token_file) {
            (None, _) => GrpcChannel::of_client(),
            (Some(tls), None) => GrpcChannel::of_client_with_tls(tls),
            (Some(tls), Some(token)) => GrpcChannel::with_token(tls, token.shared.clone()),
        });
        let sender = |cluster| {
            let endpoints = self.source.iter().flat_map(Endpoints::addresses).collect();
            let options =
                sender::Options { deadline: context.timeout(), cluster, ..sender::Options::default() };
            Sender::new(Arc::clone(&channel), endpoints, Arc::new(context.environment.ids()), options)
                .map(Arc::new)
        };

        let connected = async {
            let cluster = Admin::new(sender(None)?).status(None).await?.cluster;
            Ok::<_, Error>((sender(Some(cluster))?, cluster))
        };
        connected
            .await
            .map_err(|error| Failure::from(with_option_of_source(error)).with_context("the source"))
    }
}

/// A node advises `--tls-dir`, but that option is for the standby.
fn with_option_of_source(error: Error) -> Error {
    match error {
        Error::Unauthenticated { reason } if reason.ends_with(REQUIRES_TLS) => {
            Error::Unauthenticated { reason: reason.replace("--tls-dir", "--source-tls-dir") }
        }
        error => error,
    }
}

pub(super) fn complete(progress: &Progress) -> String {
    format!("complete up to {}", time_of(progress.complete))
}

pub(super) fn object(progress: &Progress) -> Json {
    let complete = Some(progress.complete).filter(|at| *at != Timestamp::ZERO);
    json!({
        "source": progress.source, "time": complete.map(time_of), "timestamp": complete.map(text::timestamp),
        "has_later_writes": progress.has_later, "promoted": progress.is_promoted,
    })
}
