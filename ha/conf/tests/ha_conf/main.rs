//! Parsing, validating and editing the cluster configuration.
#![allow(clippy::unwrap_used)]

mod agent;
mod edit;
mod files;
mod hostile;
mod installations;
mod qdisk;
