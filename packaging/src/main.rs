//! `cargo deb` and `cargo rpm`: build Plinth's packages from this repository alone.
//!
//! This tool builds the program, generates manual pages and completions from its help texts, and packs them with the systemd
//! units and scripts in this directory. docs/start/install.md lists the installed files.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod commands;
mod completions;
mod deb;
mod help;
mod licenses;
mod manual;
mod package;
mod proxmox;
mod rpm;
mod symbols;

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context as _, Result, bail};
use clap::{Parser, ValueEnum};
use package::Package;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    /// plinth_VERSION-REVISION_ARCHITECTURE.deb
    Deb,
    /// plinth-VERSION-REVISION.ARCHITECTURE.rpm
    Rpm,
    /// plinth-proxmox_VERSION-REVISION_all.deb, the storage plugin for Proxmox VE
    Proxmox,
}

/// Build a package and print its path. For the program, a second package with the symbols is written next to it.
#[derive(Debug, Parser)]
#[command(name = "cargo deb")]
struct Arguments {
    /// Package formats to build; each package's path is printed on its own line
    #[arg(long, value_delimiter = ',', default_value = "deb")]
    format: Vec<Format>,
    /// Skip compression, which is faster for tests
    #[arg(long)]
    plain: bool,
    /// Package revision within this version; a higher revision is an upgrade
    #[arg(long, default_value_t = 1)]
    revision: u32,
    /// Program to package; by default, it is built first
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
    /// Output directory
    #[arg(long, value_name = "DIR", default_value = "build/package")]
    out: PathBuf,
    /// Build no package; only check that the `plinth` program next to this one has help text for each manual page
    #[arg(long, conflicts_with = "program")]
    check: bool,
}

fn main() -> ExitCode {
    match run(&Arguments::parse()) {
        Ok(files) => {
            for file in files.iter() {
                println!("{}", file.display());
            }
            ExitCode::SUCCESS
        }
        Err(e) => {
            eprintln!("plinth-package: {e:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: &Arguments) -> Result<Vec<PathBuf>> {
    let repository =
        Path::new(env!("CARGO_MANIFEST_DIR")).parent().context("the crate directory has no parent")?;
    if arguments.check {
        let program = std::env::current_exe()?.with_file_name("plinth");
        let scratch = arguments.out.join("check");
        std::fs::create_dir_all(&scratch)?;

        let result = commands::Commands::discover(&program, &scratch);
        std::fs::remove_dir_all(&scratch)?;
        return result.map(|_| vec![program]);
    }

    let out = std::path::absolute(&arguments.out)?;
    std::fs::create_dir_all(&out).with_context(|| out.display().to_string())?;
    let work = tempfile::Builder::new().prefix("making-").tempdir_in(&out)?;

    // The plugin does not contain the program, so building only the plugin compiles nothing.
    let needs_program = arguments.format.iter().any(|format| *format != Format::Proxmox);
    let package = needs_program.then(|| stage_program(repository, arguments, work.path())).transpose()?;
    let package = || package.as_ref().context("the program was not staged");

    let pack = |format: &Format| match format {
        Format::Deb => deb::pack(package()?, &out),
        Format::Rpm => rpm::pack(package()?, work.path(), &out),
        Format::Proxmox => proxmox::pack(repository, arguments.revision, arguments.plain, work.path(), &out),
    };

    arguments.format.iter().map(pack).collect()
}

fn stage_program(repository: &Path, arguments: &Arguments, work: &Path) -> Result<Package> {
    let program = match &arguments.program {
        Some(program) => program.clone(),
        None => build(repository)?,
    };

    let program = program.canonicalize().with_context(|| program.display().to_string())?;
    let (tree, tools) = package::stage_files(repository, &program, work)?;
    let symbols = symbols::split(&tree.0.join("usr/bin/plinth"), &work.join("symbols"))?;

    Ok(Package {
        staging_dir: tree,
        symbols,
        tools,
        revision: arguments.revision,
        is_uncompressed: arguments.plain,
    })
}

/// Builds the program with the release profile, and returns its path.
fn build(repository: &Path) -> Result<PathBuf> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let arguments = [
        "build",
        "--release",
        "--locked",
        "--package",
        "plinth",
        "--message-format",
        "json-render-diagnostics",
    ];

    let mut command = Command::new(cargo);

    // `cargo run` sets these variables for this crate. Remove them, because ring's build script watches them. Otherwise, a program
    // that `cargo build` has already built would be rebuilt.
    for (name, _) in std::env::vars_os() {
        if name
            .to_str()
            .is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_"))
        {
            command.env_remove(name);
        }
    }

    let output =
        command.args(arguments).current_dir(repository).stderr(std::process::Stdio::inherit()).output()?;
    if !output.status.success() {
        bail!("cannot build the program");
    }

    let messages = String::from_utf8_lossy(&output.stdout);
    let path = messages
        .lines()
        .rev()
        .find_map(|line| Some(line.split_once("\"executable\":\"")?.1.split_once('"')?.0));

    path.map(PathBuf::from).context("cargo did not report the program's path")
}

/// Runs a program and returns its standard output. Fails if the program does.
fn output(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("cannot start {command:?}"))?;
    if !output.status.success() {
        bail!("{command:?} failed ({}): {}", output.status, String::from_utf8_lossy(&output.stderr).trim());
    }

    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
