//! DRBD 9's command lines and quorum, and the handler scripts of drbd-utils.

use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use super::super::stock_scripts::adapt;
use super::{dir, run_drbdadm};

const WITNESS: &str = "<quorumd witness=\"carol\"/>";
const TWO_NODE: &str = "<cman two_node=\"1\" expected_votes=\"1\"/>";

fn with_resource(inside: &str) -> world::TestDir {
    let dir = world::TestDir::new();
    let hosts = "on alice { node-id 0; address 127.0.0.1:1; } on bob { node-id 1; address 127.0.0.2:1; }";
    dir.write_file(
        "etc/drbd.conf",
        format!("resource r {{ device minor 0; disk /dev/a; {hosts} {inside} }}"),
    );
    dir
}

fn write_cluster(dir: &world::TestDir, peer: &str, inside: &str) {
    let nodes =
        format!("<clusternode name=\"127.0.0.1\" nodeid=\"1\"/><clusternode name=\"{peer}\" nodeid=\"2\"/>");
    let text = format!(
        "<cluster name=\"c\" config_version=\"1\">{inside}<clusternodes>{nodes}</clusternodes></cluster>"
    );

    dir.write_file("etc/cluster/cluster.conf", text);
    dir.write_file("etc/cluster/key", "k".repeat(32));
}

#[test]
fn drbd_9_command_lines_are_translated() {
    let dir = dir();
    for (line, expected) in [
        (
            "--discard-my-data connect q:bob",
            "connect q ipv4:10.0.0.1:2 ipv4:10.0.0.2:2 --protocol=B --discard-my-data",
        ),
        ("disconnect q:peer", "disconnect ipv4:10.0.0.1:2 ipv4:10.0.0.2:2"),
        ("invalidate-remote r:bob/2", "invalidate-remote 5"),
        ("new-current-uuid --clear-bitmap q/0", "new-current-uuid 1 --clear-bitmap"),
        ("wait-sync q", "wait-sync 1"),
        ("peer-device-options --c-max-rate=1G q:bob", "disk-options 1 --c-max-rate=1G"),
    ] {
        assert_eq!(
            run_drbdadm(&dir, &format!("-d {line}")),
            (0, format!("drbdsetup {expected}\n"), String::new())
        );
    }

    let (code, _, err) = run_drbdadm(&dir, "-d disconnect q:carol");
    assert_eq!(
        (code, err.as_str()),
        (1, "drbdadm: q has no connection to carol: this host replicates only with bob\n")
    );
}

#[test]
fn quorum_needs_a_cluster_with_a_witness_and_enables_its_arbitration() {
    let dir = with_resource("on carol { disk none; } options { quorum majority; on-no-quorum io-error; }");
    let assert_refused = |reason: &str| {
        for command in ["up", "adjust", "attach", "connect"] {
            let (code, out, err) = run_drbdadm(&dir, &format!("-d {command} r"));
            assert_eq!((code, out.as_str()), (10, ""), "{command}");
            assert!(
                err.contains(reason) && err.contains("plinth cluster init CLUSTER alice bob --witness carol"),
                "{err}"
            );
        }
        assert_eq!(run_drbdadm(&dir, "-d down r").0, 0);
    };

    assert_refused("this host is not a node of a Plinth cluster");
    write_cluster(&dir, "127.0.0.2", TWO_NODE);
    assert_refused("two nodes and no witness");

    write_cluster(&dir, "127.0.0.3", WITNESS);
    assert_refused("its host bob is not a node in cluster.conf");

    write_cluster(&dir, "127.0.0.2", WITNESS);
    let (code, out, err) = run_drbdadm(&dir, "-d up r");
    assert_eq!((code, err.as_str()), (0, ""));
    assert!(
        out.starts_with("drbdsetup new-resource r\n")
            && out.contains("internal --fencing=resource-and-stonith\n"),
        "{out}"
    );
}

#[test]
fn missing_quorum_does_not_stop_other_resources() {
    let dir = dir();
    let text = super::FILE.replace("resource r {", "resource r { options { quorum majority; }");
    dir.write_file("etc/drbd.conf", text);

    let (code, out, _) = run_drbdadm(&dir, "-d up all");
    assert!(code == 10 && out.contains("connect q ") && !out.contains("new-resource r"), "{out}");
}

#[test]
fn tiebreaker_needs_only_the_cluster_key() {
    let dir = world::TestDir::new();
    dir.write_file(
        "etc/drbd.conf",
        "resource r { device minor 0; disk /dev/a; meta-disk internal; options { quorum majority; on-no-quorum io-error; }
         on alice { disk none; } on bob { address 10.0.0.2:1; } on carol { address 10.0.0.3:1; } }",
    );

    let (code, _, err) = run_drbdadm(&dir, "up r");
    assert!(code == 1 && err.contains("/etc/cluster/keys/CLUSTER on alice"), "{err}");

    dir.write_file("etc/cluster/keys/c", "k".repeat(32));
    assert_eq!(["up r", "adjust all", "down r"].map(|line| run_drbdadm(&dir, line).0), [0; 3]);

    let (code, _, err) = run_drbdadm(&dir, "primary r");
    assert!(code == 1 && err.contains("diskless clients are not supported"), "{err}");
}

#[test]
fn cluster_replaces_the_fencing_scripts_of_other_cluster_managers() {
    let dir = with_resource("");
    let scripts = dir.path("lib/drbd");
    let text = std::fs::read_to_string(dir.path("etc/drbd.conf")).unwrap();
    let handlers = format!(
        "fence-peer \"{0}/crm-fence-peer.9.sh -t 4\"; unfence-peer \"{0}/crm-unfence-peer.9.sh\";",
        scripts.display()
    );
    dir.write_file(
        "etc/drbd.conf",
        format!("common {{ net {{ fencing resource-only; }} handlers {{ {handlers} }} }} {text}"),
    );
    // Outside a cluster, the script for 8.4 runs with its own name and arguments, and reads Plinth's file.
    dir.write_file(
        "lib/drbd/crm-fence-peer.sh",
        "[[ $0 = */crm-fence-peer.sh && $(</proc/drbd) = state ]] && exit $2",
    );
    dir.write_file("run/plinth/proc/drbd", "state");
    assert_eq!(run_drbdadm(&dir, "fence-peer r").0, 4);
    assert!(run_drbdadm(&dir, "-d attach r").1.ends_with("--fencing=resource-only\n"));

    write_cluster(&dir, "127.0.0.2", TWO_NODE);
    assert_eq!(["fence-peer r", "unfence-peer r"].map(|line| run_drbdadm(&dir, line).0), [1, 0]);
    assert!(run_drbdadm(&dir, "-d attach r").1.ends_with("--fencing=resource-and-stonith\n"));
}

#[test]
fn missing_snapshot_and_notification_scripts_have_built_in_equivalents() {
    let dir = world::TestDir::new();
    for (name, body) in
        [("lvs", "echo ' vg lv 2048000'"), ("lvcreate", ""), ("lvremove", ""), ("mail", ""), ("logger", ":")]
    {
        let body = if body.is_empty() { "echo \"${0##*/} $*\"" } else { body };
        let path = dir.write_file(&format!("bin/{name}"), format!("#!/bin/sh\n{body}\n"));
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
    }

    dir.write_file(
        "run/plinth/proc/drbd",
        " 3: cs:WFSyncUUID\n    ns:0 oos:500\n13: cs:Connected\n    ns:0 oos:9\n",
    );

    let run = |line: &str| {
        let line = adapt(&line.replace('@', &dir.path("lib/drbd").to_string_lossy()), dir.root(), &|| false);
        let path = format!("{}:/usr/bin:/bin", dir.path("bin").display());
        let variables = [
            ("PATH", path.as_str()),
            ("DRBD_MINOR", "3"),
            ("DRBD_RESOURCE", "r"),
            ("DRBD_LL_DISK", "/dev/vg/lv"),
        ];

        String::from_utf8(
            Command::new("/bin/sh").args(["-c", &line]).envs(variables).output().unwrap().stdout,
        )
        .unwrap()
    };

    assert_eq!(
        run("@/snapshot-resync-target-lvm.sh -p 15 -- -c 16k"),
        "lvcreate -s -n lv-before-resync -L 164340k -c 16k vg/lv\n"
    );
    assert_eq!(run("@/unsnapshot-resync-target-lvm.sh"), "lvremove -f vg/lv-before-resync\n");

    let output = run("@/notify-split-brain.sh ops; @/notify-io-error.sh;echo done");
    let lines: Vec<&str> = output.lines().collect();
    assert!(
        lines[0].starts_with("mail -s DRBD event split-brain on resource r") && lines[0].ends_with(" ops"),
        "{output}"
    );
    assert!(lines[1].ends_with(" root") && lines[2] == "done", "{output}");
    assert_eq!(adapt("ls /usr/lib/drbd/rhcs_fence", dir.root(), &|| true), "ls /usr/lib/drbd/rhcs_fence");
}

#[test]
fn auto_promote_is_requested_only_if_it_is_on_and_safe() {
    for (inside, expected) in [
        ("options { auto-promote yes; }", Some("--auto-promote=yes --auto-promote-timeout=20")),
        (
            "options { auto-promote; auto-promote-timeout 5; }",
            Some("--auto-promote=yes --auto-promote-timeout=5"),
        ),
        ("options { auto-promote no; auto-promote-timeout 5; }", None),
        ("options { auto-promote yes; } net { allow-two-primaries; }", None),
        ("", None),
    ] {
        let dir = with_resource(&format!("meta-disk internal; {inside}"));
        let (code, out, err) = run_drbdadm(&dir, "-d new-resource r");
        let step =
            expected.map(|options| format!("drbdsetup resource-options r {options}\n")).unwrap_or_default();

        assert_eq!((code, out), (0, format!("drbdsetup new-resource r\n{step}")), "{inside}: {err}");
    }
}
