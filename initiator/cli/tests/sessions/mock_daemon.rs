//! A mock node daemon, and a root directory for it.

use std::sync::{Arc, Mutex};

use base::Root;
use initiator_cli::adm::{Terminal, run_iscsiadm};
use initiator_engine::api::{ConnectParams, SessionView, UnitView};
use initiator_engine::local::startup::LoginParams;
use runtime::control::{ControlHandler, ControlServer, Failure, FailureKind, PeerCredentials, SOCKET};
use serde_json::{Value, json};

pub const GOLDENS: &str = include_str!("goldens.txt");
const PORT: u16 = 3260;

/// A mock daemon that simulates the targets of the golden file, which are reachable only at 10.0.2.2. Target `a` has two disks,
/// and `b` has one disk and mutual CHAP.
#[derive(Default)]
pub struct MockDaemon {
    pub state: Mutex<MockDaemonState>,
}

#[derive(Default)]
pub struct MockDaemonState {
    last_sid: u32,
    pub sessions: Vec<SessionView>,
    disks: usize,
    attachments: Vec<Value>,
    pub discovered_targets: Vec<Value>,
    /// The login requests received.
    pub logins: Vec<LoginParams>,
}

fn refused(kind: &'static str) -> Result<Value, Failure> {
    Err(Failure::new(FailureKind::new(kind), ""))
}

impl MockDaemonState {
    fn login(&mut self, login: LoginParams) -> Result<Value, Failure> {
        self.logins.push(login.clone());
        let connect = login.connect;
        assert_eq!(connect.initiator, "iqn.1993-08.org.debian:01:guest");

        if connect.host != "10.0.2.2" || connect.port != PORT {
            return refused("transport_timeout");
        }

        let target = connect.target.clone().unwrap();
        self.last_sid += 1;

        if !target.ends_with(":a") && !target.ends_with(":b") {
            return refused("fatal_login");
        }

        let account = |a: &Option<initiator_engine::api::Account>| {
            a.as_ref().map(|a| (a.user.clone(), a.secret.clone()))
        };
        let expected = |user: &str, secret: &str| Some((user.to_owned(), secret.to_owned()));
        let accounts = (account(&connect.account), account(&connect.target_account));
        if target.ends_with(":b")
            && accounts != (expected("bob", "secretsecret12"), expected("tgt", "secretsecret34"))
        {
            return refused("authentication");
        }

        let units = if target.ends_with(":a") { 3 } else { 2 };
        let units = (0..units).map(|lun| self.lun_view(lun)).collect();
        self.sessions.push(view(self.last_sid, connect, units));

        Ok(json!({ "sid": self.last_sid, "attached": [], "problems": [] }))
    }

    /// LUN 0 is the controller.
    fn lun_view(&mut self, lun: u32) -> UnitView {
        let device = (lun > 0).then(|| {
            let letter = char::from(b'a' + u8::try_from(self.disks).unwrap());
            self.disks += 1;

            let name = format!("/dev/disk/by-id/scsi-{letter}");
            self.attachments.push(json!({
                "name": name, "path": format!("/dev/sd{letter}"), "backend": "fuse", "read_only": false,
                "waiting": false,
            }));
            name
        });
        UnitView {
            lun,
            device_type: if lun == 0 { 12 } else { 0 },
            device,
            vendor: "IET".into(),
            product: "VIRTUAL-DISK".into(),
            revision: "0001".into(),
            size_bytes: 64 << 20,
            state: "running".into(),
        }
    }
}

fn view(sid: u32, mut connect: ConnectParams, units: Vec<UnitView>) -> SessionView {
    for account in [&mut connect.account, &mut connect.target_account].into_iter().flatten() {
        account.secret.clear();
    }

    let pairs = |text: &str| -> Vec<(String, String)> {
        let pair = |p: &str| p.split_once('=').map(|(k, v)| (k.to_owned(), v.to_owned()));
        text.split(' ').filter_map(pair).collect()
    };

    let counters = GOLDENS.split_once("iSCSI SNMP:\n").unwrap().1.lines().map_while(|l| {
        let line = l.strip_prefix("| ")?.trim_start();
        if line.starts_with("Stats") { None } else { line.split_once(": ").or(Some((line, ""))) }
    });

    let stats = counters.filter_map(|(name, count)| Some((name.to_owned(), count.parse().ok()?)));
    SessionView {
        is_scanned: true,
        kernel_host: None,
        sid,
        current_host: connect.host.clone(),
        current_port: connect.port,
        group: 1,
        local: Some("10.0.2.15".parse().unwrap()),
        connection_state: "LOGGED IN".into(),
        session_state: "LOGGED_IN".into(),
        internal_state: "NO CHANGE".into(),
        negotiated: pairs(
            "InitialR2T=Yes ImmediateData=Yes HeaderDigest=None DataDigest=None MaxBurstLength=262144 \
             FirstBurstLength=65536 MaxOutstandingR2T=1 MaxRecvDataSegmentLength=262144 MaxXmitDataSegmentLength=8192",
        ),
        luns: units,
        stats: stats.collect(),
        down_reason: None,
        connect,
        incarnation: None,
    }
}

impl ControlHandler for MockDaemon {
    fn handle(
        &self,
        _peer: PeerCredentials,
        op: &str,
        body: Value,
        _progress: &mut dyn FnMut(Value),
    ) -> Result<Value, Failure> {
        let mut state = self.state.lock().unwrap();
        let sid = body.get("sid").and_then(Value::as_u64);

        match op {
            "iscsi.login" => state.login(serde_json::from_value(body).unwrap()),
            "iscsi.logout" => {
                let before = state.sessions.len();
                state.sessions.retain(|s| Some(u64::from(s.sid)) != sid);
                if state.sessions.len() == before { refused("no_session") } else { Ok(json!({})) }
            }
            "iscsi.rescan" => Ok(json!({})),
            "iscsi.sessions" => Ok(serde_json::to_value(&state.sessions).unwrap()),
            "iscsi.discover" => Ok(Value::Array(state.discovered_targets.clone())),
            "attachments" => Ok(Value::Array(state.attachments.clone())),
            other => panic!("unexpected operation from iscsiadm: {other}"),
        }
    }
}

/// A root directory with a node database and a mock daemon.
pub struct Fixture {
    pub dir: tempfile::TempDir,
    pub daemon: Arc<MockDaemon>,
    pub server: Option<ControlServer>,
}

impl Fixture {
    pub fn new() -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let root = Root::new(dir.path());
        let daemon = Arc::new(MockDaemon::default());
        let server =
            ControlServer::bind(&root.join(SOCKET), Arc::clone(&daemon) as Arc<dyn ControlHandler>).unwrap();

        std::fs::create_dir_all(root.join("/etc/iscsi")).unwrap();
        let write =
            |name: &str, text: &str| std::fs::write(root.join("/etc/iscsi").join(name), text).unwrap();
        write("initiatorname.iscsi", "InitiatorName=iqn.1993-08.org.debian:01:guest\n");

        write(
            "iscsid.conf",
            "node.session.initial_login_retry_max = 8\nnode.conn[0].timeo.login_timeout = 15\n",
        );

        Fixture { dir, daemon, server: Some(server) }
    }

    pub fn set_discovered_targets(&self, found: &[(&str, &str)]) {
        let found = found
            .iter()
            .map(|(target, host)| json!({ "target": target, "host": host, "port": PORT, "group": 1 }));
        self.daemon.state.lock().unwrap().discovered_targets = found.collect();
    }

    pub fn run(&self, line: &str) -> (i32, String, String) {
        let args: Vec<String> = format!("iscsiadm {line}").split(' ').map(str::to_owned).collect();
        Terminal::capture(&Root::new(self.dir.path()), "", |t| run_iscsiadm(&args, t))
    }
}
