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
        self.write_file("/etc/cluster/x", "");
        for line in lines.iter() {
            assert_eq!(self.ccs(line), ok(""), "{line}");
        }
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
    let host = TestHost::without_daemon();
    host.build(STEPS);
    let listed = "
Cluster name: mycluster, config_version: 4

Nodename                        Votes Nodeid Fencetype
web1                               1    1    apc
web2                               2    2    apc
";
    assert_eq!(host.ccs("lsnode"), ok(listed));
    assert_eq!(host.ccs("lsfence"), ok("Name             Agent\napc              fence_plinth\n"));
    let (code, json, _) = host.ccs("lsnode --json");
    let conf: ha_conf::ClusterConf = serde_json::from_str(&json).unwrap();
    assert_eq!((code, conf.version, conf.nodes.len()), (0, 4, 2));
    assert_eq!(std::fs::metadata(host.path(CONF)).unwrap().permissions().mode() & 0o777, 0o640);

    // The previous version is kept alongside the file, and `-o -` changes nothing.
    let before = host.text(CONF);
    let (code, text, _) = host.ccs("delnode web2 -o -");
    assert!(code == 0 && !text.contains("web2") && host.text(CONF) == before);
    host.build(&["delnode web2"]);
    let used =
        "These nodes still use apc, and `ccs_tool update` will reject the file until you change them: web1\n";
    assert_eq!(host.ccs("delfence apc"), failure_output(0, used));
    assert!(host.text("/etc/cluster/cluster.conf.old").contains("fence_plinth"));
    assert!(!host.text(CONF).contains("web2"));
}

#[test]
fn ccs_tool_rejects_invalid_edits() {
    let host = TestHost::without_daemon();
    host.build(STEPS);

    let before = host.text(CONF);
    let path = host.path(CONF).display().to_string();
    for (line, expected) in [
        ("create other", format!("ccs_tool: {path} already exists\n")),
        ("addnode web1 -n 3", format!("ccs_tool: node web1 already exists in {path}\n")),
        ("addnode web3 -n 2", "ccs_tool: nodeid 2 already in use\n".into()),
        ("addnode web3", "ccs_tool: nodeid not specified\n\n".into()),
        ("addnode web3 -n x", "ccs_tool: argument to n (x) is not an integer\n".into()),
        ("addnode web3 -n 3 -f ilo", "ccs_tool: fence type 'ilo' not known\n".into()),
        ("addnode web3 -n 3 port=1", "ccs_tool: fence options require -f to name the fence device\n".into()),
        ("delnode zork", format!("ccs_tool: node zork does not exist in {path}\n")),
        ("addfence apc fence_apc", "ccs_tool: fence type apc already exists\n".into()),
        ("addfence ilo fence_ilo port", "ccs_tool: option 'port' is not opt=value pair\n".into()),
        ("delfence ilo", "ccs_tool: fence type ilo does not exist\n".into()),
        ("zork", "Unknown command, zork.\nTry 'ccs_tool help' for help.\n".into()),
    ] {
        assert_eq!(host.ccs(line), failure_output(1, &expected), "{line}");
    }

    assert_eq!(host.text(CONF), before);
    let (code, _, usage) = host.ccs("addnode");
    assert!(code == 1 && usage.starts_with("Usage: ccs_tool addnode [options] <nodename>"), "{usage}");
    assert_eq!(host.ccs("addnode -h").0, 0);
    assert_eq!(TestHost::without_daemon().ccs("lsnode").0, 1);
}

#[test]
fn ccs_tool_update_sends_configuration_to_cluster() {
    let mut host = TestHost::without_daemon();
    host.build(STEPS);
    host.queue_reply("cluster.configure", json!({ "from": 35, "to": 36 }));
    let refusal = "Proposed updated config file does not have greater version number.\n  Current config_version :: 36\n  \
                   Proposed config_version:: 4\n\nFailed to update config file.";
    host.queue_failure("cluster.configure", "not_newer", refusal);
    host.queue_failure("cluster.configure", "refused", "web2 does not answer");
    host.listen();
    let path = host.path(CONF).display().to_string();
    let update = || host.ccs(&format!("update {path}"));
    assert_eq!(update(), ok("Config file updated from version 35 to 36\n\nUpdate complete.\n"));
    assert_eq!(host.take_requests(), [("cluster.configure".to_owned(), json!({ "text": host.text(CONF) }))]);
    assert_eq!(update(), failure_output(1, &format!("{refusal}\n")));
    assert_eq!(update(), failure_output(1, "web2 does not answer\n\nFailed to update config file.\n"));

    host.queue_reply("cluster.status", json!(four_nodes()));
    let next = "The cluster is still using version 36; run `ccs_tool update` to apply this file.\n";
    assert_eq!(host.ccs("addnode web3 -n 3"), failure_output(0, next));
}

#[test]
fn update_without_running_cluster_works_locally() {
    let host = TestHost::without_daemon();
    host.build(STEPS);
    let copy_hint =
        "this node is not in a cluster, so copy the file to the other nodes before you start them";
    let path = host.path(CONF).display().to_string();
    assert_eq!(host.ccs("update"), failure_output(0, &format!("{path}: valid; {copy_hint}\n")));

    let new = host.path("/tmp/new.conf").display().to_string();
    host.write_file("/tmp/new.conf", &host.text(CONF));
    let (code, _, err) = host.ccs(&format!("update {new}"));
    assert!(
        code == 1 && err.starts_with("Proposed updated config file does not have greater version"),
        "{err}"
    );
    host.build(&[&format!("delnode web1 -c {new}")]);
    host.write_file("/tmp/new.conf", &host.text("/tmp/new.conf").replace("<rm>", "<dlm/><rm>"));
    let output = "Config file updated from version 4 to 5\n\nUpdate complete.\n";
    let (code, out, err) = host.ccs(&format!("update {new}"));
    let unused = "column 3: dlm has no effect: locking is built into the node daemon";
    assert!(
        err.starts_with(&format!("{new}: line "))
            && err.ends_with(&format!("{unused}\n{path}: {copy_hint}\n")),
        "{err}"
    );
    assert_eq!((code, out.as_str()), (0, output));
    assert_eq!(host.text(CONF), host.text("/tmp/new.conf"));

    host.write_file("/tmp/new.conf", "<cluster name=\"mycluster\" config_version=\"6\"><zork/></cluster>");
    let before = host.text(CONF);
    let (code, _, err) = host.ccs(&format!("update {new}"));
    assert!(
        code == 1 && err.contains("line 1, column 46: ") && err.ends_with("Failed to update config file.\n"),
        "{err}"
    );
    assert_eq!(host.text(CONF), before);
}

/// Every command that checks a file reports devices that can never fence.
#[test]
fn config_checks_report_devices_that_never_fence() {
    let host = TestHost::without_daemon();
    host.build(STEPS);
    let path = host.path(CONF).display().to_string();
    let check = || host.run(cluster::run, "cluster check");
    let summary = format!(
        "{path}: cluster mycluster, version 4, 2 nodes; a node that is silent for 10 s (token) is declared dead and fenced\n"
    );
    assert_eq!(check(), ok(&summary));
    let validate = |line: &str| host.run(config_validate::validate, &format!("ccs_config_validate {line}"));
    assert_eq!(host.run(config_validate::validate, "ccs_config_validate"), ok("Configuration validates\n"));
    assert_eq!(validate("-R 3").0, 0);
    assert_eq!(validate("-R 4").0, 254);

    let original = host.text(CONF);
    host.write_file(CONF, &original.replace("fence_plinth", "fence_nobody_has"));
    let has_never_fence_warning = |err: &str| {
        err.contains(
            "this device can never fence: fence agent fence_nobody_has is not installed in /usr/sbin",
        )
    };
    for (code, _, err) in
        [check(), host.ccs("update"), host.run(config_validate::validate, "ccs_config_validate")]
    {
        assert!(has_never_fence_warning(&err) && [0, 3].contains(&code), "{code} {err}");
    }
    let (code, output, _) = host.run(cluster::run, "cluster check --json");
    let output: Value = serde_json::from_str(&output).unwrap();
    assert!(
        code == 3 && has_never_fence_warning(output["warnings"][0]["message"].as_str().unwrap()),
        "{output}"
    );

    host.write_file(CONF, &original.replace("nodeid=\"2\"", ""));
    let (code, out, err) = host.run(config_validate::validate, "ccs_config_validate");
    assert_eq!((code, out.as_str()), (3, "Configuration fails to validate\n"));
    assert!(err.contains("`ccs_tool addnodeids` assigns them"), "{err}");
    assert_eq!(check().0, 1);
    assert_eq!(host.ccs("addnodeids -v"), failure_output(0, "Node web2 now has id 2\n"));
    assert_eq!(check().0, 0);

    // The file as an editor on another system saves it: Latin-1 with CRLF.
    let latin1 =
        original.replace("\"1.0\"", "\"1.0\" encoding=\"ISO-8859-1\"").replace("<rm>", "<!-- S# --><rm>");
    let bytes: Vec<u8> =
        latin1.replace('\n', "\r\n").bytes().map(|b| if b == b'#' { 0xfc } else { b }).collect();
    std::fs::write(host.path(CONF), bytes).unwrap();
    assert_eq!(check().0, 0);
    assert_eq!(host.ccs("addnode web3 -n 3"), ok(""));
    let text = host.text(CONF);
    assert!(
        text.contains("encoding=\"UTF-8\"")
            && text.contains("<!-- Sü -->")
            && !text.replace("\r\n", "").contains('\n'),
        "{text}"
    );
}

#[test]
fn update_installs_first_config_on_new_node() {
    let host = TestHost::without_daemon();
    let new = host.path("/tmp/new.conf").display().to_string();
    host.write_file("/tmp/new.conf", "<cluster name=\"mycluster\" config_version=\"6\"><zork/></cluster>");
    assert_eq!(host.ccs(&format!("update {new}")).0, 1);
    assert!(!host.path(CONF).exists());

    host.write_file(
        "/tmp/new.conf",
        &ha_conf::create(&ha_conf::NewClusterSpec { name: "a".into(), nodes: 2, ..Default::default() })
            .unwrap(),
    );

    let (code, _, err) = host.ccs(&format!("update {new}"));
    assert!(code == 0 && err.contains("installed; this node is not in a cluster"), "{err}");
    assert_eq!(host.text(CONF), host.text("/tmp/new.conf"));
}

#[test]
fn concurrent_edits_lose_no_update() {
    let host = TestHost::without_daemon();
    host.build(&["create mycluster"]);
    std::thread::scope(|scope| {
        for id in 1..=12 {
            let root = host.dir.root().clone();
            scope.spawn(move || {
                let line = format!("ccs_tool addnode web{id} -n {id}");
                let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
                assert_eq!(Terminal::capture(&root, "", |t| ccs_tool::run(&args, t)).0, 0);
            });
        }
    });

    let conf = ha_conf::parse(&host.text(CONF)).unwrap();
    assert_eq!((conf.version, conf.nodes.len()), (13, 12));
}

#[test]
fn cluster_init_creates_config_and_key() {
    let host = TestHost::without_daemon();
    let (code, text, err) = host.run(cluster::run, "cluster init mycluster web1 web2");
    let created = format!("{}\n{}\n", host.path(CONF).display(), host.path(keygen::KEY_PATH).display());
    assert!(code == 0 && text.starts_with(&created), "{text}{err}");
    let conf = ha_conf::parse(&host.text(CONF)).unwrap();
    assert!(conf.cman.two_node && conf.version == 1 && conf.nodes[1].name == "web2", "{conf:?}");
    assert_eq!(conf.timers.token, Some(500), "RHCS files without a token default to 10 s");
    let (code, _, err) = host.run(cluster::run, "cluster init other web1");
    assert_eq!((code, err), (1, format!("plinth cluster: {} already exists\n", host.path(CONF).display())));
    assert_eq!(host.run(cluster::run, "cluster init mycluster").0, 2);

    let host = TestHost::without_daemon();
    assert_eq!(host.run(cluster::run, "cluster init mycluster a b c d").0, 0);
    assert!(!ha_conf::parse(&host.text(CONF)).unwrap().cman.two_node);
    let host = TestHost::without_daemon();
    let (code, text, _) = host.run(cluster::run, "cluster init --json mycluster a b");
    let created: Value = serde_json::from_str(&text).unwrap();
    let conf = host.path(CONF);
    let key = host.path(keygen::KEY_PATH);
    assert_eq!((code, created), (0, json!({ "configuration": conf, "key": key })));
    let host = TestHost::without_daemon();
    let (_, text, _) = host.run(cluster::run, "cluster init mycluster a b --witness san1");
    assert!(text.contains("/etc/cluster/keys/mycluster"), "{text}");
    let conf = ha_conf::parse(&host.text(CONF)).unwrap();
    assert_eq!((conf.cman.two_node, conf.device_votes(), conf.all_votes()), (false, Some(1), 3));
    let host = TestHost::without_daemon();
    let (code, _, err) = host.run(cluster::run, "cluster init mycluster a b --witness b:5406");
    assert!(code == 1 && err.contains("it must be a host outside the cluster"), "{err}");
    assert_eq!(host.run(cluster::run, "cluster init mycluster a a").0, 1);
    assert_eq!(host.run(cluster::run, "cluster init a-name-that-is-too-long a b").0, 1);
    assert!(!host.path("/etc").exists());
}

#[test]
fn keygen_overwrites_key_only_with_force() {
    let host = TestHost::without_daemon();
    let path = host.path(keygen::KEY_PATH);
    let key = || std::fs::read(&path).unwrap();
    let created = format!("{}\n", path.display());

    assert_eq!(host.run(keygen::run, "keygen"), ok(&created));
    let first = key();
    assert_eq!(first.len(), 32);
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);

    let (code, _, err) = host.run(keygen::run, "keygen");
    assert!(code == 1 && err.contains("already exists; use --force to replace it"), "{err}");
    assert_eq!(key(), first);
    assert_eq!(host.run(keygen::run, "keygen --force"), ok(&created));
    assert_ne!(key(), first);

    let (code, text, _) = host.run(keygen::run, "keygen --force --json");
    assert_eq!((code, serde_json::from_str::<Value>(&text).unwrap()), (0, json!({ "key": path })));

    let left: Vec<_> =
        std::fs::read_dir(path.parent().unwrap()).unwrap().map(|e| e.unwrap().file_name()).collect();
    assert_eq!(left, ["key"]);
}
