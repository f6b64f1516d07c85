//! Checks the help text from which the packages generate their manual pages.

use std::process::Command;

/// Needs the `plinth` program, which `--workspace` builds.
#[test]
fn every_command_has_help_for_its_manual_page() {
    let scratch = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_plinth-package"));
    let output = command.args(["--check", "--out"]).arg(scratch.path()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
