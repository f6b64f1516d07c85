//! Every option in the command table of `pcs` is read by its command, or listed in the manual as having no effect.

use std::cell::RefCell;
use std::collections::BTreeSet;

use super::{EMPTY, TestNode};
use crate::pcs::commands::{COMMANDS, PcsCommand, PcsHandler};

const MANUAL: &str = include_str!("../../../../docs/reference/pcs.md");

/// The operands that each command needs in order to reach its option handling. Commands that are not listed get none.
const OPERANDS: &[(&str, &str)] = &[
    ("cluster start", "absent"),
    ("cluster stop", "absent"),
    ("host auth", "n1"),
    ("cluster auth", "n1"),
    ("cluster destroy", "extra"),
    ("cluster cib-push", "@copy"),
    ("resource describe", "lsb:x"),
    ("resource create", "new lsb:x"),
    ("resource manage", "a"),
    ("resource unmanage", "a"),
    ("resource move", "a"),
    ("resource move-with-constraint", "a n1"),
    ("resource ban", "a n1"),
    ("resource clear", "a"),
    ("resource relations", "a"),
    ("resource group add", "g a"),
    ("resource list", "x"),
    ("stonith list", "absent"),
    ("stonith describe", "fence_absent"),
];

/// `Session::run_command` applies these options for commands that change the configuration. Any other command must be listed in
/// `APPLIED` with the options that it applies.
const SESSION_OPTIONS: [&str; 3] = ["--wait", "--dry-run", "--force"];
const APPLIED: &[(&str, &str)] = &[
    ("config backup", "--force"),
    ("cluster start", "--wait"),
    ("cluster stop", "--wait --force"),
    ("cluster setup", "--wait --force"),
    ("cluster node add", "--wait"),
    ("cluster node remove", "--force"),
    ("resource restart", "--wait --dry-run"),
    ("resource move", "--wait --dry-run"),
    ("resource cleanup", "--wait --dry-run"),
    ("stonith confirm", "--force"),
];

thread_local! {
    static LOOKUPS: RefCell<BTreeSet<String>> = RefCell::default();
}

/// Called whenever a command looks for an option.
pub fn record_lookup(option: &str) {
    LOOKUPS.with_borrow_mut(|all| all.insert(option.into()));
}

fn entry(table: &[(&str, &'static str)], command: &str) -> &'static str {
    table.iter().find(|(name, _)| *name == command).map_or("", |(_, entry)| entry)
}

fn is_read(node: &TestNode, name: &str, command: &PcsCommand, option: &str) -> bool {
    let line = format!("pcs {name} {}", entry(OPERANDS, name));
    if option == "-f" {
        return node.run(&format!("{line} -f @absent")).2.contains("absent");
    }

    if SESSION_OPTIONS.contains(&option) {
        return !matches!(command.run, PcsHandler::Request(_))
            || entry(APPLIED, name).split(' ').any(|applied| applied == option);
    }

    LOOKUPS.take();
    node.run(&line);
    LOOKUPS.take().contains(option)
}

#[test]
fn every_accepted_option_is_read_or_documented_as_ignored() {
    let node = TestNode::with(EMPTY);
    node.ok("pcs resource create a lsb:x op monitor interval=5s
        pcs resource create b lsb:x
        pcs constraint location a prefers n1
        pcs constraint colocation add a with b
        pcs constraint order a then b
        pcs cluster cib @copy");

    // With a node name, no command resolves a name or runs ssh to reach the local node.
    node.0.write_file("etc/cluster/nodename", "n1");
    let conf = node.text();
    let mut unread = Vec::new();
    let (_, ignored) = MANUAL.split_once("## Options without effect").unwrap();

    for command in COMMANDS {
        let name =
            command.name.split(' ').filter_map(|word| word.split('|').next()).collect::<Vec<_>>().join(" ");
        for option in command.syntax.split([' ', '[', ']', '|', '=']).filter(|word| word.starts_with('-')) {
            node.0.write_file(super::CONF, &conf);
            if !is_read(&node, &name, command, option) && !ignored.contains(&format!("`pcs {name} {option}`"))
            {
                unread.push(format!("pcs {name} {option}"));
            }
        }
    }

    assert_eq!(unread, [""; 0]);
}

#[test]
fn keywords_of_pcs_0_12_equal_the_options_that_they_replace() {
    let [old, new] = [TestNode::with(EMPTY), TestNode::with(EMPTY)];
    old.ok("pcs resource create a lsb:x op monitor interval=30s --group locking
        pcs resource create group lsb:x --group locking --before a
        pcs resource create c lsb:x clone clone-max=2 target-role=Stopped");
    new.ok("pcs resource create a lsb:x op monitor interval=30s group locking --future
        pcs resource create group lsb:x group locking before a
        pcs resource create c lsb:x clone meta clone-max=2 meta target-role=Stopped --future");

    assert_eq!(new.text(), old.text());
}

#[test]
fn property_with_fixed_behavior_accepts_only_its_default() {
    let node = TestNode::with(EMPTY);

    node.ok("pcs property set stop-orphan-resources=true enable-acl=no election-timeout=2min");
    node.refuses("pcs property set stop-orphan-resources=false", "the only supported value");
}

#[test]
fn contradictory_and_unknown_values_are_rejected() {
    let node = TestNode::with(EMPTY);
    node.refuses("pcs resource create a lsb:x --group g --group h", "--group can only be used once");
    node.refuses("pcs resource cleanup node=n1 --node n2", "different nodes");
    node.refuses("pcs stonith create s fence_x meta provides=unfence --force", "expected 'unfencing'");
    node.refuses("crm configure node n1 attributes standby=ye", "expected on or off");
    node.refuses("crm configure commit later", "syntax");
}
