//! The Debian package.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::output;
use crate::package::{Package, SCRIPT_FUNCTIONS, StagingDir, VERSION};

const SCRIPTS: &[(&str, &str)] = &[
    ("postinst", include_str!("../debian/postinst")),
    ("prerm", include_str!("../debian/prerm")),
    ("postrm", include_str!("../debian/postrm")),
];

/// Builds `plinth` and `plinth-dbgsym` in `out`, and returns the path of the `plinth` package.
pub fn pack(package: &Package, out: &Path) -> Result<PathBuf> {
    let architecture = output(Command::new("dpkg").arg("--print-architecture"))?;
    let architecture = architecture.trim();
    let build = |name: &str, tree: &StagingDir| -> Result<PathBuf> {
        let file = out.join(format!("{name}_{VERSION}-{}_{architecture}.deb", package.revision));
        build_archive(tree, package.is_uncompressed, &file)?;
        Ok(file)
    };

    let control = package.fill(include_str!("../debian/control-dbgsym"), str::to_owned);
    package.symbols.write("DEBIAN/control", 0o644, control.replace("@ARCHITECTURE@", architecture))?;
    build("plinth-dbgsym", &package.symbols)?;
    add_control(package, architecture)?;

    build("plinth", &package.staging_dir)
}

/// Packs a tree that has its control files, and removes those from the tree.
pub fn build_archive(tree: &StagingDir, is_uncompressed: bool, file: &Path) -> Result<()> {
    let compression = if is_uncompressed { "-Znone" } else { "-Zgzip" };
    let mut command = Command::new("dpkg-deb");

    fs::set_permissions(tree.0.join("DEBIAN"), fs::Permissions::from_mode(0o755))?;
    output(command.args(["--root-owner-group", compression, "--build"]).arg(&tree.0).arg(file))?;
    Ok(fs::remove_dir_all(tree.0.join("DEBIAN"))?)
}

/// Writes the control file with the tree's size, and the lists of checksums and configuration files.
pub fn describe_contents(tree: &StagingDir, control: &str) -> Result<()> {
    let size = output(Command::new("du").args(["-sk", "--apparent-size"]).arg(&tree.0))?;
    let control = control.replace("@SIZE@", size.split_whitespace().next().unwrap_or("0"));

    let files = tree.paths(&["-type", "f"])?;
    let sums = output(Command::new("md5sum").args(files.iter().map(|file| &file[1..])).current_dir(&tree.0))?;
    let conffiles = files.iter().filter(|file| file.starts_with("/etc/")).map(|file| format!("{file}\n"));

    tree.write("DEBIAN/control", 0o644, control)?;
    tree.write("DEBIAN/md5sums", 0o644, sums)?;
    tree.write("DEBIAN/conffiles", 0o644, conffiles.collect::<String>())?;
    Ok(())
}

fn add_control(package: &Package, architecture: &str) -> Result<()> {
    let tree = &package.staging_dir;
    let libc = libc_version(&output(
        Command::new("readelf").arg("--version-info").arg(tree.0.join("usr/bin/plinth")),
    )?);
    let indented = |line: &str| format!(" {}", if line.is_empty() { "." } else { line });
    let control = package
        .fill(include_str!("../debian/control"), indented)
        .replace("@ARCHITECTURE@", architecture)
        .replace("@LIBC@", &libc.context("the program references no glibc symbol version")?);

    let triggers = package.conflicting_paths()?.into_iter().map(|path| format!("interest-noawait {path}\n"));

    describe_contents(tree, &control)?;
    tree.write("DEBIAN/triggers", 0o644, triggers.collect::<String>())?;

    for (name, script) in SCRIPTS {
        tree.write(&format!("DEBIAN/{name}"), 0o755, format!("#!/bin/sh\n{SCRIPT_FUNCTIONS}{script}"))?;
    }
    Ok(())
}

/// Returns the newest glibc symbol version that the program needs, from the output of `readelf --version-info`.
fn libc_version(version_info: &str) -> Option<String> {
    let minor = |word: &str| word.strip_prefix("GLIBC_2.")?.split('.').next()?.parse::<u32>().ok();
    version_info.split_whitespace().filter_map(minor).max().map(|minor| format!("2.{minor}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libc_version_is_the_highest_referenced() {
        assert_eq!(libc_version("Name: GLIBC_2.2.5\nName: GLIBC_2.34\nName: GLIBC_2.9"), Some("2.34".into()));
        assert_eq!(libc_version("Name: GLIBC_PRIVATE"), None);
    }
}
