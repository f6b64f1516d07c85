//! The RPM package.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::output;
use crate::package::{Package, SCRIPT_FUNCTIONS, StagingDir, VERSION};

/// Builds `plinth` and `plinth-debuginfo` in `out`, and returns the path of the `plinth` package. `work` is rpmbuild's directory.
pub fn pack(package: &Package, work: &Path, out: &Path) -> Result<PathBuf> {
    let architecture = output(Command::new("rpm").args(["--eval", "%{_arch}"]))
        .context("rpm and rpmbuild are required (install rpm on Debian, or rpm-build elsewhere)")?;

    // The package owns only the directories with `/plinth` in their path. All others belong to the system.
    let directories =
        package.staging_dir.paths(&["-type", "d"])?.into_iter().filter(|path| path.contains("/plinth"));
    let files = package.staging_dir.paths(&["!", "-type", "d"])?.into_iter().map(|path| entry(&path));
    let entries: Vec<String> = directories.map(|path| format!("%dir \"{path}\"")).chain(files).collect();
    let spec = package
        .fill(include_str!("../rpm/plinth.spec"), str::to_owned)
        .replace("@EVENTS@", &SCRIPT_FUNCTIONS.replace('%', "%%"))
        .replace("@NAMES@", &package.conflicting_paths()?.join(" "))
        .replace("@FILES@", &entries.join("\n"));

    let build = |name: &str, spec: &str, tree: &StagingDir| -> Result<PathBuf> {
        let spec_file = work.join(format!("{name}.spec"));
        fs::write(&spec_file, spec)?;

        let file = format!("{name}-{VERSION}-{}.{}.rpm", package.revision, architecture.trim());
        let mut rpmbuild = Command::new("rpmbuild");

        for definition in [
            format!("tree {}", tree.0.display()),
            format!("_topdir {}", work.display()),
            format!("_dbpath {}", work.join("database").display()),
            format!("_rpmdir {}", out.display()),
            format!("_rpmfilename {file}"),
            format!("_binary_payload w{}.gzdio", if package.is_uncompressed { 0 } else { 9 }),
        ] {
            rpmbuild.arg("--define").arg(definition);
        }

        output(rpmbuild.args(["-bb", "--quiet"]).arg(spec_file))?;
        Ok(out.join(file))
    };

    let symbols_spec = package.fill(include_str!("../rpm/plinth-debuginfo.spec"), str::to_owned);
    build("plinth-debuginfo", &symbols_spec, &package.symbols)?;
    build("plinth", &spec, &package.staging_dir)
}

/// Formats a line of `%files`.
fn entry(path: &str) -> String {
    let kind = match path.strip_prefix("/usr/share/doc/plinth/") {
        Some("LICENSE" | "libraries.gz") => "%license ",
        Some(_) => "%doc ",
        None if path.starts_with("/etc/") => "%config(noreplace) ",
        None => "",
    };
    format!("{kind}\"{path}\"")
}
