//! Finds the node that opened a connection.
//!
//! All nodes use the same address, so the address does not identify them. Linux lists the inode of the peer's
//! socket in `/proc/self/net/tcp`, and the sockets of a process in `/proc/<id>/fd`.

use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::path::Path;
use std::time::Duration;

use tokio::sync::watch;

use quorate_base::env::tasks::offload;

/// The process id of each node.
pub(super) type Processes = BTreeMap<usize, u32>;

/// Number of attempts. The socket table is not read atomically, so a socket may be missing in it, and the
/// process of a new node may not be registered yet.
const LOOKS: u32 = 25;
/// Pause between two attempts.
const LOOK_AGAIN: Duration = Duration::from_millis(20);

/// The node that opened the connection from `from` to the endpoint at `to`. `None` if the connection is
/// already closed or was opened by another process. Cancel-safe.
pub(super) async fn find(
    from: SocketAddr,
    to: SocketAddr,
    mut processes: watch::Receiver<Processes>,
) -> Option<usize> {
    let (SocketAddr::V4(from), SocketAddr::V4(to)) = (from, to) else {
        return None;
    };
    for _ in 0..LOOKS {
        let known = processes.borrow_and_update().clone();
        let found = offload(move || look(from, to, &known)).await;
        if found.is_some() {
            return found;
        }
        // Either way, the next attempt decides.
        let _ = tokio::time::timeout(LOOK_AGAIN, processes.changed()).await;
    }
    None
}

fn look(from: SocketAddrV4, to: SocketAddrV4, processes: &Processes) -> Option<usize> {
    let table = fs::read_to_string("/proc/self/net/tcp").ok()?;
    let socket = format!("socket:[{}]", socket_number(&table, from, to)?);
    let mut owners = processes.iter();
    let owner = owners.find(|(_, process)| has_open(**process, Path::new(&socket)));
    owner.map(|(node, _)| *node)
}

/// The inode of the socket at `local` that is connected to `remote`, according to the kernel's table.
fn socket_number(table: &str, local: SocketAddrV4, remote: SocketAddrV4) -> Option<u64> {
    let ends = [written(local), written(remote)];
    table.lines().find_map(|timing| {
        let columns: Vec<&str> = timing.split_whitespace().collect();
        let number = columns.get(9)?.parse::<u64>().ok()?;
        // The inode of a closed connection is 0.
        (columns[1..3] == ends && number != 0).then_some(number)
    })
}

/// Formats an address like the kernel: the four bytes as a number in the byte order of this machine.
fn written(address: SocketAddrV4) -> String {
    let ip: Ipv4Addr = *address.ip();
    let number = u32::from_ne_bytes(ip.octets());
    format!("{number:08X}:{:04X}", address.port())
}

fn has_open(process: u32, socket: &Path) -> bool {
    let Ok(open) = fs::read_dir(format!("/proc/{process}/fd")) else {
        return false;
    };
    let mut links = open.flatten().map(|entry| fs::read_link(entry.path()));
    links.any(|link| link.is_ok_and(|link| link == socket))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_socket_is_found_by_both_addresses() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n\
            \x20  0: 0100007F:1CE8 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 11 1 0 100 0 0 10 0\n\
            \x20  1: 0100007F:D2F0 0100007F:1CE9 01 00000000:00000000 00:00000000 00000000     0        0 22 1 0 20 4 30 10 -1\n\
            \x20  2: 0100007F:D2F0 0100007F:1CE8 01 00000000:00000000 00:00000000 00000000     0        0 33 1 0 20 4 30 10 -1\n\
            \x20  3: 0100007F:D2F1 0100007F:1CE8 06 00000000:00000000 03:00000000 00000000     0        0 0 3 0\n";
        let at = |port| SocketAddrV4::new(Ipv4Addr::LOCALHOST, port);
        // The table above has little-endian addresses.
        if cfg!(target_endian = "little") {
            assert_eq!(socket_number(table, at(54_000), at(7_400)), Some(33));
            assert_eq!(socket_number(table, at(54_001), at(7_400)), None);
            assert_eq!(socket_number(table, at(7_400), at(54_000)), None);
            assert_eq!(socket_number("", at(7_400), at(54_000)), None);
        }
    }
}
