//! A dry-run backend that does nothing and accepts everything. Plans are tried on it before they are sent to a daemon.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use super::backend::{
    Backend, LunChange, LunHandle, LunInfo, LunSpec, NexusStats, SessionView, Snapshot, Tid,
};
use super::error::MgmtError;

/// A backend that only records the LUNs that it is asked to open.
#[derive(Debug, Default)]
pub struct DryRunBackend {
    units: BTreeMap<LunHandle, LunSpec>,
    opened: u64,
}

impl Backend for DryRunBackend {
    fn open_lun(&mut self, _tid: Tid, _target: &str, spec: &LunSpec) -> Result<LunHandle, MgmtError> {
        self.opened += 1;
        self.units.insert(LunHandle(self.opened), spec.clone());
        Ok(LunHandle(self.opened))
    }

    fn accept_loss(&mut self, _unit: LunHandle) {}

    fn update_lun(&mut self, unit: LunHandle, _change: &LunChange, spec: &LunSpec) -> Result<(), MgmtError> {
        self.units.insert(unit, spec.clone());
        Ok(())
    }

    fn is_busy(&self, _unit: LunHandle) -> bool {
        false
    }

    fn close_lun(&mut self, unit: LunHandle) -> Result<(), MgmtError> {
        self.units.remove(&unit);
        Ok(())
    }

    fn lun_info(&self, unit: LunHandle) -> LunInfo {
        let spec = self.units.get(&unit);
        LunInfo {
            online: spec.is_some_and(|s| s.online),
            readonly: spec.is_some_and(|s| s.readonly),
            ..LunInfo::default()
        }
    }

    fn lun_stats(&self, _unit: LunHandle) -> Vec<NexusStats> {
        Vec::new()
    }

    fn publish(&mut self, _snapshot: Arc<Snapshot>) {}

    fn sessions(&self, _tid: Tid) -> Vec<SessionView> {
        Vec::new()
    }

    fn session_counts(&self) -> BTreeMap<String, usize> {
        BTreeMap::new()
    }

    fn drop_connection(&mut self, _tid: Tid, _sid: u64, _cid: u32) -> Result<(), MgmtError> {
        Ok(())
    }

    fn drop_sessions(&mut self, _tid: Tid, _sid: Option<u64>) {}

    fn open_portal(
        &mut self,
        host: Option<&str>,
        port: u16,
        _tag: u16,
    ) -> Result<Vec<SocketAddr>, MgmtError> {
        // Only the daemon can resolve a host name, so use a placeholder address.
        let ip = host.and_then(|h| h.parse().ok()).unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        Ok(vec![SocketAddr::new(ip, port)])
    }

    fn close_portal(&mut self, _address: SocketAddr) -> Result<(), MgmtError> {
        Ok(())
    }

    fn set_debug(&mut self, _on: bool) {}
}
