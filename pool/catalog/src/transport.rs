//! The protocol with which hosts reach a volume. It follows from their names, so nothing stores it.
//!
//! All names of a host, and all hosts of a volume, have one transport. A machine would otherwise see two disks for one volume, and
//! the two kinds of reservation could not name each other's registrants.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Catalog, ErrorKind, Host, PoolResult, Secret, Volume, names};

/// A storage protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Transport {
    /// iSCSI.
    #[default]
    Iscsi,
    /// NVMe over TCP.
    Nvme,
}

impl fmt::Display for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Transport::Iscsi => "iSCSI",
            Transport::Nvme => "NVMe/TCP",
        })
    }
}

impl Transport {
    /// The transport of an initiator's name.
    pub fn of(initiator: &str) -> Transport {
        if nvme::is_nqn(initiator) { Transport::Nvme } else { Transport::Iscsi }
    }

    /// Checks that the transport's authentication can use a secret.
    pub(crate) fn check_secret(self, Secret(secret): &Secret) -> PoolResult {
        match self {
            Transport::Iscsi => names::check_secret(secret),
            Transport::Nvme => nvme::Key::parse(secret).map(drop).map_err(|error| {
                ErrorKind::Invalid
                    .error(format!("invalid secret for a host with an NQN: {error}; --chap generates one"))
            }),
        }
    }
}

impl Host {
    /// The transport of its names.
    pub fn transport(&self) -> Transport {
        self.initiators.first().map(|name| Transport::of(name)).unwrap_or_default()
    }

    pub(crate) fn check_single_transport(&self, name: &str) -> PoolResult {
        if self.initiators.iter().all(|initiator| Transport::of(initiator) == self.transport()) {
            return Ok(());
        }

        Err(ErrorKind::Invalid.error(format!(
            "host {name} cannot have both iSCSI names and NQNs; create a second host for the other transport"
        )))
    }
}

impl Catalog {
    /// The hosts that see a volume. One whose names a conflict has removed has no transport, and is left out.
    fn hosts_of<'a>(&'a self, volume: &'a Volume) -> impl Iterator<Item = (&'a String, &'a Host)> {
        volume.mappings.keys().flat_map(|to| self.members(to)).filter(|(_, host)| !host.initiators.is_empty())
    }

    /// Whether a volume's hosts use NVMe.
    pub fn is_nvme(&self, volume: &Volume) -> bool {
        self.hosts_of(volume).next().is_some_and(|(_, host)| host.transport() == Transport::Nvme)
    }

    /// Checks the transports of the hosts that see a volume. `is_moving` says that it is going to another pool.
    pub(crate) fn check_transport(&self, name: &str, volume: &Volume, is_moving: bool) -> PoolResult {
        let user = |transport| self.hosts_of(volume).find(|(_, host)| host.transport() == transport);
        let Some((nvme_host, _)) = user(Transport::Nvme) else { return Ok(()) };

        if let Some((iscsi_host, _)) = user(Transport::Iscsi) {
            return Err(ErrorKind::Refused.error(format!(
                "volume {name} cannot be served through iSCSI to host {iscsi_host} and through NVMe/TCP to host {nvme_host}; unmap \
                 it before you switch its transport"
            )));
        }

        // Each pool is a subsystem, and a host does not accept one namespace from two of them.
        if is_moving {
            return Err(ErrorKind::InUse.error(format!(
                "host {nvme_host} uses NVMe/TCP, so it cannot have volume {name} while that moves to another pool; move the volume \
                 while it is unmapped"
            )));
        }
        Ok(())
    }
}
