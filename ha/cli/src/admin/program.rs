//! Runs other programs on behalf of a node.

use std::ffi::OsStr;
use std::path::Path;
use std::time::Duration;

use base::Root;
use base::root::ROOT_VARIABLE;
use runtime::service::program::{Program, ProgramOutput};

use crate::admin::error::{Result, refuse};

const TIMEOUT: Duration = Duration::from_secs(3600);
const OUTPUT_BYTES_MAX: usize = 1 << 20;

/// Runs a program for the node at `root`.
pub fn output_of(root: &Root, path: &Path, arguments: &[&str]) -> Result<ProgramOutput> {
    let variables: &[(&str, &OsStr)] = &[(ROOT_VARIABLE, root.dir().as_os_str())];
    let variables = if root.is_system() { &[] } else { variables };
    let output_bytes_max = OUTPUT_BYTES_MAX as u64;

    Ok(Program { path, arguments, variables, input: "", limit: TIMEOUT, output_bytes_max }
        .run()
        .map_err(|e| e.to_string())?)
}

/// Runs a program, and fails unless it exits with 0.
pub fn run(root: &Root, path: &Path, arguments: &[&str]) -> Result {
    let output = output_of(root, path, arguments)?;
    if output.status.success() {
        return Ok(());
    }

    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let text = output.first(OUTPUT_BYTES_MAX);
    let command = base::ShellCommand::from_words([name]).args(arguments);
    refuse(format!("`{command}` failed ({}): {}", output.status, text.trim()))
}
