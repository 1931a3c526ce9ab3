//! Tools for testing clusters: client workloads, checks of their results, injected faults and real node
//! processes.

pub mod observed;
pub mod linear;
pub mod mix;
pub mod relay;
pub mod processes;
pub mod disk;
pub mod chaos;
pub mod etcd_model;
pub mod etcd_requests;
