//! Tests of ccs_tool, `plinth cluster init` and `plinth keygen`.

use std::os::unix::fs::PermissionsExt;

use super::*;
use crate::{ccs_tool, cluster, config_validate, keygen};

const CONF: &str = "/etc/cluster/cluster.conf";

impl TestHost {
    fn ccs(&self, line: &str) -> CommandOutput {
        self.run(ccs_tool::run, &format!("ccs_tool {line}"))
    }

    /// Runs each line, which must succeed without output.
    fn build(&self, lines: &[&str]) {
        self.put("/etc/cluster/x", "");
        lines.iter().for_each(|line| assert_eq!(self.ccs(line), ok(""), "{line}"));
    }
}

const STEPS: &[&str] = &[
    "create mycluster",
    "addfence apc fence_plinth ipaddr=10.0.0.9",
    "addnode web1 -n 1 -f apc",
    "addnode web2 --nodeid=2 --votes 2 -f apc",
];

#[test]
fn ccs_tool_builds_configuration_step_by_step() {
    let machine = TestHost::quiet();
    machine.build(STEPS);
    let listed = "
Cluster name: mycluster, config_version: 4

Nodename                        Votes Nodeid Fencetype
web1                               1    1    apc
web2                               2    2    apc
";
    assert_eq!(machine.ccs("lsnode"), ok(listed));
    assert_eq!(machine.ccs("lsfence"), ok("Name             Agent\napc              fence_plinth\n"));
    let (code, json, _) = machine.ccs("lsnode --json");
    let conf: ha_conf::ClusterConf = serde_json::from_str(&json).unwrap();
    assert_eq!((code, conf.version, conf.nodes.len()), (0, 4, 2));
    assert_eq!(std::fs::metadata(machine.path(CONF)).unwrap().permissions().mode() & 0o777, 0o640);

    // The previous version is kept alongside the file, and `-o -` changes nothing.
    let before = machine.text(CONF);
    let (code, text, _) = machine.ccs("delnode web2 -o -");
    assert!(code == 0 && !text.contains("web2") && machine.text(CONF) == before);
    machine.build(&["delnode web2"]);
    let used = "These still name apc, and `ccs_tool update` refuses the file until they do not: web1\n";
    assert_eq!(machine.ccs("delfence apc"), bad(0, used));
    assert!(machine.text("/etc/cluster/cluster.conf.old").contains("fence_plinth"));
    assert!(!machine.text(CONF).contains("web2"));
}

#[test]
fn ccs_tool_rejects_invalid_edits() {
    let machine = TestHost::quiet();
    machine.build(STEPS);
    let before = machine.text(CONF);
    let path = machine.path(CONF).display().to_string();
    for (line, words) in [
        ("create other", format!("ccs_tool: {path} already exists\n")),
        ("addnode web1 -n 3", format!("ccs_tool: node web1 already exists in {path}\n")),
        ("addnode web3 -n 2", "ccs_tool: nodeid 2 already in use\n".into()),
        ("addnode web3", "ccs_tool: nodeid not specified\n\n".into()),
        ("addnode web3 -n x", "ccs_tool: argument to n (x) is not an integer\n".into()),
        ("addnode web3 -n 3 -f ilo", "ccs_tool: fence type 'ilo' not known\n".into()),
        (
            "addnode web3 -n 3 port=1",
            "ccs_tool: options of a fence device need -f, which says which one\n".into(),
        ),
        ("delnode zork", format!("ccs_tool: node zork does not exist in {path}\n")),
        ("addfence apc fence_apc", "ccs_tool: fence type apc already exists\n".into()),
        ("addfence ilo fence_ilo port", "ccs_tool: option 'port' is not opt=value pair\n".into()),
        ("delfence ilo", "ccs_tool: fence type ilo does not exist\n".into()),
        ("zork", "Unknown command, zork.\nTry 'ccs_tool help' for help.\n".into()),
    ] {
        assert_eq!(machine.ccs(line), bad(1, &words), "{line}");
    }
    assert_eq!(machine.text(CONF), before);
    let (code, _, usage) = machine.ccs("addnode");
    assert!(code == 1 && usage.starts_with("Usage: ccs_tool addnode [options] <nodename>"), "{usage}");
    assert_eq!(machine.ccs("addnode -h").0, 0);
    assert_eq!(TestHost::quiet().ccs("lsnode").0, 1);
}

#[test]
fn ccs_tool_update_sends_configuration_to_cluster() {
    let mut machine = TestHost::quiet();
    machine.build(STEPS);
    machine.answer("cluster.configure", json!({ "from": 35, "to": 36 }));
    let refusal = "Proposed updated config file does not have greater version number.\n  Current config_version :: 36\n  \
                   Proposed config_version:: 4\n\nFailed to update config file.";
    machine.refuse("cluster.configure", "not_newer", refusal);
    machine.refuse("cluster.configure", "refused", "web2 does not answer");
    machine.listen();
    let path = machine.path(CONF).display().to_string();
    let update = || machine.ccs(&format!("update {path}"));
    assert_eq!(update(), ok("Config file updated from version 35 to 36\n\nUpdate complete.\n"));
    assert_eq!(machine.asked(), [("cluster.configure".to_owned(), json!({ "text": machine.text(CONF) }))]);
    assert_eq!(update(), bad(1, &format!("{refusal}\n")));
    assert_eq!(update(), bad(1, "web2 does not answer\n\nFailed to update config file.\n"));

    machine.answer("cluster.status", json!(four()));
    let next = "The cluster still goes by version 36; `ccs_tool update` gives it this one.\n";
    assert_eq!(machine.ccs("addnode web3 -n 3"), bad(0, next));
}

#[test]
fn update_without_running_cluster_works_locally() {
    let machine = TestHost::quiet();
    machine.build(STEPS);
    let alone = "no cluster runs on this node: the other nodes need the file as well, before they start";
    let path = machine.path(CONF).display().to_string();
    assert_eq!(machine.ccs("update"), bad(0, &format!("{path}: it is in order; {alone}\n")));

    let new = machine.path("/tmp/new.conf").display().to_string();
    machine.put("/tmp/new.conf", &machine.text(CONF));
    let (code, _, err) = machine.ccs(&format!("update {new}"));
    assert!(
        code == 1 && err.starts_with("Proposed updated config file does not have greater version"),
        "{err}"
    );
    machine.build(&[&format!("delnode web1 -c {new}")]);
    machine.put("/tmp/new.conf", &machine.text("/tmp/new.conf").replace("<rm>", "<dlm/><rm>"));
    let said = "Config file updated from version 4 to 5\n\nUpdate complete.\n";
    let (code, out, err) = machine.ccs(&format!("update {new}"));
    let unused = "column 3: dlm has no effect: locks are part of the node daemon";
    assert!(
        err.starts_with(&format!("{new}: line ")) && err.ends_with(&format!("{unused}\n{path}: {alone}\n")),
        "{err}"
    );
    assert_eq!((code, out.as_str()), (0, said));
    assert_eq!(machine.text(CONF), machine.text("/tmp/new.conf"));

    machine.put("/tmp/new.conf", "<cluster name=\"mycluster\" config_version=\"6\"><zork/></cluster>");
    let before = machine.text(CONF);
    let (code, _, err) = machine.ccs(&format!("update {new}"));
    assert!(
        code == 1 && err.contains("line 1, column 46: ") && err.ends_with("Failed to update config file.\n"),
        "{err}"
    );
    assert_eq!(machine.text(CONF), before);
}

/// Every command that checks a file reports devices that can never fence.
#[test]
fn config_checks_report_devices_that_never_fence() {
    let machine = TestHost::quiet();
    machine.build(STEPS);
    let path = machine.path(CONF).display().to_string();
    let check = || machine.run(cluster::run, "cluster check");
    let summary = format!(
        "{path}: cluster mycluster, version 4, 2 nodes; one that is silent for 10 s (token) is lost, and fenced\n"
    );
    assert_eq!(check(), ok(&summary));
    let validate =
        |line: &str| machine.run(config_validate::validate, &format!("ccs_config_validate {line}"));
    assert_eq!(
        machine.run(config_validate::validate, "ccs_config_validate"),
        ok("Configuration validates\n")
    );
    assert_eq!(validate("-R 3").0, 0);
    assert_eq!(validate("-R 4").0, 254);

    let whole = machine.text(CONF);
    machine.put(CONF, &whole.replace("fence_plinth", "fence_nobody_has"));
    let never = |err: &str| {
        err.contains("this device never fences: there is no fence agent fence_nobody_has in /usr/sbin")
    };
    for (code, _, err) in
        [check(), machine.ccs("update"), machine.run(config_validate::validate, "ccs_config_validate")]
    {
        assert!(never(&err) && [0, 3].contains(&code), "{code} {err}");
    }
    let (code, said, _) = machine.run(cluster::run, "cluster check --json");
    let said: Value = serde_json::from_str(&said).unwrap();
    assert!(code == 3 && never(said["warnings"][0]["message"].as_str().unwrap()), "{said}");

    machine.put(CONF, &whole.replace("nodeid=\"2\"", ""));
    let (code, out, err) = machine.run(config_validate::validate, "ccs_config_validate");
    assert_eq!((code, out.as_str()), (3, "Configuration fails to validate\n"));
    assert!(err.contains("`ccs_tool addnodeids` gives them"), "{err}");
    assert_eq!(check().0, 1);
    assert_eq!(machine.ccs("addnodeids -v"), bad(0, "Node web2 now has id 2\n"));
    assert_eq!(check().0, 0);

    // The file as an editor on another system saves it: Latin-1 with CRLF.
    let latin1 =
        whole.replace("\"1.0\"", "\"1.0\" encoding=\"ISO-8859-1\"").replace("<rm>", "<!-- S# --><rm>");
    let bytes: Vec<u8> =
        latin1.replace('\n', "\r\n").bytes().map(|b| if b == b'#' { 0xfc } else { b }).collect();
    std::fs::write(machine.path(CONF), bytes).unwrap();
    assert_eq!(check().0, 0);
    assert_eq!(machine.ccs("addnode web3 -n 3"), ok(""));
    let text = machine.text(CONF);
    assert!(
        text.contains("encoding=\"UTF-8\"")
            && text.contains("<!-- Sü -->")
            && !text.replace("\r\n", "").contains('\n'),
        "{text}"
    );
}

#[test]
fn update_installs_first_config_on_new_node() {
    let machine = TestHost::quiet();
    let new = machine.path("/tmp/new.conf").display().to_string();
    machine.put("/tmp/new.conf", "<cluster name=\"mycluster\" config_version=\"6\"><zork/></cluster>");
    assert_eq!(machine.ccs(&format!("update {new}")).0, 1);
    assert!(!machine.path(CONF).exists());
    machine.put(
        "/tmp/new.conf",
        &ha_conf::create(&ha_conf::Skeleton { name: "a".into(), nodes: 2, ..Default::default() }).unwrap(),
    );
    let (code, _, err) = machine.ccs(&format!("update {new}"));
    assert!(code == 0 && err.contains("it is there now; no cluster runs on this node"), "{err}");
    assert_eq!(machine.text(CONF), machine.text("/tmp/new.conf"));
}

#[test]
fn concurrent_edits_lose_no_update() {
    let machine = TestHost::quiet();
    machine.build(&["create mycluster"]);
    std::thread::scope(|scope| {
        for id in 1..=12 {
            let root = machine.folder.root().clone();
            scope.spawn(move || {
                let line = format!("ccs_tool addnode web{id} -n {id}");
                let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
                assert_eq!(Terminal::capture(&root, "", |t| ccs_tool::run(&args, t)).0, 0);
            });
        }
    });
    let conf = ha_conf::parse(&machine.text(CONF)).unwrap();
    assert_eq!((conf.version, conf.nodes.len()), (13, 12));
}

#[test]
fn cluster_init_creates_config_and_key() {
    let machine = TestHost::quiet();
    let (code, text, err) = machine.run(cluster::run, "cluster init mycluster web1 web2");
    let made = format!("{}\n{}\n", machine.path(CONF).display(), machine.path(keygen::KEY_PATH).display());
    assert!(code == 0 && text.starts_with(&made), "{text}{err}");
    let conf = ha_conf::parse(&machine.text(CONF)).unwrap();
    assert!(conf.cman.two_node && conf.version == 1 && conf.nodes[1].name == "web2", "{conf:?}");
    assert_eq!(conf.timers.token, Some(500), "files of RHCS without it have 10 s");
    let (code, _, err) = machine.run(cluster::run, "cluster init other web1");
    assert_eq!(
        (code, err),
        (1, format!("plinth cluster: {} already exists\n", machine.path(CONF).display()))
    );
    assert_eq!(machine.run(cluster::run, "cluster init mycluster").0, 2);

    let machine = TestHost::quiet();
    assert_eq!(machine.run(cluster::run, "cluster init mycluster a b c d").0, 0);
    assert!(!ha_conf::parse(&machine.text(CONF)).unwrap().cman.two_node);
    let machine = TestHost::quiet();
    let (code, text, _) = machine.run(cluster::run, "cluster init --json mycluster a b");
    let made: Value = serde_json::from_str(&text).unwrap();
    let (conf, key) = (machine.path(CONF), machine.path(keygen::KEY_PATH));
    assert_eq!((code, made), (0, json!({ "configuration": conf, "key": key })));
    let machine = TestHost::quiet();
    let (_, text, _) = machine.run(cluster::run, "cluster init mycluster a b --witness san1");
    assert!(text.contains("/etc/cluster/keys/mycluster"), "{text}");
    let conf = ha_conf::parse(&machine.text(CONF)).unwrap();
    assert_eq!((conf.cman.two_node, conf.device_votes(), conf.all_votes()), (false, Some(1), 3));
    let machine = TestHost::quiet();
    let (code, _, err) = machine.run(cluster::run, "cluster init mycluster a b --witness b:5406");
    assert!(code == 1 && err.contains("it has to be another machine"), "{err}");
    assert_eq!(machine.run(cluster::run, "cluster init mycluster a a").0, 1);
    assert_eq!(machine.run(cluster::run, "cluster init a-name-that-is-too-long a b").0, 1);
    assert!(!machine.path("/etc").exists());
}

#[test]
fn keygen_overwrites_key_only_with_force() {
    let machine = TestHost::quiet();
    let path = machine.path(keygen::KEY_PATH);
    let key = || std::fs::read(&path).unwrap();
    let made = format!("{}\n", path.display());
    assert_eq!(machine.run(keygen::run, "keygen"), ok(&made));
    let first = key();
    assert_eq!(first.len(), 32);
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    let (code, _, err) = machine.run(keygen::run, "keygen");
    assert!(code == 1 && err.contains("is there already; --force replaces it"), "{err}");
    assert_eq!(key(), first);
    assert_eq!(machine.run(keygen::run, "keygen --force"), ok(&made));
    assert_ne!(key(), first);
    let (code, text, _) = machine.run(keygen::run, "keygen --force --json");
    assert_eq!((code, serde_json::from_str::<Value>(&text).unwrap()), (0, json!({ "key": path })));
    let left: Vec<_> =
        std::fs::read_dir(path.parent().unwrap()).unwrap().map(|e| e.unwrap().file_name()).collect();
    assert_eq!(left, ["key"]);
}
