//! A fake backend for tests of code that uses the control state. It opens any path that does not contain "missing", holds the
//! sessions that a test inserts, and records the calls made to it.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use super::backend::{
    Backend, DeviceType, LunChange, LunHandle, LunInfo, LunSpec, NexusStats, SessionView, Snapshot,
    StoreType, Tid,
};
use super::error::{MgmtError, TgtError};
use super::lun_params::{LUN_PARAMETERS, LunParameter, ParameterOrigin};

/// The LUN parameter table plus a new parameter, `one_more`, whose value is the rotation rate. Everything derived from the table
/// must include it.
pub fn table_with_one_more() -> Vec<LunParameter> {
    let one_more = LUN_PARAMETERS.iter().filter(|p| p.name == "rotation_rate").map(|p| {
        let mut parameter = p.clone();
        parameter.name = "one_more";
        parameter.origin = ParameterOrigin::Plinth { title: Some("One more"), help: "add one" };
        parameter
    });
    LUN_PARAMETERS.iter().cloned().chain(one_more).collect()
}

/// A backend without an engine, whose state tests can set and inspect.
#[derive(Debug, Default)]
pub struct FakeBackend {
    /// The open LUNs.
    pub units: BTreeMap<LunHandle, LunSpec>,
    /// LUNs that have commands in flight.
    pub busy: Vec<LunHandle>,
    /// LUNs whose removal an initiator prevents.
    pub prevented: Vec<LunHandle>,
    /// Sessions by target.
    pub sessions: BTreeMap<Tid, Vec<SessionView>>,
    /// Counters by LUN.
    pub stats: BTreeMap<LunHandle, Vec<NexusStats>>,
    /// The listening addresses.
    pub portals: Vec<SocketAddr>,
    /// The last published snapshot.
    pub snapshot: Option<Arc<Snapshot>>,
    /// The number of snapshots published.
    pub published: usize,
    /// Changes that were applied, in order.
    pub changes: Vec<(LunHandle, LunChange)>,
    /// LUNs whose data loss was accepted.
    pub accepted: Vec<LunHandle>,
    /// Verbose logging.
    pub debug: bool,
    /// Devices that are shared with other nodes, with their common names.
    pub common: BTreeMap<String, String>,
    /// Refuses a second LUN on the same path, unless it has `bsopts`.
    pub exclusive: bool,
    opened: u64,
}

impl FakeBackend {
    fn check(spec: &LunSpec) -> Result<(), MgmtError> {
        match &spec.path {
            Some(path) if path.contains("missing") && spec.store != StoreType::Null => {
                Err(MgmtError::invalid(format!("{path}: No such file or directory")))
            }
            _ => Ok(()),
        }
    }
}

impl Backend for FakeBackend {
    fn open_lun(&mut self, _tid: Tid, _target: &str, spec: &LunSpec) -> Result<LunHandle, MgmtError> {
        Self::check(spec)?;
        let exclusive = self.exclusive && spec.path.is_some() && spec.bsopts.is_none();
        if exclusive && self.units.values().any(|other| other.path == spec.path) {
            return Err(MgmtError::invalid(format!("{:?}: in use by another process", spec.path)));
        }

        self.opened += 1;
        let handle = LunHandle(self.opened);
        self.units.insert(handle, spec.clone());
        Ok(handle)
    }

    fn accept_loss(&mut self, unit: LunHandle) {
        self.accepted.push(unit);
    }

    fn common_name(&self, path: &str) -> Option<String> {
        self.common.get(path).cloned()
    }

    fn update_lun(&mut self, unit: LunHandle, change: &LunChange, spec: &LunSpec) -> Result<(), MgmtError> {
        if *change == LunChange::Online(false) && self.prevented.contains(&unit) {
            return Err(TgtError::PreventRemoval.into());
        }

        Self::check(spec)?;
        self.units.insert(unit, spec.clone());
        self.changes.push((unit, change.clone()));
        Ok(())
    }

    fn is_busy(&self, unit: LunHandle) -> bool {
        self.busy.contains(&unit)
    }

    fn close_lun(&mut self, unit: LunHandle) -> Result<(), MgmtError> {
        self.units.remove(&unit).map(|_| ()).ok_or_else(|| TgtError::NoLun.into())
    }

    fn lun_info(&self, unit: LunHandle) -> LunInfo {
        let Some(spec) = self.units.get(&unit) else { return LunInfo::default() };
        let size = match (spec.device_type, &spec.path, spec.store) {
            (DeviceType::Controller, _, _) | (_, None, _) => 0,
            (_, _, StoreType::Null) => 1 << 40,
            (_, Some(_), _) => 100 << 20,
        };

        let online = spec.device_type == DeviceType::Controller || (spec.online && spec.path.is_some());
        let prevent_removal = self.prevented.contains(&unit);
        LunInfo { size, online, prevent_removal, readonly: spec.readonly, swp: false }
    }

    fn lun_stats(&self, unit: LunHandle) -> Vec<NexusStats> {
        self.stats.get(&unit).cloned().unwrap_or_default()
    }

    fn publish(&mut self, snapshot: Arc<Snapshot>) {
        self.snapshot = Some(snapshot);
        self.published += 1;
    }

    fn sessions(&self, tid: Tid) -> Vec<SessionView> {
        self.sessions.get(&tid).cloned().unwrap_or_default()
    }

    fn session_counts(&self) -> BTreeMap<String, usize> {
        let name = |tid: &Tid| self.snapshot.as_ref()?.target(*tid).map(|t| t.name.clone());
        self.sessions.iter().filter_map(|(tid, all)| Some((name(tid)?, all.len()))).collect()
    }

    fn drop_connection(&mut self, tid: Tid, sid: u64, cid: u32) -> Result<(), MgmtError> {
        let sessions = self.sessions.entry(tid).or_default();
        let at = sessions.iter().position(|s| s.sid == sid).ok_or(TgtError::NoSession)?;
        if !sessions.iter().any(|s| s.sid == sid && s.connections.iter().any(|c| c.cid == cid)) {
            return Err(TgtError::NoConnection.into());
        }

        sessions.remove(at);
        Ok(())
    }

    fn drop_sessions(&mut self, tid: Tid, sid: Option<u64>) {
        let sessions = self.sessions.entry(tid).or_default();
        sessions.retain(|s| sid.is_some_and(|sid| sid != s.sid));

        if sessions.is_empty() {
            self.sessions.remove(&tid);
        }
    }

    fn open_portal(
        &mut self,
        host: Option<&str>,
        port: u16,
        _tag: u16,
    ) -> Result<Vec<SocketAddr>, MgmtError> {
        let ips = match host {
            None => vec![IpAddr::from(Ipv4Addr::UNSPECIFIED), IpAddr::from(Ipv6Addr::UNSPECIFIED)],
            Some(host) => {
                vec![host.parse().map_err(|_| MgmtError::invalid(format!("{host}: no such address")))?]
            }
        };

        let opened: Vec<_> = ips.into_iter().map(|ip| SocketAddr::new(ip, port)).collect();
        if opened.iter().any(|a| self.portals.contains(a)) {
            return Err(MgmtError::invalid(format!("{opened:?}: address in use")));
        }

        self.portals.extend(&opened);
        Ok(opened)
    }

    fn close_portal(&mut self, address: SocketAddr) -> Result<(), MgmtError> {
        let at = self.portals.iter().position(|a| *a == address).ok_or(TgtError::InvalidRequest)?;
        self.portals.remove(at);
        Ok(())
    }

    fn set_debug(&mut self, on: bool) {
        self.debug = on;
    }
}
