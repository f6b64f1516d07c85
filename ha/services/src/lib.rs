//! The service manager's state machines: [`planner`] decides what runs where, and [`manager`] executes its plans.

pub mod manager;
pub mod planner;
