//! Tests the control socket's client and server together.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use runtime::control::{
    CallError, ControlClient, ControlHandler, ControlRequest, ControlServer, Failure, PeerCredentials,
};
use serde_json::{Value, json};

/// The operation `sleep` does not reply while the test holds this lock.
static STALL: std::sync::Mutex<()> = std::sync::Mutex::new(());

struct Echo;

impl ControlHandler for Echo {
    fn handle(
        &self,
        _: PeerCredentials,
        op: &str,
        body: Value,
        progress: &mut dyn FnMut(Value),
    ) -> Result<Value, Failure> {
        match op {
            "echo" => {
                progress(json!(1));
                progress(json!(2));
                Ok(body)
            }
            "sleep" => {
                drop(STALL.lock());
                Ok(body)
            }
            _ => Err(Failure::new(Failure::UNKNOWN_OP, format!("unknown operation `{op}`"))),
        }
    }
}

#[test]
fn control_socket_handles_replies_progress_errors_and_limits() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("run/control");
    let server = ControlServer::bind(&path, Arc::new(Echo)).unwrap();
    assert!(
        ControlServer::bind(&path, Arc::new(Echo)).is_err(),
        "a second daemon must not bind the same socket"
    );

    let timeout = Duration::from_secs(20);
    let mut client = ControlClient::connect_to(&path).unwrap();
    let mut steps = Vec::new();
    let reply: Value = client.call_with("echo", &json!({"a": [1]}), timeout, |p| steps.push(p)).unwrap();

    assert_eq!((reply, steps), (json!({"a": [1]}), vec![json!(1), json!(2)]));
    let refused = client.call::<Value>("nothing", &(), timeout).unwrap_err();
    assert!(matches!(refused, CallError::Refused(f) if f.kind == Failure::UNKNOWN_OP));

    let stall = STALL.lock().unwrap();
    let timed_out = client.call::<Value>("sleep", &(), Duration::from_millis(50)).unwrap_err();
    assert!(matches!(timed_out, CallError::TimedOut { .. }), "{timed_out}");

    drop(stall);
    let mut raw_client = UnixStream::connect(&path).unwrap();
    raw_client.write_all(b"{\"version\":99,\"op\":\"echo\"}\n").unwrap();

    let mut response = String::new();
    raw_client.read_to_string(&mut response).unwrap();
    assert!(response.contains("version 99"), "{response}");

    drop(server);
    assert!(!path.exists());
    assert!(matches!(ControlClient::connect_to(&path), Err(CallError::NoDaemon { .. })));
}

#[test]
fn group_socket_has_group_ownership_and_mode() {
    use std::os::unix::fs::MetadataExt;

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("run/view");

    // A user may assign a file only to a group that the user is in, so take the group of the temporary directory.
    let group = std::fs::metadata(dir.path()).unwrap().gid();
    let _server = ControlServer::bind_for_group(&path, group, Arc::new(Echo)).unwrap();
    let file = std::fs::metadata(&path).unwrap();
    assert_eq!((file.mode() & 0o777, file.gid()), (0o660, group));

    let reply: Value =
        ControlClient::connect_to(&path).unwrap().call("echo", &json!(7), Duration::from_secs(20)).unwrap();
    assert_eq!(reply, json!(7));
}

#[test]
fn invalid_arguments_are_not_quoted() {
    let mut progress = |_| {};
    let mut request = ControlRequest::new("login", json!({"secret": 314_159}), &mut progress);
    let message = request.body::<BTreeMap<String, String>>().unwrap_err().to_string();

    assert_eq!(message, "`login`: invalid type: integer, expected a string");
}
