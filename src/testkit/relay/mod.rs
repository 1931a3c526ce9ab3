//! A TCP relay in front of each node, which can block, delay, lose or modify data for tests.
//!
//! Other nodes connect to a node through an address of the relay, its *endpoint*. The relay asks the
//! operating system which node opened a connection (see `opener`), so it can apply a different [`Rule`] to
//! each direction between two nodes, a [`Link`]. Rules may change at any time and also apply to existing
//! connections.
//!
//! Limitation: the kernel accepts a connection to an endpoint immediately, even if the link is cut; its data
//! is then discarded. In a network that drops packets, the connection attempt would get no answer, and a link
//! would also lose the acknowledgements of the opposite direction. Tests that need this run nodes in separate
//! network namespaces.

mod timing;
mod opener;
mod direction;
mod bit_flips;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::relay::bit_flips::BitFlips;
use crate::relay::direction::{Broken, Direction};
use crate::relay::opener::Processes;

/// One direction between two nodes, which are numbered from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Link {
    /// The sender.
    pub from: usize,
    /// The receiver.
    pub to: usize,
}

impl Link {
    /// All links from a node of `from` to a node of `to`.
    pub fn across(from: &[usize], to: &[usize]) -> Vec<Link> {
        let each = from.iter().flat_map(|from| {
            let links = to.iter().filter(move |to| *to != from);
            links.map(|to| Link { from: *from, to: *to })
        });
        each.collect()
    }

    /// All links between a node of `left` and a node of `right`, in both directions.
    pub fn between(left: &[usize], right: &[usize]) -> Vec<Link> {
        let mut links = Link::across(left, right);
        links.extend(Link::across(right, left));
        links
    }

    fn back(self) -> Link {
        Link { from: self.to, to: self.from }
    }
}

/// How data travels on a link. By default, it passes immediately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Rule {
    /// Whether the data arrives.
    pub passage: Passage,
    pub delay: Duration,
    /// The maximum additional delay. Each segment gets a random part of it. The order of segments never
    /// changes.
    pub jitter: Duration,
    /// The share of segments that are lost and retransmitted, from 0 to 100. As with TCP, a lost segment and
    /// all later ones are delayed by a retransmission timeout, which doubles with each further loss. At 100,
    /// each segment is delayed by the maximum number of retransmissions.
    pub loss_percent: u64,
    /// The maximum throughput.
    pub bytes_per_second: Option<u64>,
}

/// Whether data arrives.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Passage {
    /// Data arrives.
    #[default]
    Open,
    /// Data arrives only after the rule changes, and none is lost, as when TCP retransmits until the network
    /// recovers.
    Stalled,
    /// Data is discarded. Connections stay open and new ones are accepted. When the rule changes, connections
    /// that lost data are reset.
    Cut,
}

impl Rule {
    /// Discards all data.
    pub const CUT: Rule = Rule::of(Passage::Cut);
    /// Holds all data back until the rule changes.
    pub const STALLED: Rule = Rule::of(Passage::Stalled);

    const fn of(passage: Passage) -> Rule {
        Rule {
            passage,
            delay: Duration::ZERO,
            jitter: Duration::ZERO,
            loss_percent: 0,
            bytes_per_second: None,
        }
    }

    /// Delays data by `delay` and up to `jitter` more.
    pub fn late(delay: Duration, jitter: Duration) -> Rule {
        Rule { delay, jitter, ..Rule::default() }
    }

    /// Loses this percentage of segments.
    pub fn lossy(percent: u64) -> Rule {
        Rule { loss_percent: percent, ..Rule::default() }
    }
}

/// The endpoints of all nodes. Needs a runtime. Dropping it closes all connections.
#[derive(Debug)]
pub struct Relay {
    seed: u64,
    rules: watch::Sender<Rules>,
    bit_flips: Arc<BitFlips>,
    processes: watch::Sender<Processes>,
    endpoints: Vec<SocketAddr>,
    serving: JoinSet<()>,
}

/// Links without an entry use the default rule.
type Rules = BTreeMap<Link, Rule>;

/// Concurrent connections of one endpoint. Full: further connections wait.
const CONNECTIONS_MAX: usize = 1_024;
/// Pause after a failed accept, for example without free file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(20);
/// Size of reads from a connection whose data is discarded.
const DISCARD_BYTES: usize = 16 * 1024;

impl Relay {
    /// Creates a relay without endpoints. Random choices follow from the seed and from the arrival of the
    /// data.
    pub fn new(seed: u64) -> Relay {
        Relay {
            seed,
            rules: watch::Sender::default(),
            bit_flips: Arc::default(),
            processes: watch::Sender::default(),
            endpoints: Vec::new(),
            serving: JoinSet::new(),
        }
    }

    /// Creates the endpoint of the next node, which listens at `target`. Returns its address.
    pub fn add(&mut self, target: SocketAddr) -> io::Result<SocketAddr> {
        let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;
        let address = listener.local_addr()?;
        let endpoint = Endpoint {
            seed: self.seed,
            node: self.endpoints.len(),
            address,
            target,
            rules: self.rules.clone(),
            bit_flips: self.bit_flips.clone(),
            processes: self.processes.clone(),
        };
        self.serving.spawn(serve(Arc::new(endpoint), listener));
        self.endpoints.push(address);
        Ok(address)
    }

    /// Sets the process of a node, so that connections of this process count as the node's.
    pub fn set_process(&self, node: usize, process: u32) {
        self.processes.send_modify(|processes| {
            processes.insert(node, process);
        });
    }

    /// The current rule of a link.
    pub fn rule(&self, link: Link) -> Rule {
        rule_of(&self.rules.borrow(), link)
    }

    /// Sets a rule for several links at the same time.
    pub fn set(&self, links: &[Link], rule: Rule) {
        self.rules.send_modify(|rules| {
            rules.extend(links.iter().map(|link| (*link, rule)));
        });
    }

    /// Flips a bit in each occurrence of `pattern` on this link: in its last byte. An occurrence is only found
    /// if all its bytes are read at once, which is usual for bytes that were sent together.
    pub fn flip_bits(&self, link: Link, pattern: Bytes) {
        self.bit_flips.add(link, pattern);
    }

    pub fn flipped_bits(&self) -> u64 {
        self.bit_flips.count()
    }

    /// Removes all rules and bit flips.
    pub fn heal(&self) {
        self.bit_flips.clear();
        self.rules.send_modify(Rules::clear);
    }
}

fn rule_of(rules: &Rules, link: Link) -> Rule {
    rules.get(&link).copied().unwrap_or_default()
}

struct Endpoint {
    seed: u64,
    node: usize,
    address: SocketAddr,
    target: SocketAddr,
    rules: watch::Sender<Rules>,
    bit_flips: Arc<BitFlips>,
    processes: watch::Sender<Processes>,
}

async fn serve(endpoint: Arc<Endpoint>, listener: TcpListener) {
    let mut connections = JoinSet::new();
    let mut seed = endpoint.seed ^ (endpoint.node as u64) << 32;
    loop {
        tokio::select! {
            biased;
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((opened, from)) => {
                    seed += 1;
                    connections.spawn(endpoint.clone().carry(opened, from, seed));
                }
                Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
            },
        }
    }
}

impl Endpoint {
    /// Relays one connection until its end.
    async fn carry(self: Arc<Endpoint>, mut opened: TcpStream, from: SocketAddr, seed: u64) {
        let opener = opener::find(from, self.address, self.processes.subscribe()).await;
        let Some(from) = opener else {
            return reset(&opened);
        };
        let forward = Link { from, to: self.node };
        if !self.request_arrives(&mut opened, forward).await {
            return reset(&opened);
        }
        let Ok(mut target) = TcpStream::connect(self.target).await else {
            return reset(&opened);
        };
        if self.join(&mut opened, &mut target, forward, seed).await.is_err() {
            reset(&opened);
            reset(&target);
        }
    }

    /// Whether the connection request reaches the node. Waits while the link is blocked. Returns false if the
    /// request was discarded or the opener has given up.
    async fn request_arrives(&self, opened: &mut TcpStream, forward: Link) -> bool {
        let mut rules = self.rules.subscribe();
        let mut discarded = false;
        loop {
            let passage = rule_of(&rules.borrow_and_update(), forward).passage;
            match passage {
                Passage::Open => return !discarded,
                Passage::Stalled if discarded => return false,
                Passage::Stalled => wait_for_change(&mut rules).await,
                Passage::Cut => {
                    discarded = true;
                    tokio::select! {
                        biased;
                        () = wait_for_change(&mut rules) => {}
                        () = discard(opened) => return false,
                    }
                }
            }
        }
    }

    /// Relays data in both directions until both have ended.
    async fn join(
        &self,
        opened: &mut TcpStream,
        target: &mut TcpStream,
        forward: Link,
        seed: u64,
    ) -> Result<(), Broken> {
        opened.set_nodelay(true).map_err(|_| Broken)?;
        target.set_nodelay(true).map_err(|_| Broken)?;
        let (opened_in, opened_out) = opened.split();
        let (target_in, target_out) = target.split();
        let direction =
            |link, seed| Direction::new(link, self.rules.subscribe(), self.bit_flips.clone(), seed);
        let (there_pump, back_pump) = (direction(forward, seed), direction(forward.back(), !seed));
        tokio::try_join!(there_pump.run(opened_in, target_out), back_pump.run(target_in, opened_out),)?;
        Ok(())
    }
}

/// Waits until a rule changes. Waits forever after the relay was dropped, since its tasks end too.
/// Cancel-safe.
async fn wait_for_change(rules: &mut watch::Receiver<Rules>) {
    if rules.changed().await.is_err() {
        std::future::pending().await
    }
}

/// Discards all data until the sender closes the connection.
async fn discard(from: &mut TcpStream) {
    let mut buffer = vec![0; DISCARD_BYTES];
    while matches!(from.read(&mut buffer).await, Ok(count) if count > 0) {}
}

/// Resets the connection, so that the peer gets an error instead of a normal end.
fn reset(stream: &TcpStream) {
    // The socket may already be closed.
    let _ = stream.set_zero_linger();
}

#[cfg(test)]
mod tests;
