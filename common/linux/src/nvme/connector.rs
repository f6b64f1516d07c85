//! Gives each portal of a subsystem a controller with the current secret.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use nvme::Key;

use super::error::NvmeError;
use super::fabrics::{ConnectOptions, Fabrics};
use super::identity::HostIdentity;
use super::sysfs::{Controller, Controllers};

/// How long a target may be busy, because its pool is starting or its node is catching up.
const BUSY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a new controller may take to find its namespaces.
const SCAN_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A subsystem, and how the host connects to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subsystem {
    /// Its NQN.
    pub nqn: String,
    /// The addresses of its nodes.
    pub portals: BTreeSet<SocketAddr>,
    /// The host's name in the pool, for messages.
    pub host: String,
    /// The host's secret.
    pub key: Option<Key>,
}

/// Connects a host to one subsystem.
#[derive(Debug)]
pub struct Connector<'a> {
    fabrics: &'a Fabrics,
    identity: &'a HostIdentity,
    subsystem: &'a Subsystem,
    busy_timeout: Duration,
}

impl<'a> Connector<'a> {
    /// Fails if the kernel lacks something that the subsystem needs. The driver must be loaded.
    pub fn new(
        fabrics: &'a Fabrics,
        identity: &'a HostIdentity,
        subsystem: &'a Subsystem,
    ) -> Result<Connector<'a>, NvmeError> {
        let connector = Connector { fabrics, identity, subsystem, busy_timeout: BUSY_TIMEOUT };
        if subsystem.key.is_some() && !fabrics.has_authentication()? {
            return Err(NvmeError::NoAuthentication(subsystem.host.clone()));
        }

        if (&connector.connected_portals()? | &subsystem.portals).len() > 1 && !fabrics.has_multipath()? {
            return Err(NvmeError::NoMultipath(subsystem.nqn.clone()));
        }
        Ok(connector)
    }

    /// Tries a busy portal only once, for a caller that repeats the whole attempt.
    #[must_use]
    pub fn without_retries(self) -> Self {
        Connector { busy_timeout: Duration::ZERO, ..self }
    }

    fn controllers(&self) -> Result<Vec<Controller>, NvmeError> {
        let all = Controllers::of(self.fabrics.root(), &self.subsystem.nqn)?;

        Ok(all.iter().filter(|controller| controller.host_nqn == self.identity.nqn).cloned().collect())
    }

    fn connected_portals(&self) -> Result<BTreeSet<SocketAddr>, NvmeError> {
        Ok(self.controllers()?.iter().map(|controller| controller.portal).collect())
    }

    /// Whether some portal is connected now.
    pub fn is_live(&self) -> Result<bool, NvmeError> {
        Ok(self.controllers()?.iter().any(|controller| controller.is_live))
    }

    /// All portals of one call share `deadline`, so that several busy ones do not add up.
    fn connect(
        &self,
        portal: SocketAddr,
        is_duplicate: bool,
        deadline: Instant,
    ) -> Result<Option<Controller>, NvmeError> {
        let Subsystem { nqn, key, .. } = self.subsystem;
        let options = ConnectOptions {
            identity: self.identity,
            subsystem: nqn,
            portal,
            key: key.as_ref(),
            is_duplicate,
        };

        loop {
            match self.fabrics.connect(&options) {
                Err(NvmeError::Refused { .. }) if Instant::now() < deadline => {
                    std::thread::sleep(RETRY_DELAY);
                }
                result => return result,
            }
        }
    }

    /// Connects the portals that have no controller, and returns why some still have none.
    pub fn connect_missing(&self) -> Result<Vec<NvmeError>, NvmeError> {
        let deadline = Instant::now() + self.busy_timeout;
        let missing = &self.subsystem.portals - &self.connected_portals()?;

        Ok(missing.into_iter().filter_map(|portal| self.connect(portal, false, deadline).err()).collect())
    }

    /// The controllers that lack the secret. If the host has none, they may keep theirs, because the target does not ask for it.
    fn outdated(&self) -> Result<Vec<Controller>, NvmeError> {
        let mut outdated = Vec::new();
        for controller in self.controllers()? {
            if self.subsystem.key.is_some() && controller.key()? != self.subsystem.key {
                outdated.push(controller);
            }
        }

        Ok(outdated)
    }

    /// Tries the secret on an extra connection, if [`Connector::update_key`] would change a controller. A wrong secret would make the
    /// kernel remove each controller at its next reconnection, and with them the devices.
    pub fn test_key(&self) -> Result<(), NvmeError> {
        let mut outdated = self.outdated()?;
        outdated.sort_by_key(|controller| !controller.is_live);
        if outdated.is_empty() {
            return Ok(());
        }

        let deadline = Instant::now() + self.busy_timeout;
        let mut result = Ok(());
        for portal in outdated
            .iter()
            .map(|controller| controller.portal)
            .chain(&self.subsystem.portals - &self.connected_portals()?)
        {
            match self.connect(portal, true, deadline) {
                Ok(extra) => return extra.iter().try_for_each(Controller::disconnect),
                Err(error) if error.is_temporary() => result = Err(error),
                Err(error) => return Err(error),
            }
        }

        result
    }

    /// Gives the secret to all controllers without interrupting I/O, and returns why some still lack it.
    pub fn update_key(&self) -> Result<Vec<NvmeError>, NvmeError> {
        let Some(key) = &self.subsystem.key else { return Ok(Vec::new()) };
        let mut problems = Vec::new();

        for controller in self.outdated()? {
            let updated = match controller.key()? {
                Some(_) => controller.set_key(key),
                None => self.replace(&controller),
            };
            problems.extend(updated.err());
        }

        Ok(problems)
    }

    /// Replaces a controller without a secret, because the kernel cannot add one. If it is down, its portal is left unconnected.
    fn replace(&self, old: &Controller) -> Result<(), NvmeError> {
        let mut deadline = Instant::now();
        if old.is_live {
            self.connect(old.portal, true, Instant::now() + self.busy_timeout)?;
            deadline = Instant::now() + SCAN_TIMEOUT;
        }

        loop {
            let all = Controllers::of(self.fabrics.root(), &self.subsystem.nqn)?;
            if old.namespaces.iter().all(|path| all.has_other_path(old, path)) {
                return old.disconnect();
            }

            if Instant::now() >= deadline {
                return Err(NvmeError::OnlyPath(old.portal));
            }
            std::thread::sleep(RETRY_DELAY);
        }
    }
}
