//! Runs other programs on behalf of a node.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::Path;
use std::time::Duration;

use base::Root;
use base::root::ROOT_VARIABLE;
use runtime::service::program::{Program, ProgramOutput};

use crate::error::{Result, refuse};

const TIMEOUT: Duration = Duration::from_secs(3600);
const OUTPUT_BYTES_MAX: usize = 1 << 20;
/// The maximum size of a reply to a request from another host.
const REPLY_BYTES_MAX: u64 = 16 << 20;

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

/// The last line that a program has written to `file`.
pub fn last_line(mut file: &File) -> io::Result<String> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.take(REPLY_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).trim().lines().next_back().unwrap_or_default().to_owned())
}
