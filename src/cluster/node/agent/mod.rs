//! Reports to placement, and performs the steps that placement returns.

pub mod forecast;
pub mod health;
pub mod stepper;
pub mod reporter;
