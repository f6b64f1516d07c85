//! Tests alerts, the support bundle, the HTTP processes and the demo.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;

use serde_json::{Value, json};
use testkit::wait::wait_for_value;

use crate::browser::{Browser, PASSWORD};
use crate::rig::{Rig, text, tool};

#[test]
fn script_is_alerted_when_a_problem_starts_and_ends() {
    let mut rig = Rig::new();
    let script = rig.path("/script");
    let log = rig.path("/alerts");
    let key = rig.path("/etc/cluster/keys/short");

    rig.write("/source", &format!("#!/bin/sh\ncat >> {}\n", log.display()));
    tool("install", &[rig.path("/source").to_str().unwrap(), script.to_str().unwrap()]);
    rig.write("/etc/plinth/alerts", &format!("\u{feff}# pager\r\nhunter2\r\n{}\r\n", script.display()));
    rig.write("/etc/cluster/keys/short", "short");
    rig.start(&["--witness", "127.0.0.1:0"]);

    let wait_for_alert = |field: &str| {
        wait_for_value(field, || {
            let mut alerts = serde_json::Deserializer::from_reader(fs::File::open(&log).ok()?)
                .into_iter::<Value>()
                .map_while(Result::ok);
            alerts.find(|alert| alert[field].to_string().contains("keys/short"))
        })
    };

    wait_for_alert("raised");
    fs::remove_file(key).unwrap();
    rig.signal("HUP");
    assert_eq!(wait_for_alert("cleared")["problems"], json!([]));

    let status = text(&rig.try_run(&["status"]));
    assert!(status.contains("/etc/plinth/alerts:2: expected") && !status.contains("hunter2"), "{status}");
}

#[test]
fn rejected_webhook_is_reported_without_its_url() {
    let rig = Rig::new();
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    rig.write("/etc/plinth/alerts", &format!("http://{}/hunter2\n", server.local_addr().unwrap()));

    let receiver = std::thread::spawn(move || {
        let mut socket = server.accept().unwrap().0;
        let mut request = Vec::new();
        BufReader::new(socket.try_clone().unwrap().take(4096)).read_until(b'}', &mut request).unwrap();
        socket.write_all(b"HTTP/1.1 500 No\r\nContent-Length: 0\r\n\r\n").unwrap();

        String::from_utf8(request).unwrap()
    });

    let output = text(&rig.try_run(&["test-alert"]));
    assert!(output.contains("HTTP status 500") && !output.contains("hunter2"), "{output}");

    let request = receiver.join().unwrap();
    assert!(request.starts_with("POST /hunter2 ") && request.contains(r#""event":"test""#), "{request}");
}

#[test]
fn support_bundle_has_the_configuration_but_no_secret() {
    let mut rig = Rig::new();
    rig.write(
        "/etc/tgt/targets.conf",
        "# was hunter2\n<target iqn.2001-04.com.example:t>\nincominguser ann hunter2hunter2\n</target>\n",
    );

    rig.start(&[]);
    rig.write(
        "/etc/drbd.d/r0.res",
        "resource r0 { net { shared-secret \"a # hunter2\"; shared-secret hunter2 ; } }\n",
    );

    rig.write("/etc/cluster/key", "hunter2");
    rig.write(
        "/etc/cluster/cluster.conf",
        r#"<cluster name="c" config_version="1"><!-- hunter2 --><fencedevices><fencedevice name="f" agent="fence_apc" pin="hunter2"/></fencedevices>
        <webusers><webuser name="ann" password_hash="hunter2"/></webusers><rm><primitive id="p"><params dsn="hunter2"/></primitive></rm></cluster>"#,
    );

    let bundle = rig.path("/bundle.tar.gz");
    let command = ["support-bundle", bundle.to_str().unwrap()];
    rig.run(&command);
    assert!(!rig.try_run(&command).status.success(), "an existing file was replaced");

    let contents = tool("tar", &["-xzOf", command[1]]);
    assert!(
        ["fence_apc", "resource r0", "incominguser ann", "uptime_s"]
            .iter()
            .all(|part| contents.contains(part)),
        "{contents}"
    );
    assert!(!contents.contains("hunter2"), "{contents}");
}

#[test]
fn http_process_has_no_privileges_and_is_replaced_needs_root() {
    let mut rig = Rig::new();
    web::users::set(&base::Root::new(rig.root.dir()), "ann", PASSWORD, None).unwrap();
    rig.start(&["--web", "0"]);

    let admin = Browser::new(rig.json(&["web"])["url"].as_str().unwrap()).login("ann");
    let parent = format!("PPid:\t{}\n", rig.json(&["status"])["pid"]);
    let find_server = || {
        fs::read_dir("/proc").unwrap().flatten().find_map(|process| {
            let read = |name| fs::read_to_string(process.path().join(name)).ok();
            let status = read("status").filter(|status| status.contains(&parent))?;
            read("cmdline")?
                .contains("web-server")
                .then(|| (process.file_name().into_string().unwrap(), status))
        })
    };

    let (pid, status) = find_server().unwrap();
    assert!(
        ["Uid:\t65534\t65534\t65534", "CapPrm:\t0000000000000000", "NoNewPrivs:\t1"]
            .iter()
            .all(|line| status.contains(line)),
        "{status}"
    );

    tool("kill", &["-KILL", &pid]);
    wait_for_value("another process", || find_server().filter(|(new, _)| *new != pid));

    let delete =
        json!({ "kind": "configure", "version": 1, "object": "service", "name": "web", "content": null });
    assert_eq!(
        [admin.get("session"), admin.get("configuration"), admin.post("plan", &delete)]
            .map(|reply| reply.status),
        [200, 403, 403]
    );
}

/// This is one test, because two demos that start together choose the same port for the web UI.
#[test]
fn demo_serves_its_disks_again_after_a_restart_and_scans_no_device_of_the_host() {
    let mut rig = Rig::new();
    for _ in 0..2 {
        let log = fs::File::create(rig.path("log")).unwrap();
        let port = rig.port.to_string();
        let mut demo = rig.command(&["demo", "--port", &port, "--dir", rig.root.dir().to_str().unwrap()]);
        rig.adopt(demo.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap());
        wait_for_value("the welcome message", || rig.log().contains("user admin, password").then_some(()));

        for target in ["tank", "disk1"] {
            let url = format!("iscsi://127.0.0.1:{port}/iqn.2026-01.com.example:{target}/1");
            assert_eq!(
                rig.run(&[
                    "iscsi",
                    "read",
                    "--initiator",
                    "iqn.2026-01.com.example:demo",
                    &url,
                    "--length",
                    "512"
                ])
                .len(),
                512
            );
        }

        assert_eq!(text(&rig.try_run(&["lvmconfig", "devices/scan"])).trim(), "scan=[]");
        for command in [&["disk", "list", "--json"][..], &["pvs", "--all"]] {
            let output = rig.try_run(command);
            assert!(output.status.success() && !text(&output).contains("/dev/"), "{}", text(&output));
        }

        assert_eq!(rig.stop_with_signal("TERM"), Some(0));
    }
}

#[test]
fn errors_do_not_repeat_the_password_of_a_url() {
    let mut rig = Rig::new();
    rig.start(&[]);

    for command in [
        "volume list --api https://ann:hunter2@127.0.0.1:1",
        "volume list --api http://ann:hunter2@127.0.0.1:1 --json",
        "remote add nbd://ann:hunter2@127.0.0.1:1/a",
        "iscsi info iscsi://ann%hunter2@127.0.0.1:port/iqn.a/1",
        "iscsi read iscsi://127.0.0.1:1/iqn.a/1?target_password=hunter2",
        "volume list --api ann:hunter2@127.0.0.1:1",
        "pool create tank --json --disk iscsi://ann%hunter2@127.0.0.1:1/iqn.a/1",
        "attach --backend iscsi://ann%hunter2@127.0.0.1/iqn.a/1",
    ] {
        let output = rig.try_run(&Vec::from_iter(command.split(' ')));

        assert!(!output.status.success(), "{command}");
        assert!(!format!("{output:?}").contains("hunter2"), "{output:?}");
    }

    rig.write(
        "/etc/tgt/targets.conf",
        "<target iqn.2001-04.com.example:t>\nbacking-store iscsi://ann%hunter2@a/b/1\n</target>\n",
    );
    assert!(!rig.try_run(&["reload"]).status.success());
    assert!(!format!("{:?}", rig.try_run(&["status"])).contains("hunter2"));
}
