//! The load of clients, the turns of a comparison, and charts.

pub(crate) mod load;
pub(crate) mod requests;
pub(crate) mod fill;
pub(crate) mod probe;
pub(crate) mod turns;
pub(crate) mod speed;
pub(crate) mod chart;
