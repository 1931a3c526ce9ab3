//! Backups of all shards at one timestamp, in a directory or a bucket.
//!
//! ```text
//! PLACE/CLUSTER-ID/20261220T020003.120Z-1597676574/    00001.data, ..; running.json meanwhile; manifest.json last
//! ```
//!
//! [`copier`] reads the shards with [`quorate_client::Snapshots`] while clients write, and [`restorer`] stores the
//! records of a backup in a cluster. Both are clients: nodes know only the time of the last backup.
//!
//! An incremental backup has the changes since another one. Together they are a [`chain`]. [`choice`] finds the chain
//! that a command wants, and [`state`] reads from it the keys at any moment in between.
//!
//! With [`keys`], each data file is encrypted as a whole, and the manifest is in an [`envelope`].

pub mod file;
pub mod keys;
pub mod recovery;
pub mod manifest;
pub mod envelope;
pub mod decode_any;
pub mod catalog;
pub mod schedule;
mod directory;
pub mod s3;
pub mod store;
pub mod running;
pub mod definitions;
pub mod users;
pub mod hold;
pub mod beginning;
pub mod ranges;
pub mod dividing;
mod read_ahead;
pub mod copier;
pub mod chain;
pub mod reader;
pub mod choice;
pub mod continuation;
mod contents;
pub mod inventory;
mod changes;
pub mod state;
pub mod versions;
pub mod proof;
pub mod restorer;
pub mod lifetimes;
pub mod finished;
pub mod unfinished;
pub mod etcd;
