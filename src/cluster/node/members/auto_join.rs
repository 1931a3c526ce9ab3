//! `--auto-join`: a node without a cluster joins the one with its token, and forms it only if there is none.
//!
//! A listed node takes part in forming a cluster only after every address of `--join` has answered without one. A silent
//! address may belong to a node that has the data, and an empty cluster beside it would report that keys do not exist.
//! The only listed node first listens for members that call its address, see `founding.rs`.
//!
//! A node may join although it has confirmed a list, unless that list has formed the cluster: it has never voted under an id
//! of that list.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::net::lookup_host;
use tokio::time::{Instant, sleep, timeout};
use tracing::info;

use quorate_api::wire::request::{Call, Channel, FormRequest, FormResponse, InternalRequest};
use quorate_base::types::ClusterId;
use quorate_base::types::node::Member;

use crate::node::members::formation_driver::{FormationDriver, FormationError, Setup};
use crate::node::members::founding::listen_if_alone;
use crate::node::members::identity::DataDirectory;
use crate::node::members::initial_nodes::{Formed, InitialNodeList};
use crate::node::members::joining;
use crate::node::members::joining::JoinError;

/// How long a node may take to answer. A new connection may take one second of it.
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// How long the node tries to form a cluster before it searches again. Longer than two calls of the formation.
const FORMATION_ATTEMPT_MAX: Duration = Duration::from_secs(3);
/// The pause between two searches.
const SEARCH_PAUSE: Duration = Duration::from_millis(300);
/// How often the reason to wait is logged.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Why a node has no cluster.
#[derive(Debug, thiserror::Error)]
pub enum AutoJoinError {
    /// It has found none, and cannot form one.
    #[error(transparent)]
    Formation(#[from] FormationError),
    /// It has found one, and cannot join it.
    #[error(transparent)]
    Join(#[from] JoinError),
}

/// What a search has found at one address.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Found {
    /// A member of a cluster with this node's token.
    Cluster(ClusterId),
    /// A node that has no cluster, or one with another token.
    NoCluster,
    /// No answer, for this reason.
    Silence(String),
}

/// The results of one search, by address.
#[derive(Debug)]
struct Search {
    /// Of the other nodes in `--initial-cluster`, and of a member that has called this node.
    listed: Vec<(String, Found)>,
    /// Of all addresses of the names in `--join`.
    others: Vec<(String, Found)>,
}

/// What follows a search.
#[derive(Debug, PartialEq, Eq)]
enum Decision {
    /// Join through these addresses.
    Join(Vec<String>),
    Form,
    /// Search again, for this reason.
    Wait(String),
}

/// Returns when the node belongs to a cluster; with its members if the node has just joined. Waits without a time limit until
/// a cluster is found or formed. Dropping the call is safe, like a crash.
pub async fn run(
    setup: &Setup,
    mut driver: FormationDriver,
    channel: &Arc<dyn Channel>,
) -> Result<(Formed, DataDirectory, Vec<Member>), AutoJoinError> {
    let mut next_report = Instant::now();
    if driver.directory().formed().is_none() {
        listen_if_alone(setup, &driver.handle()).await;
    }
    loop {
        if let Some(formed) = driver.directory().formed() {
            return Ok((formed, driver.into_directory(), Vec::new()));
        }
        let question = setup.question(driver.directory().incarnation());
        let search = search(setup, driver.handle().caller(), &question, channel).await;
        let confirmed: Vec<ClusterId> =
            driver.directory().record().confirmed.iter().map(InitialNodeList::id).collect();
        match decide(&search, setup.is_listed(), &confirmed) {
            Decision::Join(addresses) => return Ok(join(&addresses, setup, driver, channel).await?),
            Decision::Form => match timeout(FORMATION_ATTEMPT_MAX, driver.form()).await {
                Ok(Ok(_)) | Err(_) => continue,
                // The next search finds that cluster.
                Ok(Err(FormationError::Refused(refusal))) if refusal.has_found_own_cluster() => {}
                Ok(Err(error)) => return Err(error.into()),
            },
            Decision::Wait(reason) if Instant::now() >= next_report => {
                info!(reason, "waiting for a cluster");
                next_report = Instant::now() + REPORT_INTERVAL;
            }
            Decision::Wait(_) => {}
        }
        sleep(SEARCH_PAUSE).await;
    }
}

/// `confirmed` are the ids of the lists that this node has confirmed.
fn decide(search: &Search, is_listed: bool, confirmed: &[ClusterId]) -> Decision {
    let mut members = Vec::new();
    for (address, found) in search.others.iter().chain(&search.listed) {
        match found {
            Found::Cluster(id) if is_listed && confirmed.contains(id) => return Decision::Form,
            Found::Cluster(_) => members.push(address.clone()),
            Found::NoCluster | Found::Silence(_) => {}
        }
    }
    if !members.is_empty() {
        return Decision::Join(members);
    }
    if !is_listed {
        return Decision::Wait("no cluster answers, and this node is not in --initial-cluster".into());
    }
    // The formation itself waits for the listed nodes.
    for (address, found) in &search.others {
        if let Found::Silence(reason) = found {
            return Decision::Wait(format!("{address} of --join may belong to a cluster: {reason}"));
        }
    }
    Decision::Form
}

async fn join(
    addresses: &[String],
    setup: &Setup,
    driver: FormationDriver,
    channel: &Arc<dyn Channel>,
) -> Result<(Formed, DataDirectory, Vec<Member>), JoinError> {
    let handle = driver.handle();
    let (directory, members) =
        joining::join_through(addresses, setup, driver.into_directory(), channel).await?;
    let formed = directory.formed().expect("joining has recorded the cluster");
    handle.set_formed(&formed);
    Ok((formed, directory, members))
}

async fn search(
    setup: &Setup,
    caller: Option<String>,
    question: &FormRequest,
    channel: &Arc<dyn Channel>,
) -> Search {
    let listed = setup.initial_cluster.iter().filter(|entry| entry.name != setup.name);
    let listed = listed.map(|entry| entry.address.clone()).chain(caller);
    let listed = listed.map(|address| ask(address, question, channel));
    let others = setup.join.iter().map(|name| ask_all_addresses(name, question, channel));
    let (listed, others) = tokio::join!(join_all(listed), join_all(others));
    Search { listed, others: others.concat() }
}

/// A connection to the name itself would reach only one of its addresses.
async fn ask_all_addresses(
    name: &str,
    question: &FormRequest,
    channel: &Arc<dyn Channel>,
) -> Vec<(String, Found)> {
    match lookup_host(name).await {
        Ok(addresses) => join_all(addresses.map(|address| ask(address.to_string(), question, channel))).await,
        Err(error) => vec![(name.to_owned(), Found::Silence(error.to_string()))],
    }
}

async fn ask(address: String, question: &FormRequest, channel: &Arc<dyn Channel>) -> (String, Found) {
    let request = InternalRequest::form(question.clone());
    let call = Call { request, deadline: ANSWER_MAX, forwarded: false, cluster: None };
    let found = match timeout(ANSWER_MAX, channel.address(&address).ask(call)).await {
        Ok(Ok(FormResponse::Formed { token, cluster, .. })) if token == question.token => {
            Found::Cluster(cluster)
        }
        Ok(Ok(FormResponse::Formed { .. } | FormResponse::Forming(_))) => Found::NoCluster,
        Ok(Err(error)) => Found::Silence(error.to_string()),
        Err(_) => Found::Silence(format!("no answer within {} s", ANSWER_MAX.as_secs())),
    };
    (address, found)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = ClusterId([1; 16]);

    fn search(listed: Found, other: Found) -> Search {
        Search { listed: vec![("listed:1".into(), listed)], others: vec![("other:1".into(), other)] }
    }

    fn silence() -> Found {
        Found::Silence("refused".into())
    }

    #[test]
    fn only_a_listed_node_forms_a_cluster_and_only_if_all_addresses_of_join_answer() {
        assert_eq!(decide(&search(silence(), Found::NoCluster), true, &[]), Decision::Form);
        let waits = Decision::Wait("other:1 of --join may belong to a cluster: refused".into());
        assert_eq!(decide(&search(Found::NoCluster, silence()), true, &[]), waits);
        let unlisted = decide(&search(Found::NoCluster, Found::NoCluster), false, &[]);
        assert!(matches!(unlisted, Decision::Wait(_)), "{unlisted:?}");
    }

    #[test]
    fn a_cluster_is_joined_unless_this_node_is_one_of_its_initial_nodes() {
        let found = search(Found::Cluster(CLUSTER), silence());
        assert_eq!(decide(&found, true, &[ClusterId([2; 16])]), Decision::Join(vec!["listed:1".into()]));
        assert_eq!(decide(&found, true, &[CLUSTER]), Decision::Form);
    }
}
