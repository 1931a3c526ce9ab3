//! Commands for roles, users and certificates.

pub mod role;
pub mod user;
pub mod cert;
mod short_passwords;
