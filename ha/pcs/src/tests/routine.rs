//! Tests of the commands for routine work that need no running cluster.

use super::{CONF, EMPTY, TestNode};

#[test]
fn relations_follow_groups_and_orders() {
    let node = TestNode::with(EMPTY);
    node.ok("pcs resource create a lsb:x --group g
        pcs resource create b lsb:x --group g
        pcs resource create c lsb:x
        pcs constraint order g then c");

    let tree = "c
`- order
   |  start g then start c
   `- g
      `- inner resource(s)
         |  members: a b
         |- a
         `- b
";
    assert_eq!(node.ok("pcs resource relations c"), tree);
    assert!(
        node.ok("pcs resource relations a --full")
            .starts_with("a (resource: lsb:x)\n`- outer resource (g)\n")
    );
    node.refuses("pcs resource relations d", "'d' does not exist");
}

#[test]
fn crm_lists_constraints_and_saves_what_it_can_load() {
    let node = TestNode::with(EMPTY);
    node.ok("pcs resource create a lsb:x
        pcs resource create b lsb:x
        crm configure location l a 50: n1
        crm configure colocation c 10: b a
        crm maintenance on
        crm verify
        crm configure save @saved");

    assert_eq!(
        node.ok("crm resource constraints a"),
        "Locations:\n  * Node n1 (score=50, id=l, rsc=a)\nResources colocated with a:\n  * b (score=10, id=c)\n"
    );
    assert!(node.rm().policy.maintenance);
    assert_eq!(node.0.text("saved"), node.run("crm configure show").1);
}

#[test]
fn update_may_repeat_the_agent_but_not_change_it() {
    let node = TestNode::with(EMPTY);
    node.ok("pcs resource create a lsb:x\npcs resource update a lsb:x meta target-role=Stopped");

    assert!(node.rm().resources[0].meta.stopped);
    node.refuses("pcs resource update a lsb:y meta priority=1", "cannot change the agent");
}

#[test]
fn quorum_options_are_changed_and_shown() {
    let node = TestNode::with(EMPTY);
    node.ok("pcs quorum update wait_for_all=1\npcs stonith level verify");

    assert_eq!(node.ok("pcs quorum"), "Options:\n  wait_for_all: 1\n");
    assert!(node.ok("crm corosync show").contains("    wait_for_all: 1\n"));
    assert_eq!(node.ok("pcs property defaults fencing-enabled"), "stonith-enabled=true\n");
    node.refuses("pcs quorum update two_node=1", "invalid quorum option 'two_node'");
}

#[test]
fn restored_backup_is_newer_and_keeps_a_rotated_key() {
    let node = TestNode::with(EMPTY);
    node.0.write_file("etc/cluster/nodename", "n1");
    node.0.write_file("etc/cluster/key", [b'1'; 32]);
    node.ok("pcs resource create a lsb:x\npcs config backup @saved\npcs resource delete a");
    node.refuses("pcs config backup @saved.tar.bz2", "already exists");

    node.0.write_file("etc/cluster/key", [b'2'; 32]);
    node.ok("pcs config restore @saved.tar.bz2 --local");
    assert!(
        node.text().contains("config_version=\"4\"") && node.rm().resources.len() == 1,
        "{}",
        node.text()
    );
    assert_eq!(node.0.text("etc/cluster/key"), "2".repeat(32));

    node.refuses(&format!("pcs config restore @{CONF} --local"), "unable to read the tarball");
    node.0.write_file(CONF, EMPTY.replace("n2", "n3"));
    node.refuses("pcs config restore @saved.tar.bz2 --local", "nodes were added or removed");
}

#[test]
fn generated_corosync_conf_never_becomes_a_cluster_conf() {
    let node = TestNode::with(EMPTY);
    let root = node.0.root();
    ha_engine::cluster::corosync_conf::write(root, EMPTY).unwrap();
    std::fs::remove_file(node.0.path(CONF)).unwrap();

    crate::corosync_files::adopt(root, &mut Vec::new(), || Ok(())).unwrap();
    assert!(!node.0.path(CONF).exists());
}

#[test]
fn stonith_admin_has_the_exit_codes_of_pacemaker() {
    let node = TestNode::with(EMPTY);

    for (arguments, code, expected) in [
        ("", 64, "no command"),
        ("-L --cleanup", 64, "--cleanup cannot be used with --list-registered"),
        ("-B n1 -B n2", 64, "only be used once"),
        ("-B n1 -t soon", 64, "invalid timeout"),
        ("--unfence n1", 3, "--unfence is not supported"),
        ("-B n1 --tolerance 5", 3, "--tolerance is not supported"),
        ("--reboot n2", 102, "Could not connect to fencer"),
    ] {
        let (actual, _, err) = node.run(&format!("stonith_admin {arguments}"));
        assert!(actual == code && err.contains(expected), "{arguments}: {actual} {err}");
    }
}

#[test]
fn shadow_changes_nothing_until_it_is_committed_and_keeps_other_changes() {
    let node = TestNode::with(EMPTY);
    let (code, _, err) =
        node.run_with("crm", "cib new draft\nconfigure primitive a lsb:x\ncib use live\nquit\n");
    assert_eq!((code, node.text().as_str()), (0, EMPTY), "{err}");

    node.ok("crm -c draft configure primitive b lsb:x
        crm configure primitive c lsb:x");
    node.refuses("crm cib new draft", "already exists");
    node.refuses("crm cib new ../other", "invalid shadow CIB name");
    node.refuses("crm -c other configure primitive d lsb:x", "no such shadow CIB");
    node.refuses("crm --dry-run cib commit draft", "dry run");

    node.ok("crm cib commit draft");
    assert_eq!(node.rm().resources.len(), 3);

    // A second commit must not repeat the first.
    node.ok("crm configure delete a
        crm cib commit draft");
    assert_eq!(node.rm().resources.len(), 2);

    assert_eq!(node.ok("crm cib list"), "draft\n");
    node.ok("crm cib delete draft");
    assert_eq!(node.ok("crm cib list"), "");
}
