//! Dispatches metadata operations.

use std::process::Command;

use tool::{ExitError, Terminal};

/// Runs the built-in drbdmeta with `words`, or the program named on the command line. Returns the exit code.
pub(super) fn run(program: Option<&str>, words: &[String], t: &mut Terminal<'_>) -> Result<i32, ExitError> {
    let Some(program) = program else {
        let words: Vec<String> =
            std::iter::once("drbdmeta".to_owned()).chain(words.iter().cloned()).collect();
        return Ok(crate::drbdmeta::run(&words, t));
    };
    let _ = t.out.flush();
    let status = Command::new(program).args(words).status().map_err(|e| format!("{program}: {e}"))?;
    Ok(status.code().unwrap_or(1))
}
