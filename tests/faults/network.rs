//! A network in which packets between any two nodes can be dropped, separately in each direction.
//!
//! Each node has a network namespace with its own address, connected to a bridge. The receiver's namespace
//! drops the packets from the sender's address. This process can always reach every node. The bridge has its
//! own namespace too, so that the machine's packet filter does not apply. Needs root, `ip` and `nft`.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::{fs, io};

use quorate::testkit::processes::Namespace;
use quorate::testkit::relay::Link;

use crate::support::disk::run;

/// The network of some nodes. Dropping the value removes the network. Creating one also removes those that
/// killed tests have left behind.
#[derive(Debug)]
pub(crate) struct Network {
    name: String,
    subnet: [u8; 3],
    nodes: usize,
}

impl Network {
    /// Creates the namespaces, the bridge and the links.
    pub(crate) fn new(nodes: usize) -> io::Result<Network> {
        static CREATED: AtomicU32 = AtomicU32::new(0);
        remove_leftovers()?;
        let process = std::process::id();
        let made = CREATED.fetch_add(1, Ordering::Relaxed);
        let [.., third] = (process + made).to_be_bytes();
        // Created first, so that dropping it cleans up when a later step fails.
        let network = Network {
            name: format!("{PREFIX}{process}-{made}"),
            // This address range is reserved for network tests.
            subnet: [198, 18, third],
            nodes,
        };
        network.make_hub()?;
        (0..nodes).try_for_each(|node| network.make_node(node))?;
        Ok(network)
    }

    /// The network namespaces of the nodes.
    pub(crate) fn namespaces(&self) -> Vec<Namespace> {
        let namespaces = (0..self.nodes).map(|node| Namespace {
            address: self.address(node),
            before: ["ip", "netns", "exec", &self.namespace(node)].map(str::to_owned).to_vec(),
        });
        namespaces.collect()
    }

    /// Drops all packets on these links from now on. Connections stay open.
    pub(crate) fn cut(&self, links: &[Link]) -> io::Result<()> {
        links.iter().try_for_each(|way| {
            let sender = self.address(way.from);
            let element = format!("add element inet faults cut {{ {sender} }}");
            self.nft(way.to, &element)
        })
    }

    /// Lets all packets pass again.
    pub(crate) fn heal(&self) -> io::Result<()> {
        (0..self.nodes).try_for_each(|node| self.nft(node, "flush set inet faults cut"))
    }

    fn make_hub(&self) -> io::Result<()> {
        let hub = self.hub();
        ip(&["netns", "add", &hub])?;
        ip(&["-n", &hub, "link", "set", "lo", "up"])?;
        ip(&["-n", &hub, "link", "add", "bridge", "type", "bridge"])?;
        ip(&["-n", &hub, "link", "set", "bridge", "up"])?;
        let here = &self.name;
        ip(&["link", "add", here, "type", "veth", "peer", "name", "here", "netns", &hub])?;
        self.plug("here")?;
        let address = format!("{}/24", self.host(TEST_HOST));
        ip(&["address", "add", &address, "dev", here])?;
        ip(&["link", "set", here, "up"])
    }

    fn make_node(&self, node: usize) -> io::Result<()> {
        let (hub, inside) = (self.hub(), self.namespace(node));
        let plug = format!("n{}", node + 1);
        ip(&["netns", "add", &inside])?;
        ip(&["-n", &inside, "link", "set", "lo", "up"])?;
        ip(&["-n", &inside, "link", "add", "eth0", "type", "veth", "peer", "name", &plug, "netns", &hub])?;
        self.plug(&plug)?;
        let address = format!("{}/24", self.address(node));
        ip(&["-n", &inside, "address", "add", &address, "dev", "eth0"])?;
        ip(&["-n", &inside, "link", "set", "eth0", "up"])?;
        self.nft(node, RULES)
    }

    fn plug(&self, link: &str) -> io::Result<()> {
        let hub = self.hub();
        ip(&["-n", &hub, "link", "set", link, "master", "bridge"])?;
        ip(&["-n", &hub, "link", "set", link, "up"])
    }

    fn nft(&self, node: usize, rules: &str) -> io::Result<()> {
        let inside = self.namespace(node);
        run(Command::new("ip").args(["netns", "exec", &inside, "nft", rules]))
    }

    fn hub(&self) -> String {
        format!("{}-hub", self.name)
    }

    fn namespace(&self, node: usize) -> String {
        format!("{}-n{}", self.name, node + 1)
    }

    fn address(&self, node: usize) -> Ipv4Addr {
        self.host(u8::try_from(node + 1).unwrap())
    }

    fn host(&self, host: u8) -> Ipv4Addr {
        let [first, second, third] = self.subnet;
        Ipv4Addr::new(first, second, third, host)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        remove(&self.name);
    }
}

/// Prefix of the namespaces. The id of the process that created them follows.
const PREFIX: &str = "quo";
/// Last byte of this process's address.
const TEST_HOST: u8 = 254;
/// The packet filter of each node's namespace.
const RULES: &str = "add table inet faults; \
    add set inet faults cut { type ipv4_addr; }; \
    add chain inet faults arriving { type filter hook input priority 0; }; \
    add rule inet faults arriving ip saddr @cut drop";

/// Removes the namespaces of a network with everything in them.
fn remove(name: &str) {
    for namespace in namespaces() {
        if namespace.starts_with(&format!("{name}-"))
            && let Err(error) = ip(&["netns", "delete", &namespace])
        {
            eprintln!("{error}");
        }
    }
}

/// Removes networks whose process has ended.
fn remove_leftovers() -> io::Result<()> {
    for namespace in namespaces() {
        let Some(named) = namespace.strip_prefix(PREFIX) else {
            continue;
        };
        let process = named.split('-').next().unwrap_or_default();
        let ours = !process.is_empty() && process.bytes().all(|byte| byte.is_ascii_digit());
        if ours && !Path::new("/proc").join(process).exists() {
            ip(&["netns", "delete", &namespace])?;
        }
    }
    Ok(())
}

fn namespaces() -> Vec<String> {
    let Ok(entries) = fs::read_dir("/run/netns") else {
        return Vec::new();
    };
    let names = entries.flatten().map(|entry| entry.file_name());
    names.filter_map(|name| name.into_string().ok()).collect()
}

fn ip(arguments: &[&str]) -> io::Result<()> {
    run(Command::new("ip").args(arguments))
}
