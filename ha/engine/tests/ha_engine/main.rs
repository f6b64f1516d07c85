//! The integration tests of ha/engine, with one module for each part.

mod agents;
mod cluster;
mod locks;
