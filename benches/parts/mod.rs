//! One module for each subcommand.

pub(crate) mod requests;
pub(crate) mod sustained;
pub(crate) mod watches;
pub(crate) mod catch_up;
pub(crate) mod failover;
pub(crate) mod large;
pub(crate) mod beside;
pub(crate) mod terabyte;
pub(crate) mod full_etcd;
pub(crate) mod nodes;
pub(crate) mod application;
pub(crate) mod wide;
pub(crate) mod restore;
pub(crate) mod read_replicas;
pub(crate) mod idle;
pub(crate) mod backup;
pub(crate) mod neighbors;
pub(crate) mod shop;
