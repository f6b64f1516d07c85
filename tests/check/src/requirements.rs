//! The requirements that tests have of the host. A test declares a requirement in its name: `needs_root` or `needs_PROGRAM`.

use std::os::unix::fs::MetadataExt;

use crate::Result;
use crate::command::{command, output, run, search_path};

/// The programs that the quick level runs, each with its Debian package. Interop and e2e cases install any others themselves.
/// `python3-NAME` stands for a Python module.
const PROGRAMS: &[(&str, &str)] = &[
    ("c++", "g++"),
    ("curl", "curl"),
    ("dpkg-deb", "dpkg"),
    ("ethtool", "ethtool"),
    ("fio", "fio"),
    ("fsck.gfs2", "gfs2-utils"),
    ("fusermount3", "fuse3"),
    ("ip", "iproute2"),
    ("iscsi-ls", "libiscsi-bin"),
    ("json_xs", "libjson-xs-perl"),
    ("kill", "procps"),
    ("losetup", "mount"),
    ("mkfs.ext4", "e2fsprogs"),
    ("nft", "nftables"),
    ("openssl", "openssl"),
    ("python3", "python3"),
    ("python3-cryptography", "python3-cryptography"),
    ("qemu-img", "qemu-utils"),
    ("thin_check", "thin-provisioning-tools"),
];

/// Tests that cannot run here.
pub struct SkippedTests {
    /// A substring of the tests' names.
    pub pattern: String,
    /// The missing requirement.
    pub reason: String,
}

pub fn is_root() -> Result<bool> {
    Ok(std::fs::metadata("/proc/self")?.uid() == 0)
}

fn exists(program: &str) -> bool {
    match program.strip_prefix("python3-") {
        Some(module) => output(command("python3 -c").arg(format!("import {module}"))).is_ok(),
        None => std::env::split_paths(&search_path()).any(|dir| dir.join(program).is_file()),
    }
}

fn missing<'a>(programs: &'a [(&str, &str)]) -> impl Iterator<Item = (&'a str, &'a str)> {
    programs.iter().copied().filter(|(program, _)| !exists(program))
}

/// As root, installs the missing programs so that nothing is skipped. Otherwise returns the tests to skip.
pub fn satisfy() -> Result<Vec<SkippedTests>> {
    if !is_root()? {
        let root = ["needs_root", "smoke::"]
            .map(|name| SkippedTests { pattern: name.into(), reason: "needs root".into() });
        let programs = missing(PROGRAMS).map(|(program, package)| SkippedTests {
            pattern: format!("needs_{}", program.replace(['.', '-'], "_")),
            reason: format!("needs the package {package}"),
        });

        return Ok(root.into_iter().chain(programs).collect());
    }
    install(PROGRAMS).map(|()| Vec::new())
}

/// Installs the packages of those `programs` that are missing.
pub fn install(programs: &[(&str, &str)]) -> Result<()> {
    let packages: Vec<&str> = missing(programs).map(|(_, package)| package).collect();
    if !packages.is_empty() {
        println!("installing {}", packages.join(" "));
        let install = "apt-get -o DPkg::Lock::Timeout=120 install -y -qq --no-install-recommends";
        run(&mut command("apt-get update -qq"))
            .and_then(|()| run(command(install).args(&packages).env("DEBIAN_FRONTEND", "noninteractive")))
            .map_err(|error| format!("cannot install {}: {error}", packages.join(" ")))?;
    }

    Ok(())
}

/// Whether `cargo NAME` is installed.
pub fn has_cargo_command(name: &str) -> bool {
    output(&mut command(&format!("cargo {name} --version"))).is_ok()
}

/// Builds and installs `cargo NAME` unless it is already installed.
pub fn install_cargo_command(name: &str, version: &str) -> Result<()> {
    if has_cargo_command(name) {
        return Ok(());
    }
    run(&mut command(&format!("cargo install --locked cargo-{name}@{version}")))
}
