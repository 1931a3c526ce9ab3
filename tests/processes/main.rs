//! Clusters of real processes. `tests/all` runs them; `cargo test` does not.

#![allow(clippy::unwrap_used)]

use quorate_test_support as support;

mod audit;
mod auto_join;
mod backup;
mod backup_run;
mod browse;
mod chaos;
mod cluster;
mod company;
mod console;
mod decoders;
mod docs;
mod doctor;
mod engines;
mod etcd;
mod etcd_copy;
mod etcd_json;
mod etcd_kubernetes;
mod etcd_locks;
mod etcd_users;
mod examples;
mod expiry;
mod grpc_recipe;
mod history;
mod hostile;
mod http_api;
mod keyspace;
mod large_manifest;
mod limits;
mod lock;
mod members;
mod moves;
mod numbers;
mod proxy;
mod readiness;
mod reads;
mod recovery;
#[allow(dead_code, unreachable_pub)]
mod released_example;
mod request_ids;
mod revert;
mod scans;
mod service;
mod split;
mod standby;
mod temporary;
mod tenants;
mod tls;
mod tokens;
mod traces;
mod transactions;
mod tutorial;
mod user_copy;
mod users;
mod verify;
mod watch;
mod wrong_endpoints;
