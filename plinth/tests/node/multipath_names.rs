//! Tests the names that imported disks get from multipath.conf.

use std::fs;
use std::os::unix::fs::symlink;

use testkit::wait::{wait_for, wait_for_state};

use crate::devices::run;
use crate::rig::{Rig, text};

const CONF: &str = "/etc/multipath.conf";
const BINDINGS: &str = "/etc/multipath/bindings";
const FRIENDLY: &str = "defaults {\n    user_friendly_names yes # mpatha\n}\n";
/// tgt's default for the first LUN of the first target, on every host.
const WWID: &str = "360000000000000000e00000000010001";

/// Starts a target with one LUN, and gives `host` a record for it.
fn add_target(host: &Rig, name: &str) -> Rig {
    let mut san = Rig::new();
    let lun = format!("<backing-store {}>\nnaa {}\n</backing-store>", san.image("lun", 16), &WWID[1..]);
    san.write(
        "/etc/tgt/targets.conf",
        &format!("<target iqn.2026-01.com.example:{name}>\n{lun}\n</target>\n"),
    );
    san.start(&[]);

    run(
        host,
        &format!("iscsiadm -m node -T iqn.2026-01.com.example:{name} -p 127.0.0.1:{} -o new", san.port),
    );
    san
}

fn start_host() -> Rig {
    let mut host = Rig::new();
    host.write("/etc/iscsi/initiatorname.iscsi", "InitiatorName=iqn.2026-01.com.example:host\n");
    host.write("/etc/lvm/lvm.conf", "devices { scan = [] }\n");
    host.start(&[]);
    host
}

fn session(host: &Rig, name: &str, action: &str) {
    run(host, &format!("iscsiadm -m node -T iqn.2026-01.com.example:{name} --{action}"));
}

/// The names in /dev/mapper.
fn names(host: &Rig) -> Vec<String> {
    let entries = fs::read_dir(host.path("/dev/mapper")).into_iter().flatten();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();

    names.sort();
    names
}

fn with_alias(alias: &str) -> String {
    format!("multipaths {{\n    multipath {{\n        wwid \"{WWID}\"\n        alias {alias}\n    }}\n}}\n")
}

fn wait_for_problem(host: &Rig, problem: &str) {
    wait_for_state(problem, || text(&host.try_run(&["status"])), |status| status.contains(problem));
}

#[test]
fn friendly_name_avoids_multipathds_names_and_never_passes_to_another_disk_needs_root() {
    let host = start_host();
    let _targets = ["one", "two"].map(|name| add_target(&host, name));
    host.write(CONF, FRIENDLY);
    host.write(BINDINGS, "# comment\nmpatha 3600aaaa");
    fs::create_dir_all(host.path("/dev/mapper")).unwrap();
    symlink("../dm-900", host.path("/dev/mapper/mpathb")).unwrap();

    session(&host, "one", "login");
    assert_eq!(names(&host), ["mpathb", "mpathc"]);
    assert!(run(&host, "multipath mpathc").contains("/dev/mapper/mpathc"));
    session(&host, "one", "logout");
    assert_eq!(names(&host), ["mpathb"]);

    // This disk has the same WWID.
    session(&host, "two", "login");
    assert_eq!(names(&host), ["mpathb", "mpathd"]);
    session(&host, "one", "login");
    assert_eq!(names(&host), ["mpathb", "mpathc", "mpathd"]);

    let bindings = fs::read_to_string(host.path(BINDINGS)).unwrap();
    assert!(
        bindings.starts_with(&format!("# comment\nmpatha 3600aaaa\nmpathc {WWID}\nmpathd {WWID}-")),
        "{bindings}"
    );
    run(&host, "iscsiadm -m node --logout");
}

#[test]
fn settings_apply_after_the_login_and_lvm_accepts_the_name_needs_root() {
    let host = start_host();
    let _target = add_target(&host, "one");
    session(&host, "one", "login");
    assert!(names(&host).is_empty());

    host.write(CONF, "defaults {\n    polling_interval 5\n}\n");
    wait_for("the WWID name", || names(&host) == [WWID]);
    host.wait_for_log("polling_interval");

    host.write("/etc/multipath/conf.d/alias.conf", &with_alias("san-disk"));
    wait_for("the alias", || names(&host) == [WWID, "san-disk"]);

    run(&host, "vgcreate data /dev/mapper/san-disk");
    assert_eq!(run(&host, "pvs --noheadings -o vg_name /dev/mapper/san-disk").trim(), "data");
    session(&host, "one", "logout");
    assert!(names(&host).is_empty());
}

#[test]
fn unselected_disks_get_no_name_needs_root() {
    let host = start_host();
    let _target = add_target(&host, "one");
    let all = "blacklist {\n    wwid \"*\"\n}\n";

    for (conf, is_named) in [
        ("defaults {\n    find_multipaths yes\n}\n".to_owned(), false),
        (all.to_owned(), false),
        ("blacklist {\n    device {\n        vendor \".*\"\n    }\n}\n".to_owned(), false),
        (format!("{all}blacklist_exceptions {{\n    wwid ^3600\n}}\n"), true),
        // The disk is known now, so one path is enough.
        ("defaults {\n    find_multipaths yes\n}\n".to_owned(), true),
    ] {
        host.write(CONF, &conf);
        session(&host, "one", "login");
        assert_eq!(names(&host) == [WWID], is_named, "{conf}");
        session(&host, "one", "logout");
    }
}

#[test]
fn status_reports_conflicts_and_invalid_files_needs_root() {
    let host = start_host();
    let _target = add_target(&host, "one");
    host.write(CONF, &with_alias("mpatha"));
    host.write(BINDINGS, "mpatha 3600aaaa\n");
    host.write("/dev/mapper/taken", "");
    session(&host, "one", "login");
    wait_for_problem(&host, "mpatha is bound to 3600aaaa");

    for (conf, problem) in [
        (with_alias("taken"), "/dev/mapper/taken belongs to another device"),
        (with_alias("../sda"), "is not a valid name"),
        (FRIENDLY.replace("yes", "maybe"), "line 2: invalid value"),
    ] {
        // The daemon must not read the file while it is empty.
        host.write("/etc/new.conf", &conf);
        fs::rename(host.path("/etc/new.conf"), host.path(CONF)).unwrap();
        wait_for_problem(&host, problem);
    }

    assert_eq!(names(&host), ["taken"]);
    session(&host, "one", "logout");
}

#[test]
fn second_path_gives_the_disk_its_name_needs_root() {
    let host = start_host();
    let san = add_target(&host, "one");
    host.write(CONF, "defaults {\n    user_friendly_names yes\n    find_multipaths yes\n}\n");
    session(&host, "one", "login");
    assert!(names(&host).is_empty());

    let portal = format!("127.0.0.2:{}", san.port);
    run(&san, &format!("tgtadm --mode portal --op new --param portal={portal}"));
    for action in ["-o new", "--login"] {
        run(&host, &format!("iscsiadm -m node -T iqn.2026-01.com.example:one -p {portal} {action}"));
    }

    assert_eq!(names(&host), ["mpatha"]);
    session(&host, "one", "logout");
}
