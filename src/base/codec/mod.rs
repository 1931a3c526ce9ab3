//! Byte formats of stored and sent data. Pure.

pub mod ordered;
pub mod layout;
pub mod value;
pub mod frame;
pub mod record;
mod placement;
