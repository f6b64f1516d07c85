//! `plinth iscsi`, which initiator/cli implements.

use std::ffi::OsString;

/// Runs the command and returns its exit code.
pub fn main(arguments: &[OsString]) -> i32 {
    match crate::arguments::parse(arguments) {
        Ok(parsed) => initiator_cli::run(parsed, tool::uring_diagnosis::explain),
        Err(code) => code,
    }
}
