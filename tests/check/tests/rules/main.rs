//! Project rules that the compiler does not check: layers, import cycles, file lengths, and the layout of test programs.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod file_lengths;
mod imports;
mod layers;
mod printed_commands;
mod sources;
mod test_layout;

use std::fmt::Display;

use anyhow::{Context, Result, ensure};
use cargo_metadata::{DependencyKind, Metadata, MetadataCommand, Package};

use crate::imports::{Module, find_cycles};
use crate::layers::{Crate, Dependency};
use crate::sources::SourceFile;

#[test]
fn crates_use_only_lower_layers() -> Result<()> {
    assert_none(&layers::check(&graph(&metadata()?)));
    Ok(())
}

/// The code that runs in the daemon must not depend on the imitations of other tools, even indirectly.
#[test]
fn daemon_crates_use_no_command_crate() -> Result<()> {
    const DAEMON_SUFFIXES: [&str; 7] =
        ["-daemon", "-engine", "-manager", "-member", "-runner", "-ha-target", "-web"];
    const COMMAND_SUFFIXES: [&str; 4] = ["-ctl", "-adm", "-cli", "-pcs"];

    assert_none(&forbidden_uses(&graph(&metadata()?), &DAEMON_SUFFIXES, &COMMAND_SUFFIXES));
    Ok(())
}

/// Clients of the control socket use the subsystems' API crates, so that a change to an engine does not rebuild them.
#[test]
fn web_ui_and_clients_use_no_engine_crate() -> Result<()> {
    const CLIENT_SUFFIXES: [&str; 3] = ["-web", "-pool-client", "-diagnostics"];
    const ENGINE_SUFFIXES: [&str; 7] =
        ["-engine", "-daemon", "-runner", "-attach", "-gfs2-fs", "-ha-locks", "-lvs-trap"];

    assert_none(&forbidden_uses(&graph(&metadata()?), &CLIENT_SUFFIXES, &ENGINE_SUFFIXES));
    Ok(())
}

#[test]
fn files_are_short_and_have_no_import_cycles_long_running() -> Result<()> {
    let metadata = metadata()?;
    let mut violations = Vec::new();

    for package in metadata.workspace_packages() {
        let sources = sources_of(&metadata, package)?;
        violations.extend(sources.iter().filter_map(file_lengths::check));

        let modules = sources.iter().filter_map(SourceFile::module).collect::<Result<Vec<Module>>>()?;
        match package.name.as_str() {
            "plinth" => violations.extend(imports::find_file_cycles(&modules, &["node"])),
            "plinth-pool-daemon" | "plinth-pool-setup" | "plinth-ha-setup" | "plinth-disks" => {
                violations.extend(imports::find_file_cycles(&modules, &[]));
            }
            _ => {}
        }

        violations
            .extend(find_cycles(&modules).into_iter().map(|cycle| format!("{}: {cycle}", package.name)));
    }

    assert_none(&violations);
    Ok(())
}

#[test]
fn every_test_runs_and_no_test_program_is_empty() -> Result<()> {
    let metadata = metadata()?;
    let mut violations = Vec::new();

    for package in metadata.workspace_packages() {
        violations.extend(test_layout::check(package, &sources_of(&metadata, package)?));
    }

    assert_none(&violations);
    Ok(())
}

/// The features that add test code are enabled only by crates under tests/ and by dev-dependencies.
#[test]
fn product_contains_no_test_code() -> Result<()> {
    let metadata = metadata()?;
    let product = metadata.workspace_packages().into_iter().filter(|p| p.metadata["plinth"]["layer"] != "T");
    let mut violations = Vec::new();

    for package in product {
        for used in package.dependencies.iter().filter(|d| d.kind != DependencyKind::Development) {
            let features = used.features.iter().filter(|f| ["fuzzing", "testing"].contains(&f.as_str()));
            violations.extend(features.map(|f| format!("{} enables {}/{f}", package.name, used.name)));
        }

        let entry_points =
            sources_of(&metadata, package)?.into_iter().filter(test_layout::has_ungated_fuzz_code);
        violations.extend(
            entry_points.map(|s| format!("{}: fuzz code without the feature fuzzing", s.display_path())),
        );
    }

    assert_none(&violations);
    Ok(())
}

#[test]
fn printed_commands_are_quoted() -> Result<()> {
    let metadata = metadata()?;
    let product = metadata.workspace_packages().into_iter().filter(|p| p.metadata["plinth"]["layer"] != "T");
    let mut violations = Vec::new();

    for package in product {
        violations.extend(sources_of(&metadata, package)?.iter().flat_map(printed_commands::check));
    }

    assert_none(&violations);
    Ok(())
}

/// Describes each dependency through which a crate in `roots` reaches a crate in `forbidden`. Both list suffixes of package names.
fn forbidden_uses(graph: &[Crate], roots: &[&str], forbidden: &[&str]) -> Vec<String> {
    let is_one_of = |name: &str, suffixes: &[&str]| suffixes.iter().any(|suffix| name.ends_with(suffix));
    let mut reached: Vec<&Crate> = graph.iter().filter(|krate| is_one_of(&krate.name, roots)).collect();
    let mut violations = Vec::new();

    for index in 0..graph.len() {
        let Some(&user) = reached.get(index) else { break };

        for used in user.dependencies.iter().filter(|used| used.workspace && !used.dev) {
            if is_one_of(&used.name, forbidden) {
                violations.push(format!("{} uses {}", user.name, used.name));
            } else if reached.iter().all(|krate| krate.name != used.name) {
                reached.extend(graph.iter().find(|krate| krate.name == used.name));
            }
        }
    }

    violations
}

#[track_caller]
fn assert_none(violations: &[impl Display]) {
    let lines: Vec<String> = violations.iter().map(ToString::to_string).collect();
    assert!(lines.is_empty(), "\n{}", lines.join("\n"));
}

fn metadata() -> Result<Metadata> {
    MetadataCommand::new().no_deps().exec().context("cargo metadata failed")
}

fn sources_of(metadata: &Metadata, package: &Package) -> Result<Vec<SourceFile>> {
    let directory = package.manifest_path.parent().context("the manifest has no directory")?;
    let sources = sources::sources(metadata.workspace_root.as_std_path(), directory.as_std_path())?;
    ensure!(!sources.is_empty(), "{directory}: no source files");
    Ok(sources)
}

fn graph(metadata: &Metadata) -> Vec<Crate> {
    let packages = metadata.workspace_packages();
    let names: Vec<&str> = packages.iter().map(|p| p.name.as_str()).collect();
    let dependency = |d: &cargo_metadata::Dependency| Dependency {
        name: d.name.clone(),
        workspace: names.contains(&d.name.as_str()),
        dev: d.kind == DependencyKind::Development,
    };

    let of = |package: &&cargo_metadata::Package| Crate {
        name: package.name.to_string(),
        layer: package.metadata["plinth"]["layer"].as_str().map(str::to_owned),
        dependencies: package
            .dependencies
            .iter()
            .filter(|d| d.name != *package.name)
            .map(dependency)
            .collect(),
    };

    packages.iter().map(of).collect()
}
