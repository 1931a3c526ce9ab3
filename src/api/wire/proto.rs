//! The Rust code that `proto/generate` creates from the files in `proto/`. Pure.

#![allow(
    unreachable_pub,
    unused_qualifications,
    clippy::all,
    clippy::unwrap_used,
    clippy::disallowed_methods
)]

/// Package `quorate.v1`.
pub mod v1 {
    include!("../generated/messages.rs");
    // The service `Transport`, whose messages have a checksum.
    include!("../generated/between_nodes.rs");
}

/// Package `etcdserverpb`: the etcd API.
pub mod etcd {
    include!("../generated/etcd.rs");
}

/// Package `v3lockpb`: locks of the etcd API.
pub mod etcd_lock {
    include!("../generated/etcd_lock.rs");
}

/// Package `v3electionpb`: elections of the etcd API.
pub mod etcd_election {
    include!("../generated/etcd_election.rs");
}

/// The descriptors of all messages and services, for gRPC server reflection.
pub const DESCRIPTORS: &[u8] = include!("../generated/descriptors.rs");

/// The descriptors of the `google.rpc` details of errors, for gRPC server reflection.
pub const ERROR_DETAIL_DESCRIPTORS: &[u8] = tonic_types::pb::FILE_DESCRIPTOR_SET;

/// The descriptors of the etcd API, for its JSON form.
pub const ETCD_DESCRIPTORS: &[u8] = include!("../generated/etcd_descriptors.rs");
