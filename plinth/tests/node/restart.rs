//! Tests the commands that package scripts and systemd units use: checking that a restart is safe, and providing a device for a
//! mount.

use std::sync::Arc;

use runtime::control::{self, ControlHandler, ControlServer, Failure, PeerCredentials};
use serde_json::{Value, json};
use testkit::ports::reserve_port;
use testkit::wait::wait_for_value;

use crate::rig::{Rig, node_address, text};

fn assert_output(rig: &Rig, args: &[&str], code: i32, expected: &str) {
    let output = rig.try_run(args);
    assert!(
        output.status.code() == Some(code) && text(&output).contains(expected),
        "{args:?}: {}",
        text(&output)
    );
}

/// Starts the first `N` nodes of a cluster of `nodes` nodes and waits until they have quorum.
fn cluster<const N: usize>(nodes: u8, services: &str) -> [Rig; N] {
    let port = reserve_port();
    let node = |id| format!("<clusternode name=\"{}\" nodeid=\"{id}\"/>", node_address(port, id));
    let nodes: String = (1..=nodes).map(node).collect();
    let mut rigs = [(); N].map(|()| Rig::new());

    rigs[0].run(&["keygen"]);
    let key = rigs[0].path("/etc/cluster/key");

    for (index, rig) in rigs.iter_mut().enumerate() {
        let elements = format!(
            "<cman port=\"{port}\"/><fence_daemon clean_start=\"1\"/><clusternodes>{nodes}</clusternodes>{services}"
        );
        rig.write(
            "/etc/cluster/cluster.conf",
            &format!("<cluster name=\"few\" config_version=\"1\">{elements}</cluster>"),
        );

        rig.write("/etc/cluster/nodename", &format!("{}\n", node_address(port, index as u8 + 1)));
        if index > 0 {
            std::fs::copy(&key, rig.path("/etc/cluster/key")).unwrap();
        }

        rig.start(&[]);
    }

    for rig in &rigs {
        wait_for_value("quorum", || rig.try_run(&["clustat", "-Q"]).status.success().then_some(()));
    }
    rigs
}

#[test]
fn held_lock_blocks_restart_but_open_disk_does_not_needs_root() {
    let [mut rig] = cluster(1, "");
    let device = rig.run(&["attach", &rig.image("disk", 1)]);
    let open = std::fs::File::open(device.trim()).unwrap();
    assert_output(&rig, &["restart", "--check", "--stop"], 28, "detaches its previous disks");
    wait_for_value("the disk not to block a restart", || {
        rig.try_run(&["restart", "--check"]).status.success().then_some(())
    });

    drop(open);
    rig.run(&["detach", device.trim()]);
    assert_output(
        &rig,
        &["lock", "job", "--", crate::rig::PLINTH, "restart"],
        28,
        "would lose the lock \"job\"",
    );

    wait_for_value("nothing to block a restart", || {
        rig.try_run(&["restart", "--check"]).status.success().then_some(())
    });
    assert_output(&rig, &["restart"], 1, "is not managed by systemd");
    assert_eq!(rig.stop_with_signal("TERM"), Some(0), "{}", rig.log());
}

#[test]
fn a_node_whose_vote_is_needed_is_not_restarted() {
    let rigs: [Rig; 2] = cluster(3, "");
    assert_output(&rigs[0], &["restart", "--check"], 28, "would have only 1 of the 2 votes");
}

#[test]
fn clustered_target_service_blocks_restart() {
    let target = "<rm><primitive id=\"san\" agent=\"ocf:plinth:iSCSITarget\">\
                  <params iqn=\"iqn.2026-01.com.example:san\" portals=\"127.0.0.1:PORT\"/></primitive></rm>";
    let port = reserve_port();
    let [rig] = cluster(1, &target.replace("PORT", &port.to_string()));

    wait_for_value("the target", || text(&rig.try_run(&["crm_mon", "-1"])).contains("Started").then_some(()));
    assert_output(&rig, &["restart", "--check"], 28, "target san is a service");
}

#[test]
fn provide_waits_for_a_volume_and_activates_it_needs_root() {
    let mut rig = Rig::new();
    rig.write("disks/none", "");
    rig.write("/etc/lvm/lvm.conf", &format!("devices {{ scan = [\"{}\"] }}\n", rig.path("disks").display()));
    rig.start(&[]);
    assert_output(&rig, &["provide", "--timeout", "0", "/dev/my-vg/db"], 1, "\"my-vg\" not found");

    let mut provide = rig.command(&["provide", "/dev/mapper/my--vg-db"]).spawn().unwrap();
    rig.run(&["vgcreate", "my-vg", &rig.image("disks/a", 16)]);

    for name in ["other", "db"] {
        rig.run(&["lvcreate", "-an", "-Zn", "-n", name, "-L", "4M", "my-vg"]);
    }

    assert!(provide.wait().unwrap().success());
    let names = rig.run(&["devices"]);
    assert!(names.contains("/dev/my-vg/db") && !names.contains("/dev/my-vg/other"), "{names}");

    let device = rig.run(&["provide", "--attach", "/dev/my-vg/other"]);
    assert_eq!(rig.run(&["attach", "/dev/my-vg/other"]), device);
    assert_eq!(rig.stop_with_signal("TERM"), Some(0), "{}", rig.log());
}

#[test]
fn daemon_older_than_0_4_is_left_running() {
    struct OldDaemon;

    impl ControlHandler for OldDaemon {
        fn handle(
            &self,
            _: PeerCredentials,
            op: &str,
            _: Value,
            _: &mut dyn FnMut(Value),
        ) -> Result<Value, Failure> {
            assert_eq!(op, "status");
            // Releases 0.1 to 0.3 all report this version.
            Ok(json!({ "version": "0.1.0" }))
        }
    }

    let rig = Rig::new();
    let _server = ControlServer::bind(&rig.path(control::SOCKET), Arc::new(OldDaemon)).unwrap();
    assert_output(&rig, &["restart"], 28, "older than 0.4: follow the upgrade notes");
    assert_output(&rig, &["restart", "--check"], 28, "older than 0.4");
}
