//! Commands for roles, users and certificates.

pub mod role;
pub mod user;
pub mod cert;
pub mod many_users;
mod short_passwords;
