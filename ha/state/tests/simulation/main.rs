//! Runs the state machine on a model of the cluster: in scenarios, and under random faults.
#![allow(clippy::unwrap_used)]

mod cluster;
mod faults;
mod scenarios;
