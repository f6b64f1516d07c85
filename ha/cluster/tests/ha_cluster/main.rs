//! The integration tests of ha/cluster, with one module for each part.

mod fence;
mod link;
mod membership;
mod node;
mod quorum;
