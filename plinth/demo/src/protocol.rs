//! The protocol between the demo process and the demo commands.

use std::net::{Ipv4Addr, SocketAddr};

use control::FailureKind;
use serde::{Deserialize, Serialize};

use crate::machine::MachineHandle;

control::operations! {
    /// Returns the state of the demo and its machines.
    GetOverview = "overview": () => Overview;
    /// Applies an action to the named machine, and returns its new state.
    SwitchMachine = "switch": (MachineAction, String) => MachineInfo;
    /// Stops the demo.
    StopDemo = "stop": () => ();
}

/// The kind of all of the demo's failures.
pub const FAILED: FailureKind = FailureKind::new("failed");

/// An action on a machine's power or network cable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MachineAction {
    Kill,
    Start,
    Cut,
    Heal,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Overview {
    /// Whether all setup steps have finished.
    pub ready: bool,
    /// Whether the demo was started with `--bare`, and so has no setup steps.
    pub bare: bool,
    /// The host's interface to the machines.
    pub interface: String,
    /// The web site's virtual address.
    pub address: Ipv4Addr,
    /// The user name for the web UI.
    pub user: String,
    pub password: String,
    #[serde(rename = "machines")]
    pub hosts: Vec<MachineInfo>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MachineInfo {
    pub name: String,
    pub address: Ipv4Addr,
    /// The PID of the machine's init on the host, or `None` while it is off.
    pub pid: Option<u32>,
    /// Whether its network cable is unplugged.
    #[serde(rename = "cut")]
    pub is_unplugged: bool,
    pub page: String,
    pub metrics: SocketAddr,
}

impl MachineInfo {
    pub fn host_handle(&self) -> Option<MachineHandle> {
        self.pid.map(MachineHandle)
    }
}

/// The index of `name` in `hosts`.
pub fn find<'a>(hosts: impl Iterator<Item = &'a MachineInfo>, name: &str) -> anyhow::Result<usize> {
    let names: Vec<&str> = hosts.map(|host| host.name.as_str()).collect();
    let index = names.iter().position(|candidate| *candidate == name);
    index.ok_or_else(|| {
        anyhow::anyhow!("unknown machine {name:?}; the demo's machines are {}", names.join(", "))
    })
}
