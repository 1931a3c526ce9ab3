//! The client on whose behalf a node forwards a request, so that the receiver can tell a flood from other callers.
//!
//! Within a task it is a task-local value. Between nodes it is a header, or a field of a frame. It gives no rights.

use tokio::task::futures::TaskLocalFuture;
use tonic::metadata::{MetadataMap, MetadataValue};

const HEADER: &str = "quorate-origin";

tokio::task_local! {
    static CURRENT: Origin;
}

/// A number for a user or an address, which is the same on all nodes. 0: a node sends the request for itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Origin(pub u64);

impl Origin {
    /// Not a client.
    pub const NODE: Origin = Origin(0);

    /// The origin of the request that this task answers.
    pub fn current() -> Origin {
        CURRENT.try_with(|origin| *origin).unwrap_or(Origin::NODE)
    }

    /// Makes this the current origin while some work is done.
    pub fn around<F: Future>(self, work: F) -> TaskLocalFuture<Origin, F> {
        CURRENT.scope(self, work)
    }

    /// The origin of a forwarded call.
    pub fn of_call(headers: &MetadataMap) -> Origin {
        let number = headers.get(HEADER).and_then(|header| header.to_str().ok()?.parse().ok());
        number.map_or(Origin::NODE, Origin)
    }

    /// Adds it to a forwarded call.
    pub fn add_to(self, headers: &mut MetadataMap) {
        if self != Origin::NODE {
            headers.insert(HEADER, MetadataValue::from(self.0));
        }
    }
}
