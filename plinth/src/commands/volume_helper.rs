//! The process in which the daemon changes volumes for a backup or a restore.
use std::ffi::OsString;

use clvm_backup::admin_helper::{COMMAND, HelperRequest};
use tool::Terminal;

/// Applies the request on standard input, and returns the exit code.
pub fn main(args: &[OsString]) -> i32 {
    Terminal::run(COMMAND, args, |_, t| {
        let result = match serde_json::from_reader(&mut *t.input) {
            Ok(HelperRequest::V1 { group, name, change }) => {
                clvm_ctl::admin::apply(t, &group, &name, &change)
            }
            Err(e) => Err(clvm_ctl::admin::CommandError::failed(format!("invalid request: {e}"))),
        };

        let Err(error) = result else { return 0 };
        t.print_stderr(&format!("{}\n", error.lines.join("\n")));
        error.code
    })
}
