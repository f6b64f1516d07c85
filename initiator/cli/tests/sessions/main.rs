//! Compares `iscsiadm`'s session commands, call by call, with the stock tool's output. A mock node daemon answers the requests.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used)]

mod client_programs;
mod mock_daemon;

use base::Root;
use initiator_engine::local::startup::{RecordSessionKey, StartupRecord, startup_records};
use mock_daemon::{Fixture, GOLDENS};

/// Masks host numbers, because Plinth uses session IDs while the stock tool prints the kernel's numbers.
fn without_hosts(text: &str) -> String {
    let line = |l: &str| match l.trim_start() {
        t if t.starts_with("Host Number: ") => "\t\tHost Number: N\tState: running\n".to_owned(),
        t if t.starts_with("scsi") => format!("\t\tscsiN {}\n", t.split_once(' ').unwrap().1),
        _ => format!("{l}\n"),
    };
    text.lines().map(line).collect()
}

#[test]
fn output_matches_stock_iscsiadm() {
    let fixture = Fixture::new();
    fixture.set_discovered_targets(&[
        ("iqn.2020-01.com.example:a", "127.0.0.1"),
        ("iqn.2020-01.com.example:b", "127.0.0.1"),
    ]);

    let mut calls = 0;
    for call in GOLDENS.split("\n$ ").skip(1) {
        let (line, rest) = call.split_once('\n').unwrap();
        let part = |mark: &str| -> String {
            let lines = rest.lines().filter_map(|l| l.strip_prefix(mark));
            lines.map(|l| format!("{}\n", l.strip_prefix(' ').unwrap_or(l))).collect()
        };

        let (actual_code, out, err) = fixture.run(line);
        if rest.starts_with('?') {
            continue;
        }

        let code: i32 = part("=").trim().parse().unwrap();
        assert_eq!(without_hosts(&out), without_hosts(&part("|")), "{line}\n{err}");
        assert_eq!((actual_code, err), (code, part("!")), "{line}");

        calls += 1;
    }

    assert!(calls > 60, "{calls}");
}

#[test]
fn hostile_target_names_cannot_escape_the_database_directory() {
    let fixture = Fixture::new();
    let long = format!("iqn.2020-01.com.example:{}", "x".repeat(300));
    fixture.set_discovered_targets(&[
        ("iqn.2020-01.com.example:../../../../up", "10.0.0.1"),
        ("iqn.2020-01.com.example:good", "../../up"),
        ("..", "10.0.0.1"),
        (&long, "10.0.0.1"),
        ("iqn.2020-01.com.example:a\nnode.startup = automatic", "10.0.0.1"),
        ("iqn.2020-01.com.example:good", "10.0.0.1"),
    ]);

    let (code, out, err) = fixture.run("-m discovery -t st -p 10.0.0.1");
    assert_eq!((code, out.as_str()), (0, "10.0.0.1:3260,1 iqn.2020-01.com.example:good\n"), "{err}");
    assert_eq!(err.matches("skipping target").count(), 5, "{err}");

    let nodes = std::fs::read_dir(fixture.dir.path().join("etc/iscsi/nodes")).unwrap();
    assert_eq!(nodes.count(), 1);
    assert_eq!(std::fs::read_dir(fixture.dir.path()).unwrap().count(), 2, "only etc and run may exist");
}

#[test]
fn discovery_keeps_the_chap_settings_of_a_record() {
    let fixture = Fixture::new();
    let record = "-m node -T iqn.2020-01.com.example:a -p 10.0.0.1";
    fixture.set_discovered_targets(&[("iqn.2020-01.com.example:a", "10.0.0.1")]);

    assert_eq!(fixture.run(&format!("{record} -o new")).0, 0);
    for (name, value) in [("authmethod", "CHAP"), ("username", "web"), ("password", "the-first-secret")] {
        assert_eq!(fixture.run(&format!("{record} -o update -n node.session.auth.{name} -v {value}")).0, 0);
    }

    // The first discovery adds the portal group tag, and the second one updates the record.
    for _ in 0..2 {
        assert_eq!(fixture.run("-m discovery -t st -p 10.0.0.1").0, 0);

        let (_, shown, _) = fixture.run(&format!("{record} --show"));
        assert!(
            shown.contains("authmethod = CHAP") && shown.contains("password = the-first-secret"),
            "{shown}"
        );
    }
}

#[test]
fn adopted_session_makes_its_record_select_the_kernel() {
    let fixture = Fixture::new();
    let root = Root::new(fixture.dir.path());
    let key = |host: &str| RecordSessionKey {
        target: "iqn.2020-01.com.example:a".to_owned(),
        host: host.to_owned(),
        port: 3260,
        iface: "default".to_owned(),
        qualifier: 0,
    };

    let hosts = ["10.0.0.1", "10.0.0.2"];
    for host in hosts {
        assert_eq!(fixture.run(&format!("-m node -T iqn.2020-01.com.example:a -p {host} -o new")).0, 0);
    }

    key(hosts[0]).select_kernel_path(&root).unwrap();
    assert_eq!(hosts.map(|host| key(host).read(&root).unwrap().unwrap().uses_kernel), [true, false]);
}

#[test]
fn corrupt_record_does_not_affect_other_records() {
    let fixture = Fixture::new();
    for target in ["a", "b"] {
        let line = format!("-m node -T iqn.2020-01.com.example:{target} -p 10.0.2.2,1 -o new");
        assert_eq!(fixture.run(&line).0, 0);
    }

    let path = fixture.dir.path().join("etc/iscsi/nodes/iqn.2020-01.com.example:a/10.0.2.2,3260,1/default");
    let text = std::fs::read_to_string(&path).unwrap().replace("startup = manual", "startup = sometimes");
    std::fs::write(&path, &text).unwrap();

    let (code, out, err) = fixture.run("-m node");
    assert_eq!((code, out.as_str()), (6, "10.0.2.2:3260,1 iqn.2020-01.com.example:b\n"));
    assert!(
        err.contains("10.0.2.2,3260,1/default: line 4: invalid value \"sometimes\" for node.startup"),
        "{err}"
    );

    // A failed update leaves the record unchanged, and a broken record can be deleted.
    assert_eq!(fixture.run("-m node -T iqn.2020-01.com.example:a -o update -n node.startup -v manual").0, 6);
    assert_eq!(std::fs::read_to_string(&path).unwrap(), text);
    assert_eq!(fixture.run("-m node -T iqn.2020-01.com.example:a -o delete").0, 0);
    assert_eq!(fixture.run("-m node").0, 0);
    assert!(
        !path.exists()
            && !fixture
                .dir
                .path()
                .join("etc/iscsi/static/iqn.2020-01.com.example:a,10.0.2.2,3260,1,default")
                .is_symlink()
    );
}

#[test]
fn without_a_daemon_there_are_no_sessions_and_no_logins() {
    let mut fixture = Fixture::new();
    fixture.server = None;
    assert_eq!(fixture.run("-m session"), (21, String::new(), "iscsiadm: No active sessions.\n".into()));
    assert_eq!(fixture.run("-m node -T iqn.2020-01.com.example:a -p 10.0.2.2,1 -o new").0, 0);

    let (code, out, err) = fixture.run("-m node -l");
    assert_eq!(code, 20);
    assert!(out.starts_with("Logging in to [iface: default, target: iqn.2020-01.com.example:a,"), "{out}");
    assert!(
        err.contains("(20 - could not connect to iscsid)") && err.contains("start it with `plinthd`"),
        "{err}"
    );

    let (code, _, err) = fixture.run("-m discovery -t st -p 10.0.2.2");
    assert!(code == 20 && err.contains("start it with `plinthd`"), "{err}");
}

#[test]
fn automatic_startup_sessions_are_listed_for_the_daemon() {
    let fixture = Fixture::new();
    let root = Root::new(fixture.dir.path());
    assert!(startup_records(&root, &[]).unwrap().is_empty());
    for (target, set) in [
        ("auto", "node.startup -v automatic -n node.session.nr_sessions -v 2"),
        ("boot", "node.conn[0].startup -v onboot -n node.plinth.attach -v No"),
        ("manual", "node.startup -v manual"),
        ("wrong", "node.startup -v automatic -n node.session.auth.authmethod -v CHAP"),
    ] {
        let node = format!("-m node -T iqn.2020-01.com.example:{target}");
        assert_eq!(fixture.run(&format!("{node} -p 10.0.2.2,1 -o new")).0, 0);
        assert_eq!(fixture.run(&format!("{node} -o update -n {set}")).0, 0);
    }
    let all = startup_records(&root, &[]).unwrap();
    let [auto, boot, wrong] = all.as_slice() else { panic!("{all:?}") };
    let qualifiers = |w: &StartupRecord| -> Vec<(u16, bool)> {
        w.logins.as_ref().unwrap().iter().map(|l| (l.connect.qualifier, l.attach)).collect()
    };
    assert_eq!(qualifiers(auto), [(0, true), (1, true)]);
    assert_eq!(qualifiers(boot), [(0, false)]);
    assert!(wrong.logins.as_ref().unwrap_err().message.contains("node.session.auth.username"));
    assert_eq!(wrong.record, "iqn.2020-01.com.example:wrong at 10.0.2.2:3260 via iface default");

    // Sessions that existed when the daemon exited are restored, unless their record was deleted.
    let left = ["manual", "deleted"].map(|target| RecordSessionKey {
        target: format!("iqn.2020-01.com.example:{target}"),
        host: "10.0.2.2".into(),
        port: 3260,
        iface: "default".into(),
        qualifier: 0,
    });
    let with = startup_records(&root, &left).unwrap();
    let added: Vec<&str> =
        with.iter().map(|w| &*w.record).filter(|r| all.iter().all(|w| w.record != *r)).collect();
    assert_eq!(added, ["iqn.2020-01.com.example:manual at 10.0.2.2:3260 via iface default"]);
}

#[test]
fn empty_record_is_reported_and_does_not_block_commands() {
    let fixture = Fixture::new();
    for target in ["a", "b"] {
        let line = format!("-m node -T iqn.2020-01.com.example:{target} -p 10.0.2.2,1 -o new");
        assert_eq!(fixture.run(&line).0, 0);
    }

    let path = fixture.dir.path().join("etc/iscsi/nodes/iqn.2020-01.com.example:a/10.0.2.2,3260,1/default");

    // Depending on the file system, a power loss leaves the file empty or filled with zeroes.
    for left in [&b""[..], &[0; 4096]] {
        std::fs::write(&path, left).unwrap();
        let both = "10.0.2.2:3260,1 iqn.2020-01.com.example:a\n10.0.2.2:3260,1 iqn.2020-01.com.example:b\n";
        assert_eq!(fixture.run("-m node"), (0, both.into(), String::new()));
    }

    let (code, _, err) = fixture.run("-m node -T iqn.2020-01.com.example:a -l");
    assert!(code == 0 && err.contains("1/default: the record is empty"), "{err}");
    assert_eq!(fixture.run("-m node -T iqn.2020-01.com.example:a -u").0, 0);
    assert_eq!(fixture.run("-m node -T iqn.2020-01.com.example:a -o delete").0, 0);
    assert!(!path.exists());
}

#[test]
fn hand_edited_config_files_are_accepted() {
    let fixture = Fixture::new();
    let file = |name: &str| fixture.dir.path().join("etc/iscsi").join(name);
    let discover = || fixture.run("-m discovery -t st -p 10.0.2.2");
    fixture.set_discovered_targets(&[("iqn.2020-01.com.example:a", "10.0.2.2")]);

    let text = "\u{feff}node.startup = Automatic\r\nnode.session.auth.username =\r\nnode.starup = manual\r\n";
    std::fs::write(file("iscsid.conf"), text).unwrap();

    let (code, _, err) = discover();
    assert!(code == 0 && err.contains("iscsid.conf: line 3: unknown setting node.starup;"), "{err}");
    assert!(fixture.run("-m node -T iqn.2020-01.com.example:a").1.contains("\nnode.startup = automatic\n"));

    let wide: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    std::fs::write(file("iscsid.conf"), wide).unwrap();

    let (code, _, err) = discover();
    assert!(code == 0 && err.contains("iscsid.conf: line 3: unknown setting node.starup;"), "{err}");

    std::fs::write(file("iscsid.conf"), b"# f\xfcr alle\nnode.session.auth.password = b\xfcro\n").unwrap();
    let (code, _, err) = discover();
    assert!(code == 6 && err.contains("iscsid.conf: line 2: the line is not valid UTF-8"), "{err}");

    std::fs::write(file("iscsid.conf"), "").unwrap();
    std::fs::write(file("initiatorname.iscsi"), "# this host\nGenerateName=yes\n").unwrap();
    assert_eq!(discover().0, 0);

    let generated = std::fs::read_to_string(file("initiatorname.iscsi")).unwrap();
    assert!(generated.starts_with("# this host\nInitiatorName=iqn.2016-04.com.open-iscsi:"), "{generated}");
    assert_eq!(discover().0, 0);
    assert_eq!(std::fs::read_to_string(file("initiatorname.iscsi")).unwrap(), generated);
}
