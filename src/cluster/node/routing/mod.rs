//! Finds the node for a key, and caches the definitions of keyspaces.

pub mod routes;
pub mod round_trips;
pub mod router;
pub mod closed_keyspaces;
pub mod keyspaces;
