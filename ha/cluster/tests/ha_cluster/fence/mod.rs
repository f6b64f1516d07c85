//! Fencing: directed tests of its rules, and a randomized simulation.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used)]

mod rules;
mod world;
