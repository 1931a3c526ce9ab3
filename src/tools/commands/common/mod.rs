//! What the commands share: options, input and output, errors, and formats.

pub mod failure;
pub mod text;
pub mod token;
pub mod global;
pub mod render;
pub(crate) mod json_nesting;
pub mod records;
pub mod environment;
pub mod progress;
pub mod context;
pub mod job;
pub mod waiting;
pub(crate) mod copy_progress;
pub(crate) mod moment;
pub mod consistency;

pub use quorate_base::env::input;
