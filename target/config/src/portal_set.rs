//! The daemon's portals. A configured portal stays configured while the daemon cannot or must not listen on it.

use super::backend::{Backend, Portal};
use super::error::{MgmtError, TgtError};
use super::transaction::ConfigTransaction;

const PORTALS_MAX: usize = 256;

/// The configured portals, by their state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct PortalSet {
    /// Newest first, as tgt lists them.
    open: Vec<Portal>,
    /// The portals that `lld stop` closed and `lld start` reopens.
    stopped: Vec<Portal>,
    /// Portals whose address did not exist at startup, or was in use.
    absent: Vec<Portal>,
}

impl PortalSet {
    pub fn open(&self) -> &[Portal] {
        &self.open
    }

    pub fn absent(&self) -> &[Portal] {
        &self.absent
    }

    /// The portals that the next start must open.
    pub fn saved(&self) -> Vec<Portal> {
        self.open.iter().chain(&self.stopped).chain(&self.absent).copied().collect()
    }

    /// Opens saved portals, with a warning for each that fails.
    pub fn restore(&mut self, saved: &[Portal], backend: &mut dyn Backend, warnings: &mut Vec<String>) {
        for portal in saved.iter().rev() {
            if self.open.iter().any(|p| p.address == portal.address) {
                continue;
            }

            let host = portal.address.ip().to_string();
            match backend.open_portal(Some(&host), portal.address.port(), portal.tag) {
                Ok(_) => self.open.insert(0, *portal),
                Err(refusal) => {
                    warnings.push(format!("portal {}: {refusal}", portal.address));
                    self.absent.push(*portal);
                }
            }
        }
    }

    /// Listens on `host`. Addresses that another program is using stay configured.
    pub fn add(
        &mut self,
        host: Option<&str>,
        port: u16,
        (tag, is_dedicated): (u16, bool),
        transaction: &mut ConfigTransaction,
        backend: &mut dyn Backend,
    ) -> Result<(), MgmtError> {
        if self.open.len() >= PORTALS_MAX {
            return Err(MgmtError::invalid(format!("too many portals: the limit is {PORTALS_MAX}")));
        }

        let opened = transaction.listen(host, port, tag, backend)?;
        for closed in [&mut self.stopped, &mut self.absent] {
            closed.retain(|portal| !opened.contains(&portal.address));
        }

        for address in opened {
            self.open.insert(0, Portal { address, tag, is_dedicated });
        }

        for &address in backend.busy_portals() {
            if self.open.iter().chain(&self.absent).all(|portal| portal.address != address) {
                self.absent.push(Portal { address, tag, is_dedicated });
            }
        }

        Ok(())
    }

    pub fn remove(
        &mut self,
        host: &str,
        port: u16,
        transaction: &mut ConfigTransaction,
    ) -> Result<(), MgmtError> {
        let same = |p: &Portal| p.address.port() == port && p.address.ip().to_string() == host;
        if let Some(at) = self.absent.iter().position(same) {
            self.absent.remove(at);
            return Ok(());
        }

        let at = self
            .open
            .iter()
            .position(same)
            .ok_or_else(|| MgmtError::invalid(format!("portal {host}:{port} does not exist")))?;

        let portal = self.open.remove(at);
        transaction.defer_close_portal(portal);
        Ok(())
    }

    /// Reopens the portals that [`PortalSet::stop`] has closed.
    pub fn start(
        &mut self,
        transaction: &mut ConfigTransaction,
        backend: &mut dyn Backend,
    ) -> Result<(), MgmtError> {
        for portal in std::mem::take(&mut self.stopped).into_iter().rev() {
            let host = portal.address.ip().to_string();
            let opened = transaction.listen(Some(&host), portal.address.port(), portal.tag, backend);
            let opened = opened.map_err(|refusal| MgmtError::new(TgtError::Unknown, refusal.detail))?;

            for address in opened {
                self.open.insert(0, Portal { address, ..portal });
            }
        }

        Ok(())
    }

    /// Closes all open portals.
    pub fn stop(&mut self, transaction: &mut ConfigTransaction) {
        for portal in std::mem::take(&mut self.open) {
            transaction.defer_close_portal(portal);
            self.stopped.push(portal);
        }
    }
}
