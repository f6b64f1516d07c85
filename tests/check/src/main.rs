//! `cargo test-quick`, `cargo test-integration` and `cargo test-all`: the test levels of CONTRIBUTING.md. Also `cargo interop` and `cargo e2e`.
//!
//! A level is a list of steps that run one after the other. Scheduling, timeouts and reports are cargo-nextest's job; see
//! .config/nextest.toml.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod command;
mod requirements;
mod steps;

use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

use crate::steps::{Level, STEPS, Step};

const USAGE: &str = "\
Usage: cargo test-quick|test-integration|test-all [--list] [STEP...]

Runs the steps of a test level, or only the named ones, which may belong to any level.
  --list   print the steps instead of running them";

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    if let [suite @ ("interop" | "e2e"), options @ ..] = &arguments[..] {
        return match steps::one_suite(suite, options) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                eprintln!("error: {error}");
                ExitCode::FAILURE
            }
        };
    }

    if arguments.iter().any(|argument| ["-h", "--help"].contains(argument)) {
        println!("{USAGE}");
        return ExitCode::SUCCESS;
    }

    let names: Vec<&str> = arguments.iter().copied().filter(|argument| *argument != "--list").collect();
    match select(&names) {
        Ok(steps) if names.len() < arguments.len() => {
            for step in steps.iter() {
                println!("{:12} {}", step.name, step.description);
            }
            ExitCode::SUCCESS
        }
        Ok(steps) => run(&steps),
        Err(error) => {
            eprintln!("error: {error}\n\n{USAGE}");
            ExitCode::from(2)
        }
    }
}

/// Returns the steps selected by a level name and optional step names.
fn select(arguments: &[&str]) -> Result<Vec<&'static Step>> {
    let (level, names) = match arguments {
        ["quick", names @ ..] => (Level::Quick, names),
        ["integration", names @ ..] => (Level::Integration, names),
        ["all", names @ ..] => (Level::All, names),
        _ => return Err("expected a level: quick, integration or all".into()),
    };

    // If the level has no step of a name, the full level provides it.
    let has_step = |name: &str| STEPS.iter().any(|step| step.name == name && step.levels.contains(&level));
    let is_available = |step: &&Step| {
        let provider = if names.is_empty() || has_step(step.name) { level } else { Level::All };
        step.levels.contains(&provider)
    };

    let steps: Vec<&Step> = STEPS.iter().filter(is_available).collect();
    let known: Vec<&str> = steps.iter().map(|step| step.name).collect();
    if let Some(name) = names.iter().find(|name| !known.contains(name)) {
        return Err(format!("unknown step {name:?}: expected one of {}", known.join(", ")).into());
    }
    Ok(steps.into_iter().filter(|step| names.is_empty() || names.contains(&step.name)).collect())
}

/// Runs every step, even after a failure, and prints a summary.
fn run(steps: &[&Step]) -> ExitCode {
    if let Err(error) = std::env::set_current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")) {
        eprintln!("error: cannot change into the repository: {error}");
        return ExitCode::FAILURE;
    }

    let start = Instant::now();
    let mut summary = Vec::new();
    let mut status = ExitCode::SUCCESS;

    for step in steps {
        println!("== {}: {}", step.name, step.description);
        let step_start = Instant::now();
        let (verdict, detail) = match (step.run)() {
            Ok(detail) => ("ok", detail),
            Err(error) => {
                status = ExitCode::FAILURE;
                ("FAILED", error.to_string())
            }
        };

        summary.push(format!(
            "{verdict:6} {:12} {:5} s  {detail}",
            step.name,
            step_start.elapsed().as_secs()
        ));
    }

    println!("\n== finished in {} s", start.elapsed().as_secs());
    for line in summary.iter() {
        println!("{}", line.trim_end());
    }
    status
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(arguments: &[&str]) -> Vec<&'static str> {
        select(arguments).unwrap().iter().map(|step| step.name).collect()
    }

    #[test]
    fn named_steps_run_in_the_order_of_the_level() {
        assert_eq!(names(&["quick", "lint", "format"]), ["format", "lint"]);
    }

    #[test]
    fn the_full_level_includes_the_others() {
        let all = names(&["all"]);

        for level in ["quick", "integration"] {
            assert!(names(&[level]).iter().all(|name| all.contains(name)), "{all:?}");
        }
    }

    #[test]
    fn ci_runs_what_the_quick_level_omits() {
        assert_eq!(names(&["quick"]), ["build", "tests", "doctests"]);
        assert_eq!(
            names(&["integration"]),
            ["format", "lint", "shellcheck", "other-lints", "build", "long-tests", "suites", "hosts"]
        );
        assert_eq!(names(&["integration", "suites"]), ["suites"]);
    }

    #[test]
    fn unknown_levels_steps_and_options_are_rejected() {
        for arguments in [&["fast"][..], &[], &["quick", "style"], &["all", "--tier"]] {
            assert!(select(arguments).is_err(), "{arguments:?}");
        }
    }
}
