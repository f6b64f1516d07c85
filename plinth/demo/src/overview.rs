//! What the demo's process and its commands say to each other.

use std::net::{Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::machine::Door;

/// Asks for the [`Overview`].
pub const OVERVIEW: &str = "overview";
/// With a [`Switching`] and a machine's name; gives its [`Machine`].
pub const SWITCH: &str = "switch";
/// Ends the demo.
pub const STOP: &str = "stop";

/// What is done to a machine from outside.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Switching {
    Kill,
    Start,
    Cut,
    Heal,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Overview {
    /// All steps are done.
    pub ready: bool,
    /// There are no steps.
    pub bare: bool,
    /// The host's interface to the machines.
    pub interface: String,
    /// The web site's virtual address.
    pub address: Ipv4Addr,
    /// Of the page.
    pub user: String,
    pub password: String,
    pub machines: Vec<Machine>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Machine {
    pub name: String,
    pub address: Ipv4Addr,
    /// The host's number of its init; none while it is off.
    pub pid: Option<u32>,
    /// Its cable is out.
    pub cut: bool,
    pub page: String,
    pub metrics: SocketAddr,
}

impl Machine {
    pub fn door(&self) -> Option<Door> {
        self.pid.map(Door)
    }
}

/// The place of `name` among `machines`.
pub fn find<'a>(machines: impl Iterator<Item = &'a Machine>, name: &str) -> anyhow::Result<usize> {
    let names: Vec<&str> = machines.map(|machine| machine.name.as_str()).collect();
    let place = names.iter().position(|known| *known == name);
    place.ok_or_else(|| anyhow::anyhow!("there is no machine {name:?}; the demo has {}", names.join(", ")))
}
