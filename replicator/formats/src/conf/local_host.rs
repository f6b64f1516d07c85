//! Selects the parts of a configuration that apply to one host.

use crate::conf::model::{Configuration, HostIdentity, HostSection, ResourceSection};
use crate::conf::stacked;

/// The host that reads the configuration.
#[derive(Clone, Copy)]
pub struct LocalHost<'n> {
    /// Its name (`uname -n`).
    pub name: &'n str,
    /// Returns whether an address belongs to this host.
    pub has_address: &'n dyn Fn(&str) -> bool,
}

/// Why there is no peer to connect to.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerLookupError {
    /// The resource has only one host.
    #[error("resource {0} has no second host")]
    SingleHost(String),
    /// The resource has several other hosts.
    #[error("resource {0} has several other hosts; select one with --peer NAME")]
    AmbiguousPeer(String),
    /// No other host has the given name.
    #[error("resource {0} has no other host named {1}")]
    Unknown(String, String),
}

impl LocalHost<'_> {
    /// Whether a host section describes this host.
    pub fn is(&self, host: &HostSection) -> bool {
        match host.identity {
            HostIdentity::Address => (self.has_address)(&host.address.ip),
            _ => host.matches_name(self.name),
        }
    }

    /// This host's section in `resource`.
    pub fn host<'r>(&self, resource: &'r ResourceSection) -> Option<&'r HostSection> {
        resource.hosts.iter().find(|host| self.is(host))
    }

    /// Whether the resource is stacked on another one on this host.
    pub fn is_stacked(&self, resource: &ResourceSection) -> bool {
        self.host(resource).is_some_and(|host| matches!(host.identity, HostIdentity::Stacked { .. }))
    }

    /// The replication peer: the other host or, if there are several, the one named `wanted`.
    pub fn peer<'r>(
        &self,
        resource: &'r ResourceSection,
        wanted: Option<&str>,
    ) -> Result<&'r HostSection, PeerLookupError> {
        let local = self.host(resource);
        let others: Vec<&HostSection> = resource
            .hosts
            .iter()
            .filter(|host| local.is_none_or(|local| !std::ptr::eq(local, *host)))
            .collect();

        let name = || resource.name.clone();
        match (others.as_slice(), wanted) {
            ([], _) => Err(PeerLookupError::SingleHost(name())),
            ([one], _) => Ok(one),
            (_, None) => Err(PeerLookupError::AmbiguousPeer(name())),
            (several, Some(wanted)) => {
                let found = several.iter().find(|host| host.matches_name(wanted)).copied();
                found.ok_or_else(|| PeerLookupError::Unknown(name(), wanted.to_owned()))
            }
        }
    }
}

impl Configuration {
    /// Resolves the lower devices of stacked resources for the host `node`.
    pub fn resolved_for_host(mut self, node: &str) -> Configuration {
        stacked::resolve_lower_devices(&mut self, node, None);
        self
    }
}
