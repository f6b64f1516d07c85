//! Initiator and target on a virtual wire, and tests of the simulator itself.
#![allow(missing_docs, clippy::unwrap_used)]

mod pair;
mod self_tests;
