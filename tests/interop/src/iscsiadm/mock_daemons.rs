//! Mock daemons for both tools. A login succeeds unless the target's name ends in `:fail-N`, in which case it fails with exit
//! code N. The mocks keep no sessions.

use std::io::{Read, Write};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use runtime::control::{self, ControlHandler, ControlServer, Failure, FailureKind, PeerCredentials};
use serde_json::{Value, json};

use super::TARGETS;

/// The sizes of open-iscsi 2.1.8's `iscsiadm_req` and `iscsiadm_rsp` on a 64-bit host (usr/mgmt_ipc.h), and the offsets of the
/// record's target name and of the reply text.
const REQUEST_BYTES: usize = 16104;
const RESPONSE_BYTES: usize = 2464;
const NAME_OFFSET: usize = 32;
const TEXT_OFFSET: usize = 8;

const LOGIN: i32 = 1;
const INITIATOR_NAME: i32 = 8;
const CONFIG_FILE: i32 = 10;

/// Returns the exit code of a login to `target`.
fn outcome(target: &str) -> i32 {
    target.rsplit_once(":fail-").and_then(|(_, code)| code.parse().ok()).unwrap_or(0)
}

/// Creates a mock /sys with the `tcp` transport and no sessions.
pub fn transport(sys: &Path) -> Result<()> {
    let tcp = sys.join("devices/virtual/iscsi_transport/tcp");
    std::fs::create_dir_all(&tcp)?;

    // As in Linux 6.1: CAP_RECOVERY_L0, CAP_MULTI_R2T, CAP_HDRDGST, CAP_DATADGST.
    std::fs::write(tcp.join("caps"), "0x39\n")?;
    std::fs::write(tcp.join("handle"), "18446744072640643168\n")?;

    for class in ["iscsi_transport", "iscsi_session", "iscsi_connection", "iscsi_host", "net"] {
        std::fs::create_dir_all(sys.join("class").join(class))?;
    }

    std::fs::create_dir_all(sys.join("firmware"))?;
    let link = sys.join("class/iscsi_transport/tcp");
    std::os::unix::fs::symlink("../../devices/virtual/iscsi_transport/tcp", link)?;
    Ok(())
}

/// Starts a mock iscsid on its abstract socket, which is private to the network namespace.
pub fn iscsid() -> Result<()> {
    let address = SocketAddr::from_abstract_name("ISCSIADM_ABSTRACT_NAMESPACE")?;
    let listener = UnixListener::bind_addr(&address)?;
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            if let Err(e) = handle_request(&mut stream) {
                eprintln!("mock iscsid: {e}");
            }
        }
    });
    Ok(())
}

fn handle_request(stream: &mut UnixStream) -> std::io::Result<()> {
    let mut request = vec![0; REQUEST_BYTES];
    stream.read_exact(&mut request)?;

    let command = i32::from_ne_bytes([request[0], request[1], request[2], request[3]]);
    let (code, text) = match command {
        LOGIN => {
            let name = request[NAME_OFFSET..].split(|b| *b == 0).next().unwrap_or_default();
            (outcome(&String::from_utf8_lossy(name)), "")
        }
        INITIATOR_NAME => (0, "iqn.2020-01.com.example:me"),
        CONFIG_FILE => (0, "/etc/iscsi/iscsid.conf"),
        _ => (0, ""),
    };

    let mut response = vec![0; RESPONSE_BYTES];
    response[..4].copy_from_slice(&command.to_ne_bytes());
    response[4..8].copy_from_slice(&code.to_ne_bytes());
    response[TEXT_OFFSET..TEXT_OFFSET + text.len()].copy_from_slice(text.as_bytes());

    stream.write_all(&response)
}

struct MockDaemons {
    port: u16,
}

/// Starts a mock node daemon under `root`. Discovery returns the same targets as the real target on `port`.
pub fn plinthd(root: &Path, port: u16) -> Result<ControlServer> {
    let socket = base::Root::new(root).join(control::SOCKET);
    Ok(ControlServer::bind(&socket, Arc::new(MockDaemons { port }))?)
}

impl ControlHandler for MockDaemons {
    fn handle(
        &self,
        _: PeerCredentials,
        op: &str,
        body: Value,
        _: &mut dyn FnMut(Value),
    ) -> Result<Value, Failure> {
        match op {
            "iscsi.sessions" => Ok(json!([])),
            "iscsi.discover" if body["port"] != self.port => Err(Failure::new(
                FailureKind::new("transport"),
                format!("{}: connection refused", body["host"]),
            )),
            "iscsi.discover" => Ok(TARGETS
                .map(|t| json!({ "target": t, "host": "127.0.0.1", "port": self.port, "group": 1 }))
                .into_iter()
                .collect()),
            "iscsi.login" => {
                let kind = match outcome(body["target"].as_str().unwrap_or_default()) {
                    0 => return Ok(json!({ "sid": 1 })),
                    4 => "transport",
                    5 => "login",
                    8 => "transport_timeout",
                    11 => "pdu_timeout",
                    19 => "fatal_login",
                    24 => "authentication",
                    _ => "other",
                };
                Err(Failure::new(FailureKind::new(kind), ""))
            }
            other => Err(Failure::new(Failure::INVALID, format!("the mock does not implement {other}"))),
        }
    }
}
