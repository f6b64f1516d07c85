//! Tests of the commands without a daemon. plinth/tests/node/targetcli.rs has those with one.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;

use target_config::config::TargetConf;
use tool::Terminal;
use world::TestDir;

use crate::daemon::{DaemonControl, Served};
use crate::draft::Draft;
use crate::error::Result;
use crate::state::State;
use crate::syntax::CommandLine;
use crate::{commands, run_targetcli};

const TARGET: &str = "iqn.2026-01.com.example:san";
const GROUP: &str = "/iscsi/iqn.2026-01.com.example:san/tpg1";
const NODE1: &str = "iqn.2026-01.com.example:node1";
const NODE2: &str = "iqn.2026-01.com.example:node2";
const SAVE_FILE: &str = "/etc/rtslib-fb-target/saveconfig.json";
const NO_DAEMON: DaemonControl =
    DaemonControl { start: |_| ha_admin::error::refuse("this test has no daemon"), enable: |_| Ok(()) };

/// A configuration that commands edit in memory. It starts with two storage objects and an empty target.
struct Model {
    dir: TestDir,
    state: State,
}

impl Model {
    fn new() -> Model {
        let mut model = Model { dir: TestDir::new(), state: State::default() };
        for name in ["a", "b"] {
            model.run(&format!("/backstores/fileio create {name} {} 1M", model.dir.path(name).display()));
        }

        model.run(&format!("/iscsi create {TARGET}"));
        model
    }

    /// Runs a line in the portal group's directory.
    fn try_run(&mut self, line: &str) -> Result<String> {
        let variables = BTreeMap::from([("COLUMNS".to_owned(), "60".to_owned())]);
        let mut draft = Draft::new(self.dir.root().clone(), variables, self.state.clone());
        commands::execute(&mut draft, GROUP, CommandLine::parse(line))?;
        Served::of(&draft.state.config)?;

        if let Some(file) = draft.new_file.take() {
            file.keep();
        }
        self.state = draft.state;
        Ok(draft.output.join("\n"))
    }

    fn run(&mut self, line: &str) -> String {
        self.try_run(line).unwrap_or_else(|error| panic!("{line}: {error}"))
    }

    fn target(&self) -> TargetConf {
        Served::of(&self.state.config).unwrap().conf.targets.remove(TARGET).unwrap()
    }

    /// Each LUN's number in the daemon, and who sees it.
    fn mappings(&self) -> Vec<String> {
        let stores = self.target().stores;

        stores
            .iter()
            .map(|store| format!("{}: {}", store.lun, store.parameter("initiators").unwrap()))
            .collect()
    }
}

fn targetcli(dir: &TestDir, line: &str, input: &str) -> (i32, String, String) {
    let args = Vec::from_iter(["targetcli"].into_iter().chain(line.split_whitespace()).map(str::to_owned));

    Terminal::capture(dir.root(), input, |terminal| run_targetcli(&args, terminal, NO_DAEMON))
}

#[test]
fn command_line_is_split_into_path_command_and_arguments() {
    let line = CommandLine::parse(" luns/ create /dev/a=b lun=3 password='x=y' empty=");
    assert_eq!((line.path.as_str(), line.command.as_str()), ("luns/", "create"));
    assert_eq!(line.words, ["/dev/a=b"]);
    assert_eq!(
        line.pairs,
        [("lun", "3"), ("password", "x=y"), ("empty", "")].map(|(n, v)| (n.into(), v.into()))
    );

    assert_eq!(CommandLine::parse("cd.."), CommandLine::parse("cd .."));
    assert_eq!(CommandLine::parse("..").path, "..");
}

#[test]
fn new_target_admits_nobody_until_it_has_an_acl_or_demo_mode() {
    let mut model = Model::new();
    model.run("luns/ create /backstores/fileio/a");
    assert!(model.target().closed);

    model.run("set attribute generate_node_acls=1");
    assert_eq!(model.target().addresses[0].text, "ALL");
    assert_eq!(model.mappings(), ["1: */0/ro"]);

    model.run("set attribute demo_mode_write_protect=0");
    assert_eq!(model.mappings(), ["1: */0"]);

    model.run("disable");
    assert!(model.target().closed);
}

#[test]
fn lun_keeps_its_number_in_the_daemon_when_others_change() {
    let mut model = Model::new();
    model.run("luns/ create /backstores/fileio/a");
    assert_eq!(
        model.run(&format!("acls/ create {NODE1}")),
        format!("Created Node ACL for {NODE1}\nCreated mapped LUN 0.")
    );

    model.run("luns/ create storage_object=/backstores/fileio/b");
    model.run(&format!("acls/ create wwn={NODE2} add_mapped_luns=false"));
    model.run(&format!("acls/{NODE2} create mapped_lun=7 tpg_lun_or_backstore=lun1 write_protect=1"));
    let second = format!("2: {NODE1}/1 {NODE2}/7/ro");
    assert_eq!(model.mappings(), [format!("1: {NODE1}/0"), second.clone()]);

    model.run("/backstores/fileio delete a");
    assert_eq!(model.mappings(), [second]);
    assert!(model.dir.path("a").exists());
}

#[test]
fn default_portal_does_not_restrict_the_target_but_others_do() {
    let mut model = Model::new();
    assert!(!model.target().keys.contains_key("Portals"));
    assert!(model.try_run("portals/ create 192.0.2.1").is_err());

    model.run("portals/ delete ::0 3260");
    assert_eq!(model.target().keys["state"].text, "offline");

    model.run("portals/ create 192.0.2.1");
    model.run("portals/ create ip_address=2001:db8::1 ip_port=3261");
    assert_eq!(model.target().keys["Portals"].text, "192.0.2.1:3260 [2001:db8::1]:3261");
}

#[test]
fn chap_password_reaches_the_target_unchanged() {
    let mut model = Model::new();
    model.run("set attribute authentication=1");
    model.run(&format!("acls/ create {NODE1}"));
    assert_eq!(model.target().keys["AuthMethod"].text, "CHAP");

    for password in ["plain", "a#b$c\\d", "a,b=c", "a/b*c", "it's"] {
        model.run(&format!("acls/{NODE1} set auth userid=ann password={password}"));
        assert_eq!(model.target().incoming[0].password, password);
        assert_eq!(model.run(&format!("acls/{NODE1} get auth password")), format!("password={password} "));
    }
}

#[test]
fn acl_without_an_account_uses_that_of_demo_mode() {
    let mut model = Model::new();
    model.run(&format!("acls/ create {NODE1}"));
    model.run("set attribute generate_node_acls=1");
    model.run("set auth userid=ann password=secret");

    assert_eq!(model.target().incoming[0].user, "ann");
    assert!(!model.target().keys.contains_key("InitiatorAccounts"));
}

#[test]
fn invalid_and_unsupported_commands_are_refused_by_name() {
    let mut model = Model::new();
    model.run("luns/ create /backstores/fileio/a");
    let same_file = format!("/backstores/fileio create c {}", model.dir.path("a").display());

    for (line, expected) in [
        ("/backstores/ramdisk create r 1M", "the backstore ramdisk is not supported"),
        ("/loopback create", "the fabric loopback is not supported"),
        ("../ create 2", "than one TPG is not supported"),
        ("portals/0.0.0.0:3260 enable_iser true", "enable_iser is not supported"),
        ("/iscsi set discovery_auth enable=1", "discovery_auth is not supported"),
        ("set attribute t10_pi=1", "t10_pi with a value other than '0' is not supported"),
        ("set attribute zork=1", "Unknown parameter zork in group 'attribute'."),
        ("set attribute authentication=yes", "invalid authentication: expected 0 or 1"),
        ("set auth password=a/*x", "invalid password"),
        ("set parameter MaxBurstLength=1", "invalid MaxBurstLength"),
        ("/backstores/fileio/a set attribute block_size=4096", "cannot change block_size"),
        ("/iscsi create san", "WWN not valid as: iqn, naa, eui"),
        ("/iscsi create IQN.2026-01.com.example:SAN", "This Target already exists in configFS"),
        ("luns/ create /backstores/fileio/a", "lun for storage object fileio/a already exists"),
        ("luns/ create /backstores/fileio/b 0", "This LUN already exists in configFS"),
        ("luns/ create /backstores/fileio/c", "storage object or path not valid"),
        ("luns/ create", "Missing required parameter storage_object"),
        ("luns/ delete 0 1", "Got 2 positional parameters, expected at most 1."),
        ("/ clearconfig", "confirm=True needs to be set"),
        ("/zork ls", "No such path /zork"),
        (same_file.as_str(), "already exists: a"),
    ] {
        let error = model.try_run(line).unwrap_err().to_string();
        assert!(error.contains(expected), "{line}: {error}");
    }
}

#[test]
fn listing_has_the_layout_of_targetcli() {
    let expected = "\
o- tpg1 ............................. [no-gen-acls, no-auth]
  o- acls ........................................ [ACLs: 0]
  o- luns ........................................ [LUNs: 0]
  o- portals .................................. [Portals: 1]
    o- 0.0.0.0:3260 ................................... [OK]";
    let mut model = Model::new();

    assert_eq!(model.run("ls"), expected);
    assert_eq!(model.run("ls / 1").lines().count(), 3);
    assert!(model.run("ls /").contains("\n  | o- fileio ."));
}

#[test]
fn saved_configuration_is_private_and_restores_exactly() {
    let mut model = Model::new();
    model.run("luns/ create /backstores/fileio/a");
    model.run(&format!("acls/ create {NODE1}"));
    model.run(&format!("acls/{NODE1} set auth userid=ann password=secret"));
    let before = model.state.config.clone();

    model.run("/ saveconfig");
    assert_eq!(fs::metadata(model.dir.path(SAVE_FILE)).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(model.try_run("/ restoreconfig").unwrap_err().to_string().contains("not restoring"));

    model.run("/ clearconfig confirm=True");
    model.run("/ restoreconfig");
    assert!(model.state.config == before);

    model.dir.write_file(SAVE_FILE, r#"{"plinth_version": 2}"#);
    assert!(model.try_run("/ restoreconfig").unwrap_err().to_string().contains("a newer release"));
}

#[test]
fn shell_continues_after_an_error_and_saves_on_exit() {
    let dir = TestDir::new();
    let script = format!("cd backstores/fileio\nzork\ncreate a {} 1M\ncd a\npwd\n", dir.path("a").display());

    let (code, out, err) = targetcli(&dir, "", &script);
    assert_eq!((code, err.as_str()), (0, "Command not found zork\n"));
    assert!(
        out.contains("Created fileio a with size 1048576\n") && out.contains("> /backstores/fileio/a\n"),
        "{out}"
    );
    assert!(dir.text(SAVE_FILE).contains(r#""name": "a""#));
}

#[test]
fn shell_without_a_configuration_keeps_another_programs_file() {
    let dir = TestDir::new();
    dir.write_file(SAVE_FILE, "{}");

    assert_eq!(targetcli(&dir, "", "ls\nexit\n").0, 0);
    assert_eq!(dir.text(SAVE_FILE), "{}");

    assert_eq!(targetcli(&dir, "saveconfig", "").0, 0);
    assert_eq!(dir.text("/etc/rtslib-fb-target/backup/saveconfig-1.json"), "{}");
}

#[test]
fn target_is_not_stored_if_the_daemon_cannot_start() {
    let dir = TestDir::new();

    let (code, out, err) = targetcli(&dir, &format!("/iscsi create {TARGET}"), "");
    assert_eq!(
        (code, out.as_str(), err.as_str()),
        (1, "", "cannot start the target: this test has no daemon\n")
    );
    assert!(State::load(dir.root()).unwrap() == State::default());
}
