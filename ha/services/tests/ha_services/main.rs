//! The integration tests of ha/services, with one module for each part.

mod manager;
mod planner;
