//! This host's iSCSI records, and the control operation that logs in to them. The daemon and the commands both use them.

pub mod db;
pub mod exit_code;
pub mod iname;
pub mod operations;
pub mod session_params;
pub mod startup;
