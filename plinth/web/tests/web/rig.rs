//! Test fixture: a host with a web server, whose mock node has only one target.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Condvar, Mutex};

use plinth_web::{ListTargets, WebOptions, WebServer, users};
use runtime::control::{self, ControlHandler, Failure, Operation, PeerCredentials};
use serde_json::{Value, json};
use world::TestDir;

use crate::browser::{Browser, PASSWORD};
use crate::mock_state::MockState;

/// Replaces every command, so that the output shows the arguments.
const ECHO: &str = "/bin/echo";

#[derive(Default)]
pub struct MockNode {
    pub state: MockState,
    /// The number of requests for each operation.
    request_counts: Mutex<BTreeMap<String, u64>>,
    hanging: Mutex<Vec<&'static str>>,
    changed: Condvar,
}

impl MockNode {
    pub fn request_count(&self, op: &str) -> u64 {
        self.request_counts.lock().unwrap().get(op).copied().unwrap_or(0)
    }

    /// Makes `operations` hang from now on, and lets all other operations reply.
    pub fn hang(&self, operations: &[&'static str]) {
        *self.hanging.lock().unwrap() = operations.to_vec();
        self.changed.notify_all();
    }
}

impl ControlHandler for MockNode {
    fn handle(
        &self,
        _: PeerCredentials,
        op: &str,
        arguments: Value,
        _: &mut dyn FnMut(Value),
    ) -> Result<Value, Failure> {
        *self.request_counts.lock().unwrap().entry(op.into()).or_default() += 1;
        drop(self.changed.wait_while(self.hanging.lock().unwrap(), |hanging| hanging.contains(&op)));

        let count = self.request_count(op);
        match op {
            "status" => Ok(json!({ "uptime_s": 7, "engines": [], "sessions": [], "degraded": [] })),
            ListTargets::NAME => Ok(json!([{
                "target": { "name": "iqn.t", "sessions": [{ "id": 1, "initiator": "iqn.i", "cluster": "own" }] },
                "bytes": [count << 20, 0], "commands": [count, 0], "nanoseconds": [count * 250_000, 0],
            }])),
            _ => self.state.serve(op, arguments).ok_or_else(|| Failure::new(Failure::UNKNOWN_OP, op)),
        }
    }
}

pub struct TestHost {
    pub server: Option<WebServer>,
    pub node: Arc<MockNode>,
    _control: control::ControlServer,
    pub directory: TestDir,
}

impl TestHost {
    /// Creates a host with the user ann. The web server is not started yet.
    pub fn new() -> TestHost {
        let host = TestHost::without_users();
        users::set(host.directory.root(), "ann", PASSWORD, None).unwrap();
        host
    }

    /// Creates a host that shares this one's replicated state.
    pub fn peer(&self) -> TestHost {
        let peer = TestHost::without_users();
        peer.node.state.join(&self.node.state);
        peer
    }

    pub fn without_users() -> TestHost {
        let dir = TestDir::new();
        let node = Arc::<MockNode>::default();
        let control =
            control::ControlServer::bind(&dir.root().join(control::SOCKET), Arc::clone(&node) as _).unwrap();

        TestHost { server: None, node, _control: control, directory: dir }
    }

    pub fn try_serve(&mut self, address: &str, peers: Option<SocketAddr>) -> anyhow::Result<Browser> {
        self.server = None;
        let root = self.directory.root().clone();
        let address = plinth_web::address(address).unwrap();
        let server = WebServer::start(WebOptions { root, address, peers, program: ECHO.into() })?;
        let url = self.server.insert(server).url();

        Ok(Browser::new(&format!("//127.0.0.1:{}", url.rsplit(':').next().unwrap())))
    }

    pub fn serve(&mut self) -> Browser {
        self.try_serve("0", None).unwrap()
    }

    /// Runs `plinth web`.
    pub fn web(&self, line: &str, input: &str) -> (i32, String, String) {
        let args: Vec<String> =
            ["web"].into_iter().chain(line.split_whitespace()).map(str::to_owned).collect();
        tool::Terminal::capture(self.directory.root(), input, |t| plinth_web::run(&args, t))
    }
}

impl Drop for TestHost {
    fn drop(&mut self) {
        self.node.hang(&[]);
    }
}
