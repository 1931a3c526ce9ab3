//! Types, encodings, clocks, logs and metrics that all parts of Quorate use.

pub mod injected;
pub mod types;
pub mod codec;
pub mod hlc;
pub mod telemetry;
pub mod env;
