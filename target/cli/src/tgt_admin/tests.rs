use std::path::Path;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use target_config::backend::{Account, ConnectionView, Secret, SessionView};
use target_config::batch::Batch;
use target_config::fake_backend::FakeBackend;
use target_config::{ControlState, SavedState};
use target_engine::mgmt_socket::{MgmtSocket, path};

use super::*;

struct TestDaemonState {
    control: ControlState,
    backend: FakeBackend,
    log: Vec<MgmtRequest>,
}

/// A daemon without an engine, in its own root directory.
struct TestDaemon {
    test_dir: world::TestDir,
    state: Arc<Mutex<TestDaemonState>>,
    thread: Option<JoinHandle<()>>,
}

impl TestDaemon {
    fn new() -> Self {
        let test_dir = world::TestDir::new();
        let root = test_dir.root().clone();
        let socket = MgmtSocket::bind(&path(&root, None, 0)).unwrap();

        let mut state = TestDaemonState {
            control: ControlState::new([9; 16]),
            backend: FakeBackend::default(),
            log: Vec::new(),
        };

        state.control.set_daemon_pid(std::process::id());
        state.control.start_driver_options("portal=127.0.0.1:3260", &mut state.backend).unwrap();

        let state = Arc::new(Mutex::new(state));
        let shared = state.clone();
        let thread = std::thread::spawn(move || {
            let mut apply = |r: MgmtRequest| {
                let mut state = shared.lock().unwrap();
                let TestDaemonState { control, backend, log } = &mut *state;
                let outcome = control.apply(&r, backend);
                let batch = r.payload.strip_prefix("batch ").map(serde_json::from_str::<Batch>);
                match batch {
                    Some(batch) => log.extend(batch.unwrap().groups.into_iter().flatten()),
                    None => log.push(r.clone()),
                }

                let end = r.payload == "end";
                (outcome.response, end)
            };
            while !socket.serve_one(&mut apply).unwrap() {}
        });

        let daemon = TestDaemon { test_dir, state, thread: Some(thread) };
        for name in ["a", "b", "c"] {
            std::fs::write(daemon.file(name), "x").unwrap();
        }
        daemon
    }

    fn file(&self, name: &str) -> String {
        self.test_dir.dir().join(name).display().to_string()
    }

    fn admin(&self, line: &str) -> (i32, String, String) {
        self.admin_for(line, None)
    }

    /// Runs tgt-admin as systemd would for the service whose main process is `main_pid`.
    fn admin_for(&self, line: &str, main_pid: Option<u32>) -> (i32, String, String) {
        let mut args = vec!["tgt-admin".to_owned()];
        args.extend(line.split_whitespace().map(str::to_owned));
        Terminal::capture(self.test_dir.root(), "", |t| {
            t.variables.extend(main_pid.map(|pid| ("MAINPID".to_owned(), pid.to_string())));
            run(&args, t)
        })
    }

    /// Writes targets.conf; `@` stands for the directory with the files.
    fn conf(&self, text: &str) {
        self.test_dir.write_file(
            "etc/tgt/targets.conf",
            text.replace('@', &self.test_dir.dir().display().to_string()),
        );
    }

    fn apply(&self, text: &str, line: &str) {
        self.conf(text);
        let (code, out, err) = self.admin(line);
        assert_eq!((code, out.as_str(), err.as_str()), (0, "", ""), "{text}");
    }

    fn saved(&self) -> SavedState {
        self.state.lock().unwrap().control.saved()
    }

    /// Returns the modifying requests since the last call.
    fn changes(&self) -> Vec<(Option<Mode>, Option<Op>, String)> {
        let log = std::mem::take(&mut self.state.lock().unwrap().log);
        let is_query = |r: &MgmtRequest| matches!(Op::from_wire(r.op), Some(Op::Show | Op::Plinth));
        let short = |r: MgmtRequest| (Mode::from_wire(r.mode), Op::from_wire(r.op), r.payload);
        log.into_iter().filter(|r| !is_query(r)).map(short).collect()
    }

    fn tgtadm(&self, mode: Mode, op: Op, tid: i32, lun: u64, payload: &str) {
        let client = SocketClient { socket: path(self.test_dir.root(), None, 0) };
        let r = MgmtRequest { tid, lun, payload: payload.into(), ..MgmtRequest::new(mode, op) };
        assert!(matches!(client.send_request(&r), Ok(ClientReply::Text(_))), "{payload}");
    }

    fn names(&self) -> Vec<String> {
        self.saved().targets.into_iter().map(|t| t.name).collect()
    }

    fn add_session(&self, tid: i32) {
        let address = "10.0.0.1".parse().unwrap();
        let connections = vec![ConnectionView {
            cid: 0,
            address,
            local: (address, 3260).into(),
            account: Some(Account { user: "u1".into(), password: Secret("p1".into()) }),
            stats: Default::default(),
        }];

        let session = SessionView {
            sid: 1,
            initiator: "iqn.i".into(),
            alias: None,
            cluster: None,
            connections,
            negotiated: Vec::new(),
        };

        self.state.lock().unwrap().backend.sessions.insert(tid, vec![session]);
    }
}

impl Drop for TestDaemon {
    fn drop(&mut self) {
        let client = SocketClient { socket: path(self.test_dir.root(), None, 0) };
        let end = MgmtRequest { payload: "end".into(), ..MgmtRequest::new(Mode::Target, Op::Show) };
        let _ = client.send_request(&end);

        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

const FULL_CONFIG: &str = "
incomingdiscoveryuser disc dpass
<target iqn.z>
    backing-store @/b
    backing-store @/a
    incominguser u1 p1
    outgoinguser u2 p2
    initiator-address 10.0.0.0/8
    initiator-name iqn.i
    MaxBurstLength 4096
    HeaderDigest CRC32C,None
    nop_interval 7
    write-cache off
    state offline
</target>
<target iqn.a>
    <backing-store @/c>
        lun 7
        scsi_sn serial-1
        params removable=1,thin_provisioning=1
        bs-type aio
        block-size 4096
        iops_limit 100
    </backing-store>
    controller_tid 5
</target>
";

#[test]
fn execute_creates_targets_with_stock_tgt_admin_numbering() {
    let d = TestDaemon::new();
    d.apply(FULL_CONFIG, "-e");

    let saved = d.saved();
    let a = saved.target("iqn.a").unwrap();
    let z = saved.target("iqn.z").unwrap();
    assert_eq!((a.tid, z.tid), (5, 6));
    assert_eq!(a.acl.addresses, ["ALL"]);
    assert_eq!((a.luns[1].0.lun, a.luns[1].0.block_size, a.luns[1].0.limits.iops), (7, 4096, 100));
    assert!(a.luns[1].0.thin_provisioning && a.luns[1].0.removable && a.luns[1].0.scsi_sn == "serial-1");

    let paths: Vec<_> = z.luns.iter().map(|l| (l.0.lun, l.0.path.clone())).collect();
    assert_eq!(paths, [(0, None), (1, Some(d.file("a"))), (2, Some(d.file("b")))]);
    assert_eq!((z.acl.addresses.len(), z.acl.names.len(), z.ready), (1, 1, false));
    assert_eq!(z.bindings.outgoing.as_deref(), Some("u2"));
    assert_eq!(saved.discovery.incoming, ["disc"]);

    d.changes();
    d.apply(FULL_CONFIG, "-e");
    assert_eq!(d.changes(), [], "a second run must change nothing");
}

#[test]
fn target_with_only_initiator_names_is_not_bound_to_all() {
    let d = TestDaemon::new();
    d.apply(
        "<target iqn.a>\ninitiator-name iqn.i\n</target>\n<target iqn.b>\ninitiator-address none\n</target>",
        "-e",
    );

    let saved = d.saved();
    assert!(saved.targets.iter().all(|t| t.acl.addresses.is_empty()), "{saved:?}");
}

#[test]
fn pretend_prints_stock_commands_and_changes_nothing() {
    let d = TestDaemon::new();
    d.conf(FULL_CONFIG);

    let (code, out, err) = d.admin("-e -p");
    assert_eq!((code, err.as_str()), (0, ""));

    let expected = [
        "tgtadm -C 0 --mode account --op new --user=disc --password=dpass".to_owned(),
        "tgtadm -C 0 --mode account --op bind --user=disc ".to_owned(),
        "# default-driver not defined, defaulting to iscsi.\n".to_owned(),
        "# Adding target: iqn.a".to_owned(),
        "tgtadm -C 0 --lld iscsi --op new --mode target --tid 5 -T iqn.a".to_owned(),
        format!(
            "tgtadm -C 0 --lld iscsi --op new --mode logicalunit --tid 5 --lun 7 -b \"{}\"  --bstype aio   --blocksize 4096",
            d.file("c")
        ),
        "tgtadm -C 0 --lld iscsi --op update --mode logicalunit --tid 5 --lun=7 --params scsi_sn=\"serial-1\"".to_owned(),
        "tgtadm -C 0 --lld iscsi --op update --mode logicalunit --tid 5 --lun=7 --params iops_limit=\"100\"".to_owned(),
        "# Write cache is enabled (default) for lun 7.".to_owned(),
        "tgtadm -C 0 --lld iscsi --op update --mode logicalunit --tid 5 --lun=7 --params \"removable=1,thin_provisioning=1\""
            .to_owned(),
        "tgtadm -C 0 --lld iscsi --op bind --mode target --tid 5 -I ALL".to_owned(),
        "# Adding target: iqn.z".to_owned(),
    ];

    assert!(out.starts_with(&(expected.join("\n") + "\n")), "{out}");
    assert!(d.changes().is_empty() && d.saved().targets.is_empty());
}

#[test]
fn update_applies_only_differences() {
    let d = TestDaemon::new();
    d.apply(FULL_CONFIG, "-e");
    d.add_session(5);
    d.add_session(6);
    d.changes();
    d.apply(FULL_CONFIG, "--update ALL");
    assert_eq!(d.changes(), []);

    let change = |from: &str, to: &str| {
        let before = d.saved();
        d.conf(&FULL_CONFIG.replace(from, to));

        let (code, out, err) = d.admin("--update ALL");
        assert_eq!((code, out.as_str()), (0, ""), "{err}");
        assert!(err.is_empty() || err.contains("its session stays open"), "{err}");

        let steps: Vec<_> = d.changes().into_iter().map(|(_, op, payload)| (op.unwrap(), payload)).collect();
        assert_ne!(d.saved(), before);

        d.conf(FULL_CONFIG);

        // Reverting needs `--force`, because whatever was added is now in use.
        assert_eq!(d.admin("--update ALL --force").0, 0);
        assert_eq!(d.saved().targets, before.targets);

        d.changes();
        steps
    };

    let one = |op, payload: &str| vec![(op, payload.to_owned())];
    assert_eq!(change("iops_limit 100", "iops_limit 5"), one(Op::Update, "targetOps iops_limit=5,"));
    assert_eq!(change("state offline", ""), one(Op::Update, "state=ready"));
    assert_eq!(change("MaxBurstLength 4096", ""), one(Op::Update, "MaxBurstLength=262144"));
    assert_eq!(
        change("10.0.0.0/8", "11.0.0.0/8"),
        [
            (Op::Bind, "initiator-address=11.0.0.0/8".to_owned()),
            (Op::Unbind, "initiator-address=10.0.0.0/8".to_owned()),
        ]
    );
    assert_eq!(
        change("u1 p1", "u1 other"),
        [
            (Op::Delete, "user=u1".to_owned()),
            (Op::New, "user=u1,password=other".to_owned()),
            (Op::Bind, "user=u1".to_owned()),
        ]
    );

    let added = change(
        "    backing-store @/b\n",
        "    backing-store @/b\n    <backing-store @/c>\n allow-in-use yes\n</backing-store>\n",
    );

    assert_eq!(added[0], (Op::New, format!("path={},bsopts=allow-in-use", d.file("c"))));
}

#[test]
fn disruptive_change_needs_force_and_does_not_block_other_changes() {
    let d = TestDaemon::new();
    d.apply(FULL_CONFIG, "-e");
    d.add_session(6);

    let before = d.saved();
    d.conf(
        &(FULL_CONFIG.replace("    backing-store @/b\n", "")
            + "<target iqn.new>\nbacking-store @/b\n</target>"),
    );

    let (code, _, err) = d.admin("--update ALL");
    assert!(code == 1 && err.contains("iqn.z) is in use, it won't be updated"), "{err}");
    assert_eq!(d.saved().target("iqn.z"), before.target("iqn.z"));
    assert_eq!(d.names(), ["iqn.a", "iqn.z", "iqn.new"]);
    assert_eq!(d.admin("--update ALL --force").0, 0);
    assert_eq!(d.saved().target("iqn.z").unwrap().luns.len(), 2);

    let (code, _, err) = d.admin("--delete iqn.z");
    assert!(code == 1 && err.contains("is in use, it won't be deleted"), "{err}");
    assert_eq!(d.admin("--delete iqn.z -f").0, 0);
    assert!(d.saved().target("iqn.z").is_none());
}

#[test]
fn reload_ends_the_session_of_a_removed_initiator() {
    let other_network = FULL_CONFIG.replace("10.0.0.0/8", "11.0.0.0/8");
    let with_refused_change = other_network.replace("    backing-store @/b\n", "");
    let without_target = "<target iqn.other>\n</target>".to_owned();

    for (conf, expected_code) in [(other_network, 0), (with_refused_change, 1), (without_target, 0)] {
        let d = TestDaemon::new();
        d.apply(FULL_CONFIG, "-e");
        d.add_session(6);
        d.conf(&conf);

        let root = d.test_dir.root();
        let reload =
            |t: &mut Terminal<'_>| run_invocation(TgtAdminOptions::reload(), root.join(CONF), None, t);
        let (code, _, err) = Terminal::capture(root, "", reload);

        assert_eq!(code, expected_code, "{err}");
        assert!(d.saved().target("iqn.z").is_none() || err.contains("its session was closed"), "{err}");
        assert_eq!(d.saved().target("iqn.z").is_none(), conf.contains("iqn.other"));
    }
}

#[test]
fn initiator_removed_from_config_keeps_session_until_force() {
    let d = TestDaemon::new();
    d.apply(FULL_CONFIG, "-e");
    d.add_session(6);
    d.conf(&FULL_CONFIG.replace("10.0.0.0/8", "11.0.0.0/8"));

    let (code, _, err) = d.admin("--update ALL");
    let warning =
        "tgt-admin: the login of iqn.i at 10.0.0.1 to iqn.z is no longer permitted: its session stays open";
    assert!(code == 0 && err.starts_with(warning), "{err}");

    let sessions = || d.state.lock().unwrap().backend.sessions.get(&6).map_or(0, Vec::len);
    assert_eq!((d.admin("--update iqn.a --force").2.as_str(), sessions()), ("", 1));
    assert!(d.admin("--update ALL --force").2.contains("its session was closed"));
    assert_eq!(sessions(), 0);
}

#[test]
fn failure_is_reported_and_affects_only_its_target() {
    let d = TestDaemon::new();
    d.apply(FULL_CONFIG, "-e");

    let before = d.saved();

    // Errors that tgt-admin detects in advance: a missing file, a file that another process has open, and conflicting passwords.
    let open = std::fs::File::open(d.file("c")).unwrap();
    let mut holder = std::process::Command::new("sleep").arg("60").stdin(open).spawn().unwrap();
    let other = "<target iqn.other>\nbacking-store @/a\nallow-in-use yes\n</target>\n";

    for (text, cause) in [
        (FULL_CONFIG.replace("backing-store @/b", "backing-store @/nosuch"), "No such file"),
        (
            FULL_CONFIG.replace("backing-store @/b", "backing-store @/b\n backing-store @/a2"),
            "a2: No such file",
        ),
        (FULL_CONFIG.replace("outgoinguser u2 p2", "outgoinguser u1 p2"), "u1 has a different password at"),
        (FULL_CONFIG.to_owned() + "<target iqn.n>\nbacking-store @/c\n</target>\n", "is used by"),
        // An error that only the daemon detects.
        (FULL_CONFIG.replace("backing-store @/a\n", "backing-store /dev/missing\n"), "/dev/missing"),
    ] {
        d.conf(&(text + other));
        let (code, _, err) = d.admin("--update ALL");
        assert!(code != 0 && err.contains(cause), "{cause}: {code} {err}");
        assert_eq!(d.names(), ["iqn.a", "iqn.z", "iqn.other"], "{cause}");
        assert_eq!(d.saved().targets[..2], before.targets[..], "{cause}");
        assert_eq!(d.admin("--update ALL --ignore-errors").0, 0, "{cause}");

        d.apply(FULL_CONFIG, "--update ALL");
        assert_eq!(d.saved().targets, before.targets);
    }

    d.apply(
        &("<target iqn.n>\nbacking-store @/c\n</target>".to_owned() + FULL_CONFIG),
        "--update iqn.n --force",
    );
    assert!(d.changes().iter().any(|(.., payload)| payload.ends_with("bsopts=allow-in-use")));

    holder.kill().unwrap();
    holder.wait().unwrap();

    // An invalid line outside any target may affect all targets.
    d.conf(&("zork 1\n".to_owned() + FULL_CONFIG));
    d.changes();
    assert!(d.admin("--update ALL").2.contains("unknown or misplaced option zork"));
    assert_eq!(d.changes(), []);
}

#[test]
fn execute_creates_valid_targets_and_reports_invalid_ones() {
    let d = TestDaemon::new();
    let bad = "<target iqn.b>\nbacking-store @/nosuch\n</target>\n<target iqn.c>\nbacking-store /dev/missing\n</target>";
    d.conf(&(FULL_CONFIG.to_owned() + bad));

    let (code, out, err) = d.admin("-e");
    assert_eq!(code, 22, "{out}{err}");
    assert!(err.contains("nosuch: No such file") && err.contains("iqn.c: nothing was changed"), "{err}");
    assert_eq!(d.names(), ["iqn.a", "iqn.z"]);

    // If this command fails, systemd stops the daemon with all its targets.
    let me = std::process::id();
    assert_eq!(d.admin_for("-e", Some(me)).0, 0);
    assert_eq!(d.admin_for("-e", Some(me + 1)).0, 22);
    assert_eq!(d.admin("--delete ALL").0, 0);

    d.conf(bad);
    assert_eq!(d.admin_for("-e", Some(me)).0, 22, "the error must not be masked if no target is running");

    d.conf(&("ignore-errors yes\n".to_owned() + bad));
    assert_eq!(d.admin("-e").0, 0);
}

#[test]
fn new_target_does_not_displace_target_with_same_tid() {
    let d = TestDaemon::new();
    d.tgtadm(Mode::Target, Op::New, 3, 0, "targetname=iqn.hand");

    let text = "<target iqn.a>\nbacking-store @/a\n</target>\n";
    d.apply(text, "-e");

    let saved = d.saved();
    for (tid, owner) in [(3, "iqn.hand"), (4, "iqn.a")] {
        d.conf(&format!("{text}<target iqn.new>\ncontroller_tid {tid}\nbacking-store @/b\n</target>"));
        for line in ["-e", "--update ALL", "--update iqn.new"] {
            let (code, _, err) = d.admin(line);
            assert!(
                code == 1 && err.contains(&format!("is already used by the running target {owner}")),
                "{line}: {err}"
            );
            assert_eq!(d.saved(), saved, "{line}");
        }
    }

    // Two targets can swap their IDs.
    let numbers = |a, b| {
        format!(
            "<target iqn.a>\ncontroller_tid {a}\n</target>\n<target iqn.b>\ncontroller_tid {b}\n</target>"
        )
    };

    d.apply(&numbers(7, 8), "--update ALL");
    d.apply(&numbers(8, 7), "--update ALL");

    let saved = d.saved();
    assert_eq!((saved.target("iqn.a").unwrap().tid, saved.target("iqn.b").unwrap().tid), (8, 7));
}

#[test]
fn targets_created_by_tgtadm_are_not_managed_by_config_file() {
    let d = TestDaemon::new();
    d.tgtadm(Mode::Target, Op::New, 1, 0, "targetname=iqn.hand");

    let one = "<target iqn.a>\n</target>\n";
    d.apply(&(one.to_owned() + "<target iqn.b>\n</target>"), "-e");

    for (text, line, left) in [
        ("# nothing", "-e", &["iqn.hand", "iqn.a", "iqn.b"][..]),
        (one, "-e", &["iqn.hand", "iqn.a"]),
        ("# nothing", "--update ALL", &["iqn.hand"]),
        // Once the file has named a target, the file manages it.
        ("<target iqn.hand>\n</target>", "--update ALL", &["iqn.hand"]),
        (one, "--update ALL", &["iqn.a"]),
    ] {
        d.apply(text, line);
        assert_eq!(d.names(), left, "{text} {line}");
    }

    d.tgtadm(Mode::Target, Op::New, 1, 0, "targetname=iqn.hand");

    // This is tgt's idiom for "remove all targets", which every stop script uses.
    d.state.lock().unwrap().control.persists(true, 0);
    let (code, _, err) = d.admin("--update ALL -c /dev/null -f");
    assert!(code == 0 && err.contains("--persist keeps its targets") && d.names().len() == 2, "{err}");

    d.state.lock().unwrap().control.persists(false, 0);
    assert_eq!(d.admin("--update ALL -c /dev/null -f"), (0, String::new(), String::new()));
    assert!(d.names().is_empty());
}

#[test]
fn concurrent_updates_all_take_effect() {
    let d = TestDaemon::new();
    let names: Vec<_> = (0..8).map(|n| format!("iqn.{n}")).collect();
    d.conf(
        &names
            .iter()
            .map(|n| format!("<target {n}>\nincominguser shared p\n</target>\n"))
            .collect::<String>(),
    );

    std::thread::scope(|scope| {
        for name in &names {
            let d = &d;
            scope.spawn(move || assert_eq!(d.admin(&format!("--update {name}")).0, 0, "{name}"));
        }
    });

    let mut made = d.names();
    made.sort();
    assert_eq!(made, names);
    assert!(d.saved().targets.iter().all(|t| t.bindings.incoming == ["shared"]));
}

#[test]
fn concurrent_updates_keep_created_files() {
    let d = TestDaemon::new();
    for round in 0..10 {
        let file = format!("{round}.img");
        let store = format!("<backing-store made/{file}>\ncreate 1M\n</backing-store>");
        d.conf(&format!("<target iqn.{round}>\n{store}\n</target>"));

        std::thread::scope(|scope| {
            let update = || assert_eq!(d.admin("--update ALL"), (0, String::new(), String::new()));
            for _ in 0..3 {
                drop(scope.spawn(update));
            }
        });
        assert_eq!(d.names(), [format!("iqn.{round}")]);
        assert!(d.test_dir.dir().join("etc/tgt/made").join(file).exists(), "round {round}");
    }
}

#[test]
fn update_applies_serial_numbers_from_config_file() {
    let d = TestDaemon::new();
    let text =
        "<target iqn.a>\n<backing-store @/a>\nscsi_id MYDISK\nscsi_sn ABC123\n</backing-store>\n</target>";

    for _ in 0..2 {
        d.apply(text, "--update ALL");
        let unit = d.saved().targets[0].luns[1].0.clone();
        assert_eq!((unit.scsi_id.as_str(), unit.scsi_sn.as_str()), ("MYDISK", "ABC123"));
    }

    d.changes();
    d.apply(text, "--update ALL");
    assert_eq!(d.changes(), []);
}

#[test]
fn same_incoming_and_outgoing_secret_causes_warning() {
    let d = TestDaemon::new();
    d.conf("<target iqn.a>\nincominguser joe secret\noutgoinguser disk secret\n</target>");
    let (code, _, err) = d.admin("-e");
    assert!(code == 0 && err.contains("joe and disk have the same password"), "{err}");
}

#[test]
fn dump_reproduces_the_same_state() {
    let d = TestDaemon::new();
    d.apply(FULL_CONFIG, "-e");

    let tgtadm = |mode, op, tid, lun, payload: &str| d.tgtadm(mode, op, tid, lun, payload);
    tgtadm(Mode::Account, Op::New, -1, 0, "user=loose,password=with \"quotes\" # and $igns");
    tgtadm(Mode::Account, Op::Bind, 5, 0, "user=loose");
    tgtadm(Mode::Target, Op::New, 9, 0, "targetname=iqn.closed");
    tgtadm(Mode::Device, Op::New, 9, 1, "");
    tgtadm(Mode::Device, Op::New, 9, 2, "path=/null,bstype=null");

    let odd = d.file(r#"the "old" one\#1"#);
    std::fs::write(&odd, "x").unwrap();
    tgtadm(Mode::Device, Op::New, 9, 3, &format!("path={odd}"));

    tgtadm(
        Mode::Device,
        Op::Update,
        9,
        2,
        "targetOps online=0,readonly=1,lbppbe=3,write-cache=off,vendor_id=A # B,",
    );

    tgtadm(Mode::Target, Op::Update, 9, 0, "RedirectAddress=1.2.3.4");
    tgtadm(Mode::Target, Op::Update, 9, 0, "RedirectReason=Temporary");
    tgtadm(Mode::Portal, Op::New, -1, 0, "portalOps portal=[::1]:99,");

    let (code, dump, err) = d.admin("--dump");
    assert_eq!((code, err.as_str()), (0, ""));

    let same = d.test_dir.dir().join("dumped.conf");
    std::fs::write(&same, &dump).unwrap();
    d.changes();
    assert_eq!(d.admin(&format!("--update ALL -c {}", same.display())).0, 0);
    assert_eq!(d.changes(), [], "applying a dump to its own daemon must change nothing");

    let other = TestDaemon::new();
    let file = other.test_dir.dir().join("dumped.conf");
    std::fs::write(&file, &dump).unwrap();

    let (code, out, err) = other.admin(&format!("-e -c {}", file.display()));
    assert_eq!((code, out.as_str(), err.as_str()), (0, "", ""), "{dump}");

    let mut want = d.saved();
    let mut got = other.saved();
    for state in [&mut want, &mut got] {
        // Serial numbers must match, but the file cannot record whether they were configured or generated. The controller's
        // serial numbers depend on the daemon. Targets are created in name order.
        state.targets.sort_by_key(|t| t.tid);
        for t in state.targets.iter_mut() {
            t.from_file = true;
        }

        for lun in state.targets.iter_mut().flat_map(|t| &mut t.luns) {
            lun.0.scsi_id_given = true;
            lun.0.scsi_sn_given = true;
        }
    }

    assert_eq!(got, want, "{dump}");
    assert_eq!(other.admin("--dump").1, dump);

    other.changes();
    assert_eq!(other.admin(&format!("--update ALL -c {}", file.display())).0, 0);
    assert_eq!(other.changes(), []);
}

#[test]
fn create_directive_creates_backing_file_only_once() {
    let d = TestDaemon::new();
    let text = "<target iqn.a>\n<backing-store made/disk.img>\ncreate 1M\n</backing-store>\n</target>";
    d.conf(text);

    let made = d.test_dir.dir().join("etc/tgt/made/disk.img");
    let (code, out, _) = d.admin("-e -p");
    assert!(code == 0 && out.contains("disk.img") && !made.exists());

    d.apply(text, "-e");
    assert_eq!(std::fs::metadata(&made).unwrap().len(), 1 << 20);

    std::fs::write(&made, "data").unwrap();
    assert_eq!(d.admin("--delete ALL").0, 0);

    d.apply(text, "--update ALL");
    assert_eq!(std::fs::read(&made).unwrap(), b"data");
}

#[test]
fn offline_ready_and_delete_work_and_report_usage_errors() {
    let d = TestDaemon::new();
    d.apply(FULL_CONFIG, "-e");
    assert_eq!(d.admin("--offline ALL").0, 0);
    assert!(d.saved().targets.iter().all(|t| !t.ready));
    assert_eq!(d.admin("--ready iqn.a").0, 0);
    assert!(d.saved().target("iqn.a").unwrap().ready);
    assert_eq!(d.admin("--ready tid=6").0, 0);

    let (code, out, _) = d.admin("--offline iqn.nosuch");
    assert_eq!((code, out.as_str()), (1, "There is no target with name \"iqn.nosuch\", can't offline it!\n"));

    let (code, out, _) = d.admin("--offline tid=99");
    let line = "tgtadm -C 0 --op update --mode target --tid=99 -n state -v offline";
    assert_eq!((code, out), (22, format!("Command:\n\t{line}\nexited with code: 22.\n")));
    assert_eq!(d.admin("--delete iqn.nosuch -v").1, "# Target with name iqn.nosuch does not exist!\n");
    assert_eq!(d.admin("--update tid=99").1, "There is no target with tid 99, can't continue!\n");
    assert!(d.admin("--update iqn.nosuch").1.contains("is currently not configured\nand does not exist"));
    assert_eq!(d.admin("--zork"), (1, String::new(), "Unknown option: zork\n".into()));
    assert_eq!(d.admin("-v").1, "No action specified.\n");
    assert!(d.admin("-s").1.starts_with("Target 5: iqn.a\n"));
    assert!(d.admin("--update help").1.contains("--update iqn."));
    assert_eq!(d.admin("--delete tid=5").0, 0);
    assert_eq!(d.admin("--delete ALL").0, 0);
    assert!(d.saved().targets.is_empty());

    let (code, _, err) = d.admin("-e -c /nosuch");
    assert_eq!((code, err.as_str()), (2, "Config file /nosuch not found. Exiting...\n"));

    let empty_root = tempfile::tempdir().unwrap();
    let root = base::Root::new(Path::new(empty_root.path()));
    let (code, out, _) = Terminal::capture(&root, "", |t| run(&["tgt-admin".into(), "-s".into()], t));
    assert!(code == 107 && out.ends_with("exited with code: 107.\n"), "{out}");
}

/// Calls the control plane directly, without a socket.
struct DirectControlPlane(Arc<Mutex<TestDaemonState>>, std::path::PathBuf);

impl ControlPlane for DirectControlPlane {
    fn send_request(&self, request: &MgmtRequest) -> Result<ClientReply, ConnectionFailure> {
        let TestDaemonState { control, backend, .. } = &mut *self.0.lock().unwrap();
        Ok(control.apply(request, backend).response.into())
    }

    fn socket(&self) -> &Path {
        &self.1
    }
}

#[test]
fn in_process_daemon_needs_no_socket() {
    let d = TestDaemon::new();
    d.conf(FULL_CONFIG);

    let root = d.test_dir.root().clone();
    let direct = Box::new(DirectControlPlane(Arc::clone(&d.state), path(&root, None, 0)));
    let update = TgtAdminOptions::new(TgtAdminAction::Update("ALL".into()));
    let done = Terminal::capture(&root, "", |t| run_invocation(update, root.join(CONF), Some(direct), t));

    assert_eq!(done, (0, String::new(), String::new()));
    assert!(d.state.lock().unwrap().log.is_empty(), "no request may use the socket");

    let made = d.saved();
    assert!(made.target("iqn.z").is_some());

    let (code, _, _) = d.admin("--update ALL");
    assert_eq!((code, d.saved()), (0, made));
}

#[test]
fn service_start_applies_edited_access_rules_and_keeps_other_changes() {
    let daemon = TestDaemon::new();
    let conf = |rules: &str| format!("<target iqn.2026-01.a:t>\n{rules}\n</target>\n");
    let start_service = |rules: &str| {
        daemon.conf(&conf(rules));
        let (code, _, errors) = daemon.admin_for("-e", Some(std::process::id()));
        assert_eq!(code, 0, "{errors}");

        let target = daemon.saved().targets.remove(0);
        [target.bindings.incoming, target.acl.addresses].concat().join(" ")
    };

    daemon.apply(&conf(""), "-e");
    assert_eq!(start_service("incominguser alice secretsecret12"), "alice ALL");
    assert_eq!(start_service("incominguser bob secretsecret34"), "bob ALL");
    assert_eq!(start_service("initiator-address 10.0.0.1"), "10.0.0.1");

    // The file is as at the last start, so an account from another source stays.
    daemon.apply(&conf("initiator-address 10.0.0.1\nincominguser carol secretsecret56"), "--update ALL");
    assert_eq!(start_service("initiator-address 10.0.0.1"), "carol 10.0.0.1");

    daemon.conf(&conf("initiator-address 10.0.0.2"));
    assert_eq!(daemon.admin_for("-e", Some(std::process::id())).0, 22);
    assert_eq!(daemon.saved().targets[0].bindings.incoming, ["carol"]);
}

#[test]
fn first_service_start_only_revokes_access() {
    // The running target, the file, and the result. `@` is an address, `=` a name and `+` an account.
    let cases = [
        ("+alice +bob @10.0.0.1 @10.0.0.2", "@10.0.0.1", "alice bob 10.0.0.1"),
        ("+alice +bob @10.0.0.1", "+alice @10.0.0.1 @10.0.0.2", "alice 10.0.0.1"),
        ("+alice @10.0.0.1", "+bob", "refused 10.0.0.1"),
        ("@10.0.0.1", "+alice", "alice 10.0.0.1"),
        ("+alice", "@10.0.0.1", "alice 10.0.0.1"),
        ("@10.0.0.1", "@10.0.0.0/24", "10.0.0.1"),
        ("@10.0.0.0/24", "@10.0.0.1 @10.0.1.1", "10.0.0.1"),
        ("@10.0.0.0/24 =good", "@10.0.0.0/24", "10.0.0.0/24 iqn.2026-01.a:good"),
        ("@10.0.0.1 =good", "=good", "10.0.0.1 iqn.2026-01.a:good"),
        ("@ALL =good =bad", "@ALL =good", "ALL iqn.2026-01.a:good"),
        ("@10.0.0.1 =bad", "@10.0.0.1 =good", ""),
    ];
    let conf = |rules: &str, more: &str| {
        let line = |rule: &str| match rule.split_at(1) {
            ("@", address) => format!("initiator-address {address}\n"),
            ("=", name) => format!("initiator-name iqn.2026-01.a:{name}\n"),
            (_, user) => format!("incominguser {user} secretsecret12\n"),
        };
        format!(
            "<target iqn.2026-01.a:t>\n{}{more}\n</target>\n",
            String::from_iter(rules.split(' ').map(line))
        )
    };

    for (running, file, expected) in cases {
        let daemon = TestDaemon::new();
        daemon.apply(&conf(running, "HeaderDigest CRC32C"), "-e");

        daemon.conf(&conf(file, ""));
        assert_eq!(daemon.admin_for("-e", Some(std::process::id())).0, 0, "{running}; {file}");

        let target = daemon.saved().targets.remove(0);
        let refused = Vec::from_iter(target.bindings.required.then(|| "refused".to_owned()));
        let access = [refused, target.bindings.incoming, target.acl.addresses, target.acl.names].concat();
        assert_eq!(access.join(" "), expected, "{running}; {file}");
        assert_eq!(target.params["HeaderDigest"], "CRC32C,None");
    }
}
