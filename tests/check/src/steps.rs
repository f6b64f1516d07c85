//! The steps, and the levels that they belong to.
//!
//! Every Cargo command selects the whole workspace. Another selection would enable other features of shared dependencies, and Cargo
//! would compile most crates again.

use std::process::Command;

use crate::Result;
use crate::command::{command, output, run};
use crate::requirements::{self, SkippedTests};

/// The versions to install if the tools are missing.
const NEXTEST_VERSION: &str = "0.9.143";
const DENY_VERSION: &str = "0.19.0";
/// Name patterns of the tests that are not part of the quick level. nextest's default profile excludes the same tests.
const SUITES: [&str; 3] = ["interop::", "e2e::", "libfuzzer::"];
/// Name patterns of the tests that compute for more than about five seconds, and of the daemon's tests with block devices, which run
/// one at a time. CI runs them after the quick level.
const LONG_TESTS: [&str; 4] = ["_long_running", "self_tests::", "devices::", "stale_users::"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    Quick,
    Integration,
    All,
}

pub struct Step {
    pub name: &'static str,
    pub description: &'static str,
    pub levels: &'static [Level],
    /// Returns a remark for the summary.
    pub run: fn() -> Result<String>,
}

const BUILD: &str = "build --locked --workspace --tests";
const QUICK_AND_ALL: &[Level] = &[Level::Quick, Level::All];
const INTEGRATION_AND_ALL: &[Level] = &[Level::Integration, Level::All];
const ALL_ONLY: &[Level] = &[Level::All];

pub const STEPS: &[Step] = &[
    Step {
        name: "format",
        description: "rustfmt",
        levels: INTEGRATION_AND_ALL,
        run: || cargo("fmt --all --check"),
    },
    Step {
        name: "lint",
        description: "clippy on all code, with warnings as errors",
        levels: INTEGRATION_AND_ALL,
        // `--all-targets` would check each library that has no unit tests a second time, as a benchmark.
        run: || cargo("clippy -q --locked --workspace --lib --bins --tests --examples -- -D warnings"),
    },
    Step {
        name: "shellcheck",
        description: "shellcheck on the host tests and the package's scripts",
        levels: INTEGRATION_AND_ALL,
        run: shellcheck,
    },
    Step {
        name: "other-lints",
        description: "the linters and type checkers of the web UI, the Proxmox VE plugin and the Helm chart",
        levels: INTEGRATION_AND_ALL,
        run: other_lints,
    },
    Step {
        name: "build",
        description: "compile the tests",
        levels: &[Level::Quick, Level::Integration, Level::All],
        run: || cargo(BUILD),
    },
    Step {
        name: "tests",
        description: "project rules, unit and property tests, short simulations, one smoke test per subsystem",
        levels: QUICK_AND_ALL,
        run: tests,
    },
    Step { name: "doctests", description: "examples in doc comments", levels: QUICK_AND_ALL, run: doctests },
    Step {
        name: "long-tests",
        description: "long simulations, the fuzz corpus, the rules for source files, block devices",
        levels: &[Level::Integration],
        run: || long_tests("long"),
    },
    Step {
        name: "long-tests",
        description: "all long tests, including those of the simulator itself",
        levels: ALL_ONLY,
        run: || long_tests("all-long"),
    },
    Step {
        name: "suites",
        description: "the most valuable interop and e2e cases",
        levels: &[Level::Integration],
        run: || suites("integration"),
    },
    Step {
        name: "suites",
        description: "all interop and e2e cases, including those of the packages, and a short fuzz run",
        levels: ALL_ONLY,
        run: || suites("suites"),
    },
    Step {
        name: "hosts",
        description: "the package and the README's commands on three Debian containers with systemd",
        levels: INTEGRATION_AND_ALL,
        run: hosts,
    },
    Step {
        name: "simulator",
        description: "200 fixed seeds and 100 new ones",
        levels: ALL_ONLY,
        run: simulator,
    },
    Step {
        name: "product",
        description: "clippy without the features of the tests, which finds test code left in the product",
        levels: ALL_ONLY,
        run: || cargo("clippy -q --locked -p plinth -p plinth-quickstart -- -D warnings"),
    },
    Step {
        name: "packages",
        description: "the release build as .deb and .rpm, and the Proxmox VE plugin",
        levels: ALL_ONLY,
        run: packages,
    },
    Step {
        name: "deny",
        description: "licenses, advisories and sources of dependencies",
        levels: ALL_ONLY,
        run: deny,
    },
    Step { name: "doc", description: "rustdoc, with warnings as errors", levels: ALL_ONLY, run: doc },
];

fn cargo(arguments: &str) -> Result<String> {
    run(&mut command(&format!("cargo {arguments}"))).map(|()| String::new())
}

fn tests() -> Result<String> {
    let skips = requirements::satisfy()?;
    let patterns = SUITES.into_iter().chain(LONG_TESTS).chain(skips.iter().map(|skip| skip.pattern.as_str()));
    let filter: String = patterns.map(|pattern| format!(" --skip {pattern}")).collect();

    let result = if requirements::has_cargo_command("nextest") {
        // The tests spend about half of their time waiting. The extra slot is for those that need root.
        let slots = 2 * std::thread::available_parallelism()?.get() + 1;
        cargo(&format!("nextest run --locked --workspace --tests --test-threads {slots} --{filter}"))
    } else {
        println!(
            "cargo-nextest is not installed: using cargo test, which is slower, has no timeouts and writes no JUnit report"
        );

        // Tests that need root run one at a time; .config/nextest.toml says why.
        let test = "test -q --locked --workspace --tests --no-fail-fast --";
        let unprivileged = cargo(&format!("{test}{filter} --skip needs_root"));

        if requirements::is_root()? {
            unprivileged.and(cargo(&format!("{test}{filter} needs_root --test-threads 1")))
        } else {
            unprivileged
        }
    };

    let remark = list_skipped(&skips);
    result.and(remark)
}

fn long_tests(profile: &str) -> Result<String> {
    // The extra slot is for the tests that need root, which mostly wait.
    let slots = std::thread::available_parallelism()?.get() + 1;

    nextest_as_root(&format!("--profile {profile} --test-threads {slots} -- {}", LONG_TESTS.join(" ")))
}

/// Runs the doctests by filtering on `(line`, which only their names contain. `--doc` is not used, because it would run rustdoc on
/// every library despite `doctest = false`.
fn doctests() -> Result<String> {
    let report = output(&mut command("cargo test --locked --workspace -- (line"))?;
    match report.lines().filter(|line| line.starts_with("test ") && line.ends_with("... ok")).count() {
        0 => Err(format!("no doctest ran:\n{report}").into()),
        count => Ok(format!("{count} examples")),
    }
}

/// Prints the name of each skipped test with the reason.
fn list_skipped(skips: &[SkippedTests]) -> Result<String> {
    if skips.is_empty() {
        return Ok(String::new());
    }

    let list = output(&mut command("cargo test -q --locked --workspace --tests -- --list --format terse"))?;
    let skipped = skipped(&list, skips);
    for line in skipped.iter() {
        println!("{line}");
    }

    Ok(format!("{} tests skipped, listed above; run as root to include them", skipped.len()))
}

fn skipped(list: &str, skips: &[SkippedTests]) -> Vec<String> {
    let names = list.lines().filter_map(|line| line.strip_suffix(": test"));
    let quick = names.filter(|name| !SUITES.iter().chain(&LONG_TESTS).any(|pattern| name.contains(pattern)));
    let line = |name: &str| {
        let skip = skips.iter().find(|skip| name.contains(&skip.pattern))?;
        Some(format!("skipped ({}): {name}", skip.reason))
    };

    quick.filter_map(line).collect()
}

fn suites(profile: &str) -> Result<String> {
    // Most cases wait for timers. .config/nextest.toml assigns two slots to each CPU-bound case.
    let slots = 2 * std::thread::available_parallelism()?.get();

    nextest_as_root(&format!("--profile {profile} --test-threads {slots}"))
}

fn nextest_as_root(options: &str) -> Result<String> {
    if !requirements::is_root()? {
        return Err("these tests create namespaces and mounts: run this as root".into());
    }

    requirements::satisfy()?;
    requirements::install_cargo_command("nextest", NEXTEST_VERSION)?;

    cargo(&format!("nextest run --locked --workspace --tests {options}"))
}

/// Runs cases of one suite without nextest, which cannot pass options to them.
pub fn one_suite(suite: &str, options: &[&str]) -> Result<()> {
    requirements::satisfy()?;

    // `cargo test` alone would not rebuild the program under test.
    cargo(&format!("build --locked --workspace --bins --test {suite}"))?;
    let test = format!("cargo test -q --locked --workspace --test {suite} -- --nocapture --test-threads 1");
    run(command(&test).args(options))
}

fn shellcheck() -> Result<String> {
    requirements::install(&[("shellcheck", "shellcheck")])?;
    run(&mut command("shellcheck --external-sources --check-sourced tests/hosts/run"))?;
    run(&mut command("shellcheck packaging/tests/record-replaced-packages"))?;
    run(&mut command(
        "shellcheck --shell=sh packaging/scripts/events.sh packaging/scripts/init-script packaging/scripts/plinth-names",
    ))?;

    Ok(String::new())
}

fn other_lints() -> Result<String> {
    requirements::install(&[
        ("json_xs", "libjson-xs-perl"),
        ("npm", "npm"),
        ("perlcritic", "libperl-critic-perl"),
        ("perltidy", "perltidy"),
        ("shellcheck", "shellcheck"),
    ])?;

    for script in
        ["plinth/web/lint", "packaging/proxmox/lint", "packaging/kubernetes/lint", "packaging/rescue/lint"]
    {
        run(&mut command(script))?;
    }
    Ok(String::new())
}

fn hosts() -> Result<String> {
    if !requirements::is_root()? {
        return Err("these tests boot containers: run this as root".into());
    }
    requirements::install(&[("objcopy", "binutils")])?;
    cargo(BUILD)?;

    let runner = std::env::current_exe()?;
    let directory = runner.with_file_name("hosts-package");
    let mut packer = Command::new(runner.with_file_name("plinth-package"));
    packer.args(["--plain", "--program"]).arg(runner.with_file_name("plinth")).arg("--out").arg(&directory);
    let package = output(&mut packer)?;

    let result = run(command("tests/hosts/run").arg(package.trim_end()));
    std::fs::remove_dir_all(directory)?;
    result.map(|()| String::new())
}

fn simulator() -> Result<String> {
    cargo(BUILD)?;
    let simulator = std::env::current_exe()?.with_file_name("plinth-sim");
    run(Command::new(&simulator).args(["--seed", "1", "--seeds", "200"]))?;
    run(Command::new(&simulator).args(["--seeds", "100"]))?;

    Ok(String::new())
}

fn packages() -> Result<String> {
    requirements::install(&[("rpmbuild", "rpm"), ("objcopy", "binutils")])?;
    cargo("deb --format deb,rpm,proxmox")
}

fn deny() -> Result<String> {
    requirements::install_cargo_command("deny", DENY_VERSION)?;
    cargo("deny --locked check")
}

fn doc() -> Result<String> {
    run(command("cargo doc -q --locked --workspace --no-deps").env("RUSTDOCFLAGS", "-D warnings"))?;
    Ok(String::new())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_tests_are_listed_with_their_reason() {
        let list = "a::parses: test\nb::needs_root::mounts: test\ne2e::c_needs_root: test\n\n3 tests\n";
        let skips = [SkippedTests { pattern: "needs_root".into(), reason: "needs root".into() }];
        assert_eq!(skipped(list, &skips), ["skipped (needs root): b::needs_root::mounts"]);
    }
}
