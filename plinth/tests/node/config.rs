//! Tests the replicated state with real daemons: `plinth config`, and the files that all nodes share.

use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;

use serde_json::{Value, json};
use testkit::ports::reserve_port;
use testkit::wait::wait_for_value;

use crate::rig::{Rig, node_address, text};

const KEY_FILE: &str = "/etc/cluster/keys/web";
const KEY: &str = "a key of thirty-two bytes for it";
const WITNESS: [&str; 2] = ["--witness", "127.0.0.1:0"];

#[test]
fn export_is_applied_whole_or_not_at_all_and_without_printing_secrets() {
    let mut rig = Rig::new();
    let path = rig.path("/export.json");
    let file = path.to_str().unwrap();
    let port = reserve_port();

    rig.write("/etc/plinth/alerts", "# pager\nhttp://127.0.0.1:9/hunter2\n");
    rig.run(&["config", "set", "web", &port.to_string()]);
    rig.start(&[]);
    assert!(TcpStream::connect(("127.0.0.1", port)).is_ok());
    assert!(text(&rig.try_run(&["config", "set", "web", "192.0.2.1:80"])).contains("belongs to one node"));

    rig.run(&["config", "export", file]);
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    rig.run(&["config", "unset", "web"]);
    rig.write("/etc/plinth/alerts", "# pager\n");
    wait_for_value("the web UI to stop", || TcpStream::connect(("127.0.0.1", port)).err());

    let mut invalid: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    invalid["sections"]["client-keys"]["web"] = json!({ "version": 1, "key": "hunter2" });
    rig.write("/invalid.json", &invalid.to_string());
    let refused = text(&rig.try_run(&["config", "apply", rig.path("/invalid.json").to_str().unwrap()]));
    let planned = rig.run(&["config", "apply", "--dry-run", file]);
    assert!(
        refused.contains("client-keys/web: expected") && planned.contains("add     settings/web"),
        "{refused}{planned}"
    );
    assert_eq!(rig.json(&["config", "show"])["settings"]["web"], Value::Null);

    let exported = fs::read_to_string(&path).unwrap();
    rig.write("/export.json", &exported.replace("\"settings\": {", "\"settings\": {}, \"settings\": {"));
    assert!(text(&rig.try_run(&["config", "apply", file])).contains("\"settings\" appears twice at line"));

    rig.write("/export.json", &format!("\u{feff}{}", exported.replace('\n', "\r\n")));
    let applied = rig.run(&["config", "apply", file]);
    assert!(applied.contains("add     alerts/") && ![refused, planned, applied].concat().contains("hunter2"));
    wait_for_value("the web UI", || TcpStream::connect(("127.0.0.1", port)).ok());
    wait_for_value("the alerts", || {
        fs::read_to_string(rig.path("/etc/plinth/alerts"))
            .ok()
            .filter(|text| text.starts_with("# pager\nhttp"))
    });
}

#[test]
fn client_key_reaches_a_node_that_was_down_and_its_deletion_is_not_undone() {
    let port = reserve_port();
    let node = |id| format!("<clusternode name='{}' nodeid='{id}'/>", node_address(port, id));
    let conf = format!(
        "<cluster name='san' config_version='1'><cman port='{port}'/><fence_daemon clean_start='1'/>\
         <clusternodes>{}</clusternodes></cluster>",
        [1, 2, 3].map(node).concat()
    );

    let mut rigs = [1, 2, 3].map(|id| {
        let mut rig = Rig::new();
        rig.write("/etc/cluster/cluster.conf", &conf);
        rig.write("/etc/cluster/nodename", &node_address(port, id).to_string());
        rig.write("/etc/cluster/key", &KEY.to_uppercase());
        rig.start(&WITNESS);
        rig
    });
    let wait_for_key = |rig: &Rig, key: Option<&str>| {
        wait_for_value("the key", || {
            (fs::read_to_string(rig.path(KEY_FILE)).ok().as_deref() == key).then_some(())
        });
    };

    rigs[0].write(KEY_FILE, KEY);
    rigs.iter().for_each(|rig| wait_for_key(rig, Some(KEY)));

    rigs[2].stop_with_signal("TERM");
    fs::remove_file(rigs[1].path(KEY_FILE)).unwrap();
    wait_for_key(&rigs[0], None);
    rigs[1].stop_with_signal("TERM");

    rigs[2].start(&WITNESS);
    rigs[1].start(&WITNESS);
    wait_for_key(&rigs[2], None);
    assert_eq!(rigs[2].json(&["config", "export", "-"])["sections"]["client-keys"], json!({}));
}
