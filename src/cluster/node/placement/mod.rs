//! Access to the placement group, and the loop that runs placement on the node that leads the group.

pub mod observed;
pub mod client;
pub mod driver;
pub mod starting;
