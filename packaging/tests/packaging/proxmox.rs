//! The storage plugin for Proxmox VE. The tests of its behavior are in packaging/proxmox/t.

use std::path::Path;
use std::process::Command;

const PACKAGER: &str = env!("CARGO_BIN_EXE_plinth-package");

fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();

    assert!(output.status.success(), "{stdout}{}", String::from_utf8_lossy(&output.stderr));
    stdout
}

/// Needs the `plinth` program, which `--workspace` builds.
fn run_perl_test(name: &str) {
    let mut perl = Command::new("perl");
    perl.args(["-T", "-Ilib", "-It/lib", &format!("t/{name}.t")])
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("proxmox"))
        .env("PLINTH_BINARY", Path::new(PACKAGER).with_file_name("plinth"));

    run(&mut perl);
}

#[test]
fn plugin_manages_disks_needs_curl_needs_json_xs() {
    run_perl_test("disks");
}

#[test]
fn plugin_uses_nvme_needs_curl_needs_json_xs() {
    run_perl_test("nvme");
}

#[test]
fn plugin_keeps_data_safe_after_faults_needs_curl_needs_json_xs() {
    run_perl_test("faults");
}

#[test]
fn plugin_checks_its_configuration_needs_curl_needs_json_xs() {
    run_perl_test("configuration");
}

#[test]
fn plugin_package_installs_where_proxmox_looks_needs_dpkg_deb() {
    let scratch = tempfile::tempdir().unwrap();
    let file = run(Command::new(PACKAGER).args(["--format", "proxmox", "--out"]).arg(scratch.path()));
    let dpkg_deb = |arguments: &[&str]| run(Command::new("dpkg-deb").args(arguments));

    let contents = dpkg_deb(&["--contents", file.trim()]);
    assert!(contents.contains("./usr/share/perl5/PVE/Storage/Custom/PlinthPlugin.pm\n"), "{contents}");
    assert!(contents.contains("./usr/share/perl5/Plinth/Proxmox/Node.pm\n"), "{contents}");

    assert_eq!(dpkg_deb(&["--field", file.trim(), "Architecture"]), "all\n");
    assert_eq!(
        dpkg_deb(&["--info", file.trim(), "conffiles"]),
        "/etc/multipath/conf.d/plinth-proxmox.conf\n"
    );
}
