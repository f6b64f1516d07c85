//! Finds the commit that `plinth --version` prints, and makes the debug build start faster.
#![allow(clippy::disallowed_methods)]

use std::path::Path;
use std::process::Command;

/// `git archive` replaces this placeholder with the commit; see .gitattributes.
const ARCHIVED_COMMIT: &str = "$Format:%H$";

fn main() {
    println!("cargo::rerun-if-changed=build.rs");

    // The tests start the debug build many thousands of times, and relocating it takes most of each start.
    let is_debug = std::env::var("PROFILE").is_ok_and(|profile| profile == "debug");
    if is_debug && std::env::var("CARGO_CFG_TARGET_ENV").is_ok_and(|libc| libc == "gnu") {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }

    let is_archive = !ARCHIVED_COMMIT.starts_with('$');
    let commit = if is_archive { Some(ARCHIVED_COMMIT.to_owned()) } else { checked_out_commit() };
    if commit.is_none() {
        println!("cargo::warning=git or the .git directory is missing, so `plinth --version` has no commit");
    }

    println!("cargo::rustc-env=PLINTH_COMMIT={:.9}", commit.as_deref().unwrap_or("unknown"));
}

/// Also makes Cargo run this script again when the commit changes.
fn checked_out_commit() -> Option<String> {
    let branch = rev_parse(&["--symbolic-full-name", "HEAD"])?;

    for name in ["HEAD", &branch] {
        // A packed branch has no file until its next commit, and Cargo always treats a missing file as
        // changed. Watch the nearest directory instead.
        let path = rev_parse(&["--git-path", name])?;
        let existing = Path::new(&path).ancestors().find(|path| path.exists())?;
        println!("cargo::rerun-if-changed={}", existing.display());
    }

    let reftable = rev_parse(&["--git-path", "reftable"])?;
    if Path::new(&reftable).exists() {
        println!("cargo::rerun-if-changed={reftable}");
    }

    rev_parse(&["HEAD"])
}

fn rev_parse(arguments: &[&str]) -> Option<String> {
    // Without `--git-dir`, sources that were copied into another repository would get that one's commit.
    let output =
        Command::new("git").args(["--git-dir=../.git", "rev-parse"]).args(arguments).output().ok()?;

    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
