//! Reports to placement, and performs the steps that placement returns. Transfers the leaderships for which this node is unfit.

pub mod forecast;
pub mod health;
mod links;
mod questions;
mod succession;
mod rest;
pub mod fitness;
pub mod succession_driver;
pub mod stepper;
mod loads;
pub mod reporter;
