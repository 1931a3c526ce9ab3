//! `quorate cert`: creates and renews the certificates for `--tls-dir`.
//!
//! The CA belongs to one cluster, since each of its certificates gives access. Its key is needed only by these
//! commands.

pub mod authority;
pub mod store;

use std::path::PathBuf;
use std::str::FromStr;

use clap::{Args, Subcommand};
use serde_json::json;

use quorate_api::wire::tls::certificate::Certificate;
use quorate_base::env::clock::Clock;
use quorate_base::env::files::keep_new_files_private;

use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::security::cert::authority::Holder;
use crate::commands::security::cert::store::{Authority, Outcome, Store};

#[derive(Debug, Subcommand)]
pub enum CertCommand {
    /// Create or renew the certificates of nodes
    Node(NodeArgs),
    /// Create or renew the certificates of clients: applications, administrators, monitoring
    Client(ClientArgs),
    /// Create or replace the certificate authority (CA) that signs all certificates of a cluster
    Ca(AuthorityArgs),
}

/// The option of all commands.
#[derive(Debug, Args)]
pub struct StoreArgs {
    /// Directory of the CA. Each certificate gets a directory below it, for --tls-dir
    #[arg(long, value_name = "DIR", default_value = "certs")]
    dir: PathBuf,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Creates the CA first if there is none. A repeated command renews certificates that have passed half of
their lifetime of 825 days, get other names, or come from an older CA. Without =HOST, a node keeps its
names.

The holder of a node certificate can do everything in the cluster. Give it only to nodes and to
administrators.

Example:
  quorate cert node n1=10.0.0.1,n1.example.com n2=10.0.0.2 n3")]
pub struct NodeArgs {
    /// Names of nodes. After =, the addresses that browsers and other programs use; Quorate does not need them
    #[arg(value_name = "NAME[=HOST,..]", required = true)]
    nodes: Vec<NodeNames>,
    #[command(flatten)]
    store: StoreArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Creates the CA first if there is none. A repeated command renews certificates that have passed half of
their lifetime of 825 days or come from an older CA.

Example:
  quorate cert client orders")]
pub struct ClientArgs {
    /// Names of clients
    #[arg(value_name = "NAME", required = true, value_parser = parse_name)]
    names: Vec<String>,
    #[command(flatten)]
    store: StoreArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
To replace the CA of a running cluster:
  1. quorate cert ca --replace, and copy the new ca.crt to all nodes and clients
  2. quorate cert node ... and quorate cert client ..., and copy all certificates
  3. quorate cert ca --remove-old, and copy ca.crt again

Example:
  quorate cert ca --replace")]
pub struct AuthorityArgs {
    /// Create another CA. Nodes and clients trust both until --remove-old
    #[arg(long, conflicts_with = "remove_old")]
    replace: bool,
    /// Remove older CAs from ca.crt. Refused while a certificate in the directory needs one of them
    #[arg(long)]
    remove_old: bool,
    #[command(flatten)]
    store: StoreArgs,
}

/// The argument `NAME[=HOST,..]`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct NodeNames {
    name: String,
    /// `None` keeps the names of an existing certificate.
    hosts: Option<Vec<String>>,
}

impl FromStr for NodeNames {
    type Err = String;

    fn from_str(text: &str) -> Result<NodeNames, String> {
        let (name, hosts) = match text.split_once('=') {
            None => (text, None),
            Some((name, hosts)) => (name, Some(hosts.split(',').map(parse_host).collect::<Result<_, _>>()?)),
        };
        Ok(NodeNames { name: parse_name(name)?, hosts })
    }
}

/// A name becomes the name of a directory.
fn parse_name(name: &str) -> Result<String, String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    if name.is_empty() || name.len() > 63 || name.starts_with('.') || !name.chars().all(is_allowed) {
        return Err(
            "a name has 1 to 63 letters, digits, dots, underscores or dashes, and no dot first".into()
        );
    }
    Ok(name.to_owned())
}

fn parse_host(host: &str) -> Result<String, String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || ".:_-*".contains(c);
    if host.is_empty() || host.len() > 253 || !host.chars().all(is_allowed) {
        return Err(format!("{host:?} is not a host name or IP address"));
    }
    if host.contains(':') && host.parse::<std::net::Ipv6Addr>().is_err() {
        return Err(format!("{host:?} is not an IP address; write hosts without ports"));
    }
    Ok(host.to_owned())
}

/// The time in seconds since the Unix epoch.
pub fn now_s() -> i64 {
    i64::try_from(Clock::system().wall_ms() / 1_000).unwrap_or(i64::MAX)
}

pub fn run(command: CertCommand, context: &Context) -> Result<(), Failure> {
    keep_new_files_private();
    let now_s = now_s();
    match command {
        CertCommand::Node(args) => {
            let certificates = args.nodes.iter().map(|node| (node.name.as_str(), node.hosts.as_deref()));
            issue(&args.store, Holder::Node, certificates, now_s, context)
        }
        CertCommand::Client(args) => {
            let certificates = args.names.iter().map(|name| (name.as_str(), None));
            issue(&args.store, Holder::Client, certificates, now_s, context)
        }
        CertCommand::Ca(args) => authority(&args, now_s, context),
    }
}

fn issue<'a>(
    args: &StoreArgs,
    holder: Holder,
    certificates: impl Iterator<Item = (&'a str, Option<&'a [String]>)>,
    now_s: i64,
    context: &Context,
) -> Result<(), Failure> {
    let store = Store::new(&args.dir);
    let authority = match store.authority()? {
        Some(authority) => authority,
        None => create_authority(&store, "", now_s, context)?,
    };
    for (name, hosts) in certificates {
        let (outcome, certificate) = store.issue(&authority, holder, name, hosts, now_s)?;
        let dir = store.directory(name).display().to_string();
        print_certificate(&dir, &outcome, &certificate, context)?;
    }
    Ok(())
}

fn print_certificate(
    dir: &str,
    outcome: &Outcome,
    certificate: &Certificate,
    context: &Context,
) -> Result<(), Failure> {
    let (word, text) = match outcome {
        Outcome::Created => ("created", "created".to_owned()),
        Outcome::Renewed(reason) => ("renewed", format!("renewed, because {reason}")),
        Outcome::Kept => ("kept", "unchanged".to_owned()),
    };
    let last_day = certificate.last_day();
    let json =
        json!({ "tls_dir": dir, "outcome": word, "valid_until": last_day, "hosts": certificate.hosts });
    context.print_result(json, &format!("{dir}: {text}; valid until {last_day}"))
}

fn authority(args: &AuthorityArgs, now_s: i64, context: &Context) -> Result<(), Failure> {
    let store = Store::new(&args.store.dir);
    let file = store.authorities_file().display().to_string();
    if args.replace {
        create_authority(&store, &store.trusted()?, now_s, context)?;
        return Ok(());
    }
    match store.authority()? {
        None if args.remove_old => Err(Failure::not_found(format!("{file} was not found"))),
        None => create_authority(&store, "", now_s, context).map(drop),
        Some(found) if args.remove_old => {
            store.forget_older(&found)?;
            let json = json!({ "ca": file, "fingerprint": found.fingerprint(), "outcome": "old_removed" });
            context.print_result(json, &format!("{file} contains only the current CA"))
        }
        Some(found) => {
            let json = json!({ "ca": file, "fingerprint": found.fingerprint(), "outcome": "kept" });
            context.print_result(json, &format!("{file} exists; to create another CA, use --replace"))
        }
    }
}

fn create_authority(
    store: &Store,
    earlier: &str,
    now_s: i64,
    context: &Context,
) -> Result<Authority, Failure> {
    let created = store.create_authority(earlier, now_s)?;
    let fingerprint = created.fingerprint();
    let file = store.authorities_file().display().to_string();
    let json = json!({ "ca": file, "fingerprint": fingerprint, "outcome": "created" });
    context.print_result(json, &format!("{file}: created"))?;
    context.environment.notify(format!(
        "The CA's SHA-256 fingerprint is {fingerprint}\nKeep {} off the nodes: its holder can create certificates for this cluster.",
        store.authority_key_file().display()
    ));
    Ok(created)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_are_no_directories_are_refused() {
        let node = "n1=10.0.0.1,n1.example.com,::1".parse::<NodeNames>().unwrap();
        assert_eq!(node.hosts.unwrap(), ["10.0.0.1", "n1.example.com", "::1"]);
        assert_eq!("n1".parse(), Ok(NodeNames { name: "n1".to_owned(), hosts: None }));
        for wrong in ["", "..", "a/b", "=h", "n1=", "n1=a,,b", "n1=h:7400", "n1=a b"] {
            assert!(wrong.parse::<NodeNames>().is_err(), "{wrong:?}");
        }
    }
}
