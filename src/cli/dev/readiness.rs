//! Asks the nodes whether they are ready.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

use quorate_api::wire::tls::connect::open_http;
use quorate_api::wire::tls::directory::ClientTls;

use super::plan::{Plan, Port};

/// Time limit until all nodes are ready.
pub(super) const READY_WITHIN: Duration = Duration::from_secs(60);

/// Interval between two readiness checks of a node.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_millis(25);

/// Time limit of one readiness check.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn all_ready(plan: Arc<Plan>) {
    for node_index in plan.node_indexes() {
        let mut ticks = tokio::time::interval(PROBE_INTERVAL);
        loop {
            ticks.tick().await;
            if probe(&plan, node_index).await.is_ok() {
                break;
            }
        }
    }
}

/// Checks whether a node is ready. The error is the node's reason.
pub(super) async fn probe(plan: &Plan, node_index: u16) -> Result<(), String> {
    let http = plan.address(node_index, Port::Http);
    let asked = async {
        match plan.client_tls_dir() {
            None => ask_readyz(TcpStream::connect(http).await?, http).await,
            Some(dir) => ask_readyz(open_http(&ClientTls::new(&dir), http).await?, http).await,
        }
    };
    match tokio::time::timeout(PROBE_TIMEOUT, asked).await {
        Ok(Ok(answer)) => ready_in(&answer),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("no answer".into()),
    }
}

async fn ask_readyz(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    http: SocketAddr,
) -> std::io::Result<String> {
    let request = format!("GET /readyz HTTP/1.1\r\nHost: {http}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = String::new();
    stream.take(64 * 1024).read_to_string(&mut answer).await?;
    Ok(answer)
}

fn ready_in(answer: &str) -> Result<(), String> {
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or((answer, ""));
    let status = head.split_whitespace().nth(1);
    if status == Some("200") {
        return Ok(());
    }
    Err(body.trim().replace('\n', "; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readiness_is_parsed_from_the_http_response() {
        assert_eq!(ready_in("HTTP/1.1 200 OK\r\nx: y\r\n\r\nok\n"), Ok(()));
        let answer = "HTTP/1.1 503 Service Unavailable\r\n\r\n[-] placement failed: no leader\nnot ready\n";
        assert_eq!(ready_in(answer), Err("[-] placement failed: no leader; not ready".into()));
        assert_eq!(ready_in(""), Err(String::new()));
    }
}
