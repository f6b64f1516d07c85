//! Dispatches metadata operations.

use std::process::Command;

use tool::{ExitError, Terminal};

/// Runs the built-in drbdmeta with `args`, or the program named on the command line. Returns the exit code.
pub(super) fn run(program: Option<&str>, args: &[String], t: &mut Terminal<'_>) -> Result<i32, ExitError> {
    let Some(program) = program else {
        let args: Vec<String> = std::iter::once("drbdmeta".to_owned()).chain(args.iter().cloned()).collect();
        return Ok(crate::drbdmeta::run(&args, t));
    };

    let _ = t.out.flush();
    let status = Command::new(program).args(args).status().map_err(|e| format!("{program}: {e}"))?;
    Ok(status.code().unwrap_or(1))
}
