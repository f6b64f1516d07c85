//! The protocol between the demo process and the demo commands.

use std::net::{Ipv4Addr, SocketAddr};

use runtime::control::{self, FailureKind};
use serde::{Deserialize, Serialize};

use crate::demo_host::DemoHostHandle;

control::operations! {
    /// Returns the state of the demo and its hosts.
    GetOverview = "overview": () => Overview;
    /// Applies an action to the named demo host, and returns its new state.
    ControlHost = "switch": (HostAction, String) => DemoHostInfo;
    /// Runs a command line on a demo host, with some input. Returns its exit code, output and errors.
    RunOnHost = "run": (String, String, String) => (i32, String, String);
    /// Stops the demo.
    StopDemo = "stop": () => ();
}

/// The kind of all of the demo's failures.
pub const FAILED: FailureKind = FailureKind::new("failed");

/// An action on a demo host's power or network cable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HostAction {
    Kill,
    Start,
    #[serde(rename = "cut")]
    Disconnect,
    #[serde(rename = "heal")]
    Reconnect,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Overview {
    /// Whether all setup steps have finished.
    pub ready: bool,
    /// Whether the demo was started with `--bare`, and so has no setup steps.
    pub bare: bool,
    /// Whether the demo was started with `--pool`.
    #[serde(default)]
    pub pool: bool,
    /// The outer host's interface to the demo hosts.
    pub interface: String,
    /// The virtual address of the web site or the pool.
    pub address: Ipv4Addr,
    /// The user name for the web UI.
    pub user: String,
    pub password: String,
    #[serde(rename = "machines")]
    pub hosts: Vec<DemoHostInfo>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DemoHostInfo {
    pub name: String,
    pub address: Ipv4Addr,
    /// The PID of the demo host's init on the outer host, or `None` while it is off.
    pub pid: Option<u32>,
    /// Whether its network cable is unplugged.
    #[serde(rename = "cut")]
    pub is_unplugged: bool,
    pub page: String,
    /// Reachable only from the demo host itself.
    pub metrics: SocketAddr,
}

impl DemoHostInfo {
    pub fn host_handle(&self) -> Option<DemoHostHandle> {
        self.pid.map(DemoHostHandle)
    }
}

/// The index of `name` in `hosts`.
pub fn find<'a>(hosts: impl Iterator<Item = &'a DemoHostInfo>, name: &str) -> anyhow::Result<usize> {
    let names: Vec<&str> = hosts.map(|host| host.name.as_str()).collect();
    let index = names.iter().position(|candidate| *candidate == name);
    index.ok_or_else(|| anyhow::anyhow!("unknown host {name:?}; the demo's hosts are {}", names.join(", ")))
}
