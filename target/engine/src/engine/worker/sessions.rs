//! The start and end of iSCSI sessions, their task management requests, and the control plane's requests that concern them.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use runtime::task::ReplySender;
use target_config::backend::{SessionView, Tid};
use target_core::scsi::{InitiatorPort, Nexus, ResetKind, TargetPort};
use target_core::session::{CloseMode, SessionId, SessionInfo, TmfFunction, TmfId, TmfResponse};

use super::Worker;
use super::transport::{AnySession, with_machine};
use crate::engine::convert;
use crate::engine::executor::{Session, SessionLun};

/// Seconds to wait for the logout before the session is dropped.
const LOGOUT_TIMEOUT_SECONDS: u16 = 30;

/// The address as it appears in packets, even if it comes from a dual-stack socket.
fn canonical_address(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

impl Worker {
    pub fn session_up(&mut self, id: SessionId) {
        let Some(info) = self.transport.machine.session(id) else { return };
        let key = Arc::clone(&info.key);
        let nexus = Nexus {
            id: self.shared.units.new_nexus(),
            initiator: Arc::new(InitiatorPort { name: key.initiator.to_string(), isid: key.isid }),
            target: Arc::new(TargetPort { name: key.target.clone(), portal_group: key.portal_group }),
        };

        let snapshot = self.shared.snapshot();
        let services = &self.shared.config.services;
        let is_service = snapshot
            .target_by_name(&key.target)
            .map_or_else(|| services.has(&key.target), |t| t.service.is_some());

        if let Some(first) = info.connections.first().filter(|_| is_service) {
            services.record_session(nexus.id, &key.target, Some((first.peer.local, first.peer.peer)));
        }

        services.device_holders.record_login(
            &key.target,
            &nexus.initiator.name,
            (key.isid, key.portal_group),
        );

        let state = Session::new(info.tid, info.tsih, nexus, info.incarnation.clone(), is_service);

        // During the login, a hold may have begun, or the target may have been deleted and another one may now have its ID.
        let target = state.target(&snapshot).filter(|target| !services.are_logins_held(&target.name));
        self.executor.add_session(
            &mut self.transport,
            AnySession::Iscsi(id),
            state,
            target.map(|target| &**target),
        );
    }

    pub fn session_down(&mut self, id: SessionId, logged_out: bool) {
        let Some(state) = self.executor.take_session(AnySession::Iscsi(id)) else { return };
        self.load.take_work_total(id);

        if state.is_service {
            self.shared.config.services.record_session(state.nexus.id, &state.nexus.target.name, None);
        }

        if logged_out {
            let Nexus { initiator, target, .. } = &state.nexus;
            let holders = &self.shared.config.services.device_holders;
            holders.record_logout(&target.name, &initiator.name, (initiator.isid, target.portal_group));
        }

        state.end(logged_out);
        self.finish_pending_target_closes();
    }

    /// Carries out a task management function (RFC 7143 11.5.1).
    pub fn run_tmf(&mut self, tmf: TmfId, session: SessionId, lun: u64, function: TmfFunction) {
        let Some(state) = self.executor.session(AnySession::Iscsi(session)) else {
            return with_machine!(self.transport, tmf_done, tmf, TmfResponse::Rejected);
        };

        if function == TmfFunction::TargetColdReset
            && state.target(&self.shared.snapshot()).is_some_and(|t| t.is_pool())
        {
            // A cold reset would end the sessions of all hosts.
            return with_machine!(self.transport, tmf_done, tmf, TmfResponse::NotSupported);
        }

        let whole_target = matches!(function, TmfFunction::TargetWarmReset | TmfFunction::TargetColdReset);
        let luns: Vec<Rc<SessionLun>> = if whole_target {
            state.luns.clone()
        } else {
            let at = iscsi::lun::decode(lun).ok().and_then(|n| state.lun(u64::from(n)));
            at.into_iter().map(Rc::clone).collect()
        };

        if luns.is_empty() {
            return with_machine!(self.transport, tmf_done, tmf, TmfResponse::LunDoesNotExist);
        }
        if function == TmfFunction::AbortTaskSet {
            return self.executor.abort_task_set(&mut self.transport, tmf, &luns);
        }

        tracing::info!(
            target = %state.nexus.target.name,
            initiator = %state.nexus.initiator.name,
            ?function,
            "task management request"
        );

        let reset = match function {
            TmfFunction::AbortTaskSet | TmfFunction::ClearTaskSet => None,
            TmfFunction::LogicalUnitReset => Some(ResetKind::LogicalUnit),
            TmfFunction::TargetWarmReset => Some(ResetKind::TargetWarm),
            TmfFunction::TargetColdReset => Some(ResetKind::TargetCold),
        };

        let requester = (state.tid, state.nexus.id);
        self.executor.clear_task_sets(&mut self.transport, tmf, requester, &luns, reset);
    }

    pub fn session_views(&self, tid: Tid) -> Vec<SessionView> {
        let sessions = self.transport.machine.sessions().filter(|s| s.tid == tid).map(convert::session_view);

        sessions.chain(self.controller_views(tid)).collect()
    }

    /// Drops a connection. Returns whether this worker had the session, and whether it had the connection.
    pub fn drop_connection(&mut self, tid: Tid, sid: u64, cid: u32) -> (bool, bool) {
        let found = self.transport.machine.sessions().find(|s| s.tid == tid && u64::from(s.tsih) == sid);
        let Some(session) = found else { return (false, false) };
        let conn = session.connections.iter().find(|c| u32::from(c.cid) == cid).map(|c| c.id);
        let Some(conn) = conn else { return (true, false) };

        with_machine!(self.transport, drop_connection, conn);
        (true, true)
    }

    pub fn drop_sessions(&mut self, tid: Tid, sid: Option<u64>, reply: ReplySender<()>) {
        let is_selected = |s: &&SessionInfo| s.tid == tid && sid.is_none_or(|sid| sid == u64::from(s.tsih));
        let ids: Vec<SessionId> =
            self.transport.machine.sessions().filter(is_selected).map(|s| s.id).collect();
        for id in ids {
            // A single session is dropped only when its host has lost access. End it even if the host has stopped reading.
            let mode = if sid.is_some() { CloseMode::Drop } else { CloseMode::DropNow };
            if self.executor.session(AnySession::Iscsi(id)).is_some_and(|state| state.is_service) {
                self.transport.reset_connections(id);
            } else {
                with_machine!(self.transport, close_session, id, mode);
            }
        }

        self.drop_controllers(tid, sid);
        self.run_nvme_actions();

        let in_machine = self.transport.machine.sessions().map(|s| (s.tid, s.tsih));
        let remaining = in_machine
            .chain(self.executor.sessions().map(|(_, s)| (s.tid, s.sid)))
            .filter(|&(of, tsih)| of == tid && sid.is_none_or(|sid| sid == u64::from(tsih)));

        self.closing_targets.push((tid, remaining.map(|(_, tsih)| tsih).collect(), reply));
        self.finish_pending_target_closes();
    }

    pub fn finish_pending_target_closes(&mut self) {
        let mut waiting = std::mem::take(&mut self.closing_targets);
        waiting.retain(|(tid, dropped, reply)| {
            let is_selected = |of: Tid, tsih: u16| of == *tid && dropped.contains(&tsih);
            if self.transport.machine.sessions().any(|s| is_selected(s.tid, s.tsih))
                || self.executor.sessions().any(|(_, s)| is_selected(s.tid, s.sid))
            {
                return true;
            }

            reply.send(());
            false
        });

        self.closing_targets = waiting;
    }

    /// Requests a logout (RFC 7143 11.9.1) from the sessions that a load balancer wants to move. Their initiators then log in again.
    pub fn request_logout(&mut self, connections: &BTreeSet<(SocketAddr, SocketAddr)>) -> usize {
        let sessions = self.transport.machine.sessions().filter(|session| {
            session.connections.iter().any(|c| {
                connections.contains(&(canonical_address(c.peer.local), canonical_address(c.peer.peer)))
            })
        });

        let ids: Vec<SessionId> = sessions.map(|session| session.id).collect();
        for &id in &ids {
            with_machine!(
                self.transport,
                close_session,
                id,
                CloseMode::AsyncLogout { seconds: LOGOUT_TIMEOUT_SECONDS }
            );
        }

        ids.len()
    }
}
