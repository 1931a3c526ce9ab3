//! Ties a series of reads to one cluster, such as those of a watch.
//!
//! A position belongs to one cluster. After a restore or the promotion of a standby, another cluster can answer at the same
//! addresses. It would accept the position, and never report the deletion of the keys that it lacks.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{AdminRequest, Request, Response, StatusQuery};
use quorate_base::types::ClusterId;

use super::Sender;
use crate::routes::Certainty;

impl Sender {
    /// A clone whose reads fail as after a loss of history if another cluster takes over. If it knows no cluster yet, it
    /// asks right after the first read, which therefore needs no routes.
    pub(crate) fn for_one_cluster(&self) -> Sender {
        let only_cluster =
            self.only_cluster.clone().or_else(|| self.options.cluster.is_none().then(Arc::default));
        Sender { only_cluster, ..self.clone() }
    }

    /// Like [`Sender::for_one_cluster`], for reads that continue earlier ones in this cluster.
    pub(crate) fn only_in(&self, cluster: ClusterId) -> Sender {
        Sender { only_cluster: Some(Arc::new(OnceLock::from(cluster))), ..self.clone() }
    }

    /// Asks for the id of the cluster, unless it is known. Cancel-safe.
    pub(crate) async fn learn_cluster(&self, deadline: Option<Duration>) -> Result<ClusterId> {
        let is_chosen = self.with_routes(|routes| routes.certainty()) != Certainty::Open;
        if let Some(cluster) = self.options.cluster.or(self.known_cluster().filter(|_| is_chosen)) {
            return Ok(cluster);
        }

        let (request, status_of) = AdminRequest::status(StatusQuery::default()).into_parts();
        let status = status_of(self.send_until_final(request, deadline, None, None).await?)?;
        Ok(self.known_cluster().unwrap_or(status.cluster))
    }

    pub(super) async fn send_to_only_cluster(
        &self,
        only: &OnceLock<ClusterId>,
        request: Request,
        deadline: Option<Duration>,
    ) -> Result<Response> {
        let mut cluster = only.get().copied().or_else(|| self.known_cluster());
        let mut answer = self.send_until_final(request.clone(), deadline, None, cluster).await;

        // The routes were outdated before the series began.
        if let Err(Error::WrongCluster { actual, .. }) = answer
            && only.get().is_none_or(|only| *only == actual)
        {
            cluster = Some(actual);
            answer = self.send_until_final(request, deadline, None, cluster).await;
        }

        if answer.is_ok() && cluster.is_none() {
            cluster = Some(self.learn_cluster(deadline).await?);
        }

        match (answer, cluster) {
            (Err(Error::WrongCluster { actual, .. }), _) => Err(replaced_by(actual)),
            (Ok(_), Some(cluster)) if *only.get_or_init(|| cluster) != cluster => Err(replaced_by(cluster)),
            (answer, _) => answer,
        }
    }

    pub(super) fn known_cluster(&self) -> Option<ClusterId> {
        self.options.cluster.or_else(|| self.with_routes(|routes| routes.cluster()))
    }
}

fn replaced_by(cluster: ClusterId) -> Error {
    let reason = format!(
        "the endpoints belong to another cluster now ({cluster}), as after a restore; read the keys again"
    );
    Error::invalid("after", reason)
}
