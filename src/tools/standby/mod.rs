//! Keeps a second cluster, the *standby*, a few seconds behind a *source*. This is a client of both. The nodes of the
//! standby refuse the writes and the fresh reads of other clients (`server/keys/standby.rs`).
//!
//! A *round* raises all shards of the source to one timestamp, reads the changes since the last round, and stores the
//! newest version of each key with ordinary writes. Where the history of a shard is too short, it compares all keys.
//!
//! | file | purpose |
//! |---|---|
//! | [`standby_record`](quorate_api::standby_record) | the record in the standby that says how far it is |
//! | [`source`] | reads the changes of a round |
//! | [`target`] | writes to the standby, as long as no other process has taken over |
//! | `own_recovery` | notices that the standby has lost writes in a recovery |
//! | [`run`] | repeats rounds |
//! | [`users`] | copies users and roles, beside the rounds |
//! | [`closing`] | closes the source before a planned promotion, and opens it again |
//! | [`promote`] | ends the copying |
//! | [`switch`] | closes the source and promotes the standby, so that no write is lost |
//! | [`reading`] | selects the timestamp for backups and exports of the standby |

pub mod source;
pub mod target;
mod own_recovery;
pub mod run;
pub mod users;
pub mod closing;
pub mod promote;
pub mod switch;
pub mod reading;
