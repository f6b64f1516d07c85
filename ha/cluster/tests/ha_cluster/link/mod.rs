//! Cluster links: directed tests, and a randomized simulation.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used)]

mod directed;
mod world;
