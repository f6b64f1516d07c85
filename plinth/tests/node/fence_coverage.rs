//! Tests that a clustered LUN uses its disk only in ways that the node's storage fence stops.

use testkit::ports::reserve_port;
use testkit::wait::wait_for_value;

use crate::fenced::{KEY, cluster, wait_for_members};
use crate::rig::{Rig, text};

const IQN: &str = "iqn.2026-01.com.example:shared";

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn assert_refused(rig: &Rig, line: &str, reason: &str) {
    let output = rig.try_run(&words(line));
    assert!(!output.status.success() && text(&output).contains(reason), "{line}: {}", text(&output));
}

/// Initiators cannot tell the disks of these servers apart.
fn server(target: &str, options: &[&str]) -> Rig {
    let mut rig = Rig::new();
    let image = rig.image("disk.img", 64);
    let lun = format!(
        "<backing-store {image}>\n scsi_id shared\n scsi_sn shared\n naa 6001405000000000000000000000beef\n</backing-store>"
    );
    rig.write("/etc/tgt/targets.conf", &format!("<target {target}>\n{lun}\n</target>\n"));
    if !options.is_empty() {
        rig.write("/etc/cluster/keys/mycluster", KEY);
    }

    rig.start(options);
    rig
}

/// A cluster whose last node imports the disk of its fence server.
struct Fixture {
    nodes: [Rig; 3],
    storage: Rig,
}

impl Fixture {
    fn new() -> Fixture {
        let service = format!("127.0.0.1:{}", reserve_port());
        let storage = server(IQN, &["--witness", &service]);
        let fixture = Fixture { nodes: cluster(reserve_port(), Some(&service)), storage };

        let node = fixture.node();
        wait_for_members(node, 3);
        node.write("/etc/tgt/targets.conf", "<target iqn.2026-01.com.example:front>\n</target>\n");
        node.run(&["reload"]);

        fixture.log_in(&fixture.storage);
        fixture
    }

    fn node(&self) -> &Rig {
        &self.nodes[2]
    }

    fn iscsiadm(&self, server: &Rig, arguments: &str) {
        self.node()
            .run(&words(&format!("iscsiadm -m node -T {IQN} -p 127.0.0.1:{} {arguments}", server.port)));
    }

    fn log_in(&self, server: &Rig) {
        for arguments in ["-o new", "-o update -n node.plinth.attach -v No", "--login"] {
            self.iscsiadm(server, arguments);
        }
    }

    fn wait_for_paths(&self, expected: &[(&Rig, &str)]) {
        let expected = Vec::from_iter(
            expected.iter().map(|(server, state)| format!("127.0.0.1:{} {state}", server.port)),
        );

        wait_for_value(&format!("the paths {expected:?}"), || {
            let status = self.status();
            let paths = status["disks"][0]["paths"].as_array()?.iter();
            let describe =
                |path: &serde_json::Value| format!("{} {}", path["portal"], path["state"]).replace('"', "");

            (Vec::from_iter(paths.map(describe)) == expected).then_some(())
        });
    }

    /// A failed path makes the command fail.
    fn status(&self) -> serde_json::Value {
        serde_json::from_slice(&self.node().try_run(&["status", "--json"]).stdout).unwrap()
    }

    fn new_lun(&self) -> String {
        let disk = self.status()["disks"][0]["device"].as_str().unwrap().to_owned();
        format!("tgtadm --mode logicalunit --op new --tid 1 --lun 1 -b {disk} --bsopts shared=data")
    }

    fn delete_lun(&self) {
        self.node().run(&words("tgtadm --mode logicalunit --op delete --tid 1 --lun 1"));
    }
}

#[test]
fn member_rejects_fence_methods_that_would_uncover_its_clustered_lun() {
    let fixture = Fixture::new();
    fixture.node().run(&words(&fixture.new_lun()));

    let proposer = &fixture.nodes[0];
    let current = std::fs::read_to_string(proposer.path("/etc/cluster/cluster.conf")).unwrap();
    let weaker = current
        .replace("config_version=\"1\"", "config_version=\"2\"")
        .replace("fence_plinth", "fence_ifmib");
    proposer.write("/etc/cluster/cluster.conf", &weaker);
    assert_refused(proposer, "cman_tool version -r", "a shared disk is in use");

    fixture.delete_lun();
    proposer
        .write("/etc/cluster/cluster.conf", &weaker.replace("config_version=\"2\"", "config_version=\"3\""));
    proposer.run(&words("cman_tool version -r"));
}

#[test]
fn path_to_another_target_on_the_fence_servers_address_is_refused() {
    let mut fixture = Fixture::new();
    let mut other = server(IQN, &[]);
    let reason = format!("serves the disk at 127.0.0.1 port {}", other.port);

    fixture.log_in(&other);
    fixture.wait_for_paths(&[(&fixture.storage, "active"), (&other, "active")]);
    assert_refused(fixture.node(), &fixture.new_lun(), &reason);

    other.stop_with_signal("KILL");
    fixture.wait_for_paths(&[(&fixture.storage, "active"), (&other, "failed")]);
    assert_refused(fixture.node(), &fixture.new_lun(), &reason);

    fixture.iscsiadm(&other, "--logout");
    fixture.node().run(&words(&fixture.new_lun()));

    other.start(&[]);
    let login = format!("iscsiadm -m node -T {IQN} -p 127.0.0.1:{} --login", other.port);
    assert_refused(fixture.node(), &login, &reason);

    // Only the disk's identity shows that a target with another name is a further path.
    let renamed = server(&format!("{IQN}2"), &[]);
    let iscsiadm = format!("iscsiadm -m node -T {IQN}2 -p 127.0.0.1:{}", renamed.port);
    fixture.node().run(&words(&format!("{iscsiadm} -o new")));

    assert_refused(fixture.node(), &format!("{iscsiadm} --login"), "is not used as a path to a shared disk");
    fixture.wait_for_paths(&[(&fixture.storage, "active")]);

    // A path that was confirmed earlier needs no reply.
    fixture.delete_lun();
    fixture.storage.stop_with_signal("KILL");
    fixture.wait_for_paths(&[(&fixture.storage, "failed")]);
    fixture.node().run(&words(&fixture.new_lun()));
}
