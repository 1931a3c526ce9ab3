//! `quorate dev --temporary`: a cluster that a test controls through standard input and output.
//!
//! The first line of the output has the addresses. After that, each line of the input gets one line as its answer, also if it
//! fails. The input closes however the test ends, so the test needs no cleanup of its own.

use std::io::{self, BufReader, Read};
use std::net::{Ipv4Addr, SocketAddr};

use serde_json::{Value as Json, json};
use tokio::net::TcpSocket;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use quorate_base::env::input;
use quorate_tools::commands::common::context::Context;
use quorate_tools::commands::common::failure::Failure;

use super::plan::{NODES_DEFAULT, PORTS_PER_NODE, Plan, Port};
use super::temporary_nodes::TemporaryNodes;
use super::{Args, control};
use crate::cli::shared_memory;

/// Runs the cluster until the input is closed or a signal arrives, and then removes it.
pub(super) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;

    let dir = tempfile::TempDir::with_prefix("quorate-test-").map_err(|error| {
        Failure::error(format!("create a directory: {error}; set TMPDIR to a writable directory"))
    })?;
    let port_count = usize::from(args.nodes.unwrap_or(NODES_DEFAULT)) * PORTS_PER_NODE;
    let reserved = (0..port_count).map(|_| reserve_port()).collect::<io::Result<Vec<_>>>()?;
    let addresses = reserved.iter().map(TcpSocket::local_addr).collect::<io::Result<_>>()?;
    let plan = Plan::temporary(args, dir.path(), addresses);
    plan.create_certificates()?;
    shared_memory::maybe_warn(plan.nodes.into());

    let mut nodes = TemporaryNodes::new(&plan);
    let outcome = tokio::select! {
        biased;
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
        _ = hangup.recv() => Ok(()),
        outcome = serve(&plan, &mut nodes, context) => outcome,
    };

    // A running node would create new files during the removal.
    nodes.kill_all().await?;
    dir.close()?;
    outcome
}

/// Binds a free port without listening. The node can still listen there. But Linux gives the port to no other program that asks
/// for a free one, also while the node is killed.
fn reserve_port() -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))?;
    Ok(socket)
}

/// Starts the nodes and answers commands. Cancel-safe: `nodes` has each process from its start.
async fn serve(plan: &Plan, nodes: &mut TemporaryNodes<'_>, context: &Context) -> Result<(), Failure> {
    let mut lines = read_lines(context.environment.take_stdin()?)?;
    nodes.start_all().await?;
    let endpoints = nodes.running_endpoints();
    context.print_result(describe(plan, &endpoints), &endpoints)?;
    context.environment.flush()?;

    while let Some(line) = lines.recv().await {
        let line = line.map_err(|error| Failure::bad_input(format!("standard input: {error}")))?;
        let result = match control::parse(&line, plan.nodes) {
            Ok(control) => nodes.apply(control).await.map(|node_index| plan.name(node_index)),
            Err(reason) => Err(Failure::bad_input(reason)),
        };

        match result {
            Ok(name) => context.print_result(json!({ "node": name }), &name)?,
            Err(failure) => {
                let text = format!("error: {failure}").replace('\n', " ");
                context.print_result(json!({ "error": failure.to_string() }), &text)?;
            }
        }
        context.environment.flush()?;
    }
    Ok(())
}

/// Reads on a thread of its own, since a read cannot be cancelled. The thread waits while a line is not taken.
fn read_lines(source: Box<dyn Read + Send>) -> io::Result<mpsc::Receiver<io::Result<Vec<u8>>>> {
    let (sender, receiver) = mpsc::channel(1);
    std::thread::Builder::new().spawn(move || {
        let mut source = BufReader::new(source);
        // Other errors, such as that of a closed terminal, count as the end.
        let mut lines = std::iter::from_fn(|| match input::read_line(&mut source) {
            Err(error) if error.kind() != io::ErrorKind::InvalidData => None,
            line => line.transpose(),
        });
        lines.try_for_each(|line| sender.blocking_send(line))
    })?;
    Ok(receiver)
}

fn describe(plan: &Plan, endpoints: &str) -> Json {
    let nodes = plan.node_indexes().map(|node_index| {
        json!({
            "name": plan.name(node_index),
            "client": plan.address(node_index, Port::Client),
            "http": plan.address(node_index, Port::Http),
            "api": plan.address(node_index, Port::Api),
            "etcd": plan.address(node_index, Port::Etcd),
            "log": plan.log(node_index).display().to_string(),
        })
    });
    json!({
        "endpoints": endpoints,
        "nodes": nodes.collect::<Vec<_>>(),
        "dir": plan.dir.display().to_string(),
        "tls_dir": plan.client_tls_dir().map(|dir| dir.display().to_string()),
    })
}
