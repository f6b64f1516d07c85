//! Project rules that the compiler does not check: the directions of dependencies, import cycles, file lengths, and the layout of test programs.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod dependencies;
mod file_lengths;
mod imports;
mod printed_commands;
mod sources;
mod test_layout;

use std::fmt::Display;

use anyhow::{Context, Result, ensure};
use cargo_metadata::{DependencyKind, Metadata, MetadataCommand, Package};

use crate::dependencies::{Crate, Role};
use crate::imports::{Module, find_cycles};
use crate::sources::SourceFile;

#[test]
fn crates_depend_in_one_direction() -> Result<()> {
    assert_none(&dependencies::check(&graph(&metadata()?)?));
    Ok(())
}

/// clippy.toml forbids sockets, files, threads and the clock to every crate that does not opt out.
#[test]
fn formats_and_cores_do_not_opt_out_of_sans_io() -> Result<()> {
    let metadata = metadata()?;
    let mut violations = Vec::new();

    for package in metadata.workspace_packages().into_iter().filter(|p| role(p) == Some(Role::SansIo)) {
        let opts_out = |source: &SourceFile| {
            source.path.starts_with("src/")
                && !source.is_test()
                && source.text_without_tests().contains("clippy::disallowed_")
        };
        violations
            .extend(sources_of(&metadata, package)?.into_iter().filter(opts_out).map(|s| s.display_path()));
    }

    assert_none(&violations);
    Ok(())
}

#[test]
fn files_are_short_and_have_no_import_cycles_long_running() -> Result<()> {
    let metadata = metadata()?;
    let mut violations = Vec::new();

    for package in metadata.workspace_packages() {
        let sources = sources_of(&metadata, package)?;
        violations.extend(sources.iter().filter_map(file_lengths::check));

        if role(package) == Some(Role::Test) {
            continue;
        }

        let modules = sources.iter().filter_map(SourceFile::module).collect::<Result<Vec<Module>>>()?;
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
    let product = metadata.workspace_packages().into_iter().filter(|p| role(p) != Some(Role::Test));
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
    let product = metadata.workspace_packages().into_iter().filter(|p| role(p) != Some(Role::Test));
    let mut violations = Vec::new();

    for package in product {
        violations.extend(sources_of(&metadata, package)?.iter().flat_map(printed_commands::check));
    }

    assert_none(&violations);
    Ok(())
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

fn role(package: &Package) -> Option<Role> {
    Role::parse(package.metadata["plinth"]["role"].as_str()?)
}

fn graph(metadata: &Metadata) -> Result<Vec<Crate>> {
    let describe = |package: &Package| {
        let path = package.manifest_path.strip_prefix(&metadata.workspace_root)?;
        let used = package.dependencies.iter().filter(|used| used.kind != DependencyKind::Development);

        Ok(Crate {
            name: package.name.to_string(),
            directory: path.iter().take(1).collect(),
            role: role(package).with_context(|| {
                format!("{path}: set package.metadata.plinth.role to one of the roles in ARCHITECTURE.md")
            })?,
            dependencies: used.map(|used| used.name.clone()).collect(),
        })
    };

    metadata.workspace_packages().into_iter().map(describe).collect()
}
