//! The session life cycle: login, connection loss, recovery and logout, and the replies to the callers that wait for them.

use std::sync::mpsc::SyncSender;
use std::time::Duration;

use base::{Epoch, Mono, NodeIncarnation};
use initiator_core::disk::{LunScan, UnitInfo};
use initiator_core::session::{
    ConnId, LoginFailure, Session, SessionAction, SessionConfig, SessionContext, SessionEndReason,
};
use iscsi::address::TargetAddress;
use iscsi::discovery::SendTargetsResponse;
use iscsi::pdu::LoginStatus;
use smallvec::SmallVec;

use super::{CommandOwner, InitiatorEngine, with_disk, with_session};
use crate::api::{ConnectParams, DiscoveredTarget, InitiatorError, InitiatorErrorKind, Sid};

/// How long the LUNs of a new or rescanned session may take to respond.
pub(crate) const SCAN_TIMEOUT: Duration = Duration::from_secs(60);

/// The channel for a reply that another thread is waiting for. It always has capacity for that reply.
pub(crate) type ReplySender<T> = SyncSender<Result<T, InitiatorError>>;

/// A LUN of a session.
pub(crate) struct SessionLun {
    pub info: UnitInfo,
    /// The LUN's path, if it is a disk.
    pub path: Option<u32>,
}

/// A scan in progress.
pub(crate) struct ActiveScan {
    /// Distinguishes this scan's commands from those of an earlier scan.
    pub number: u64,
    pub scan: LunScan,
    /// The callers that are waiting for the scan.
    pub waiters: Vec<ReplySender<()>>,
}

/// A session's state machine, with its sockets, LUNs and waiters.
pub(crate) struct SessionEntry {
    /// The session ID, or 0 for a discovery session.
    pub sid: Sid,
    pub connect: ConnectParams,
    /// The cluster node incarnation that the session declared, or `None` outside a cluster.
    pub incarnation: Option<NodeIncarnation>,
    pub state_machine: Session,
    pub needs_poll: bool,
    pub sockets: SmallVec<[(ConnId, u32); 2]>,
    /// Whether the session is in the full feature phase.
    pub up: bool,
    pub was_up: bool,
    /// The address at which the session was last up.
    last_portal: Option<TargetAddress>,
    /// Whether the session has been down for the replacement timeout.
    pub is_recovery_timed_out: bool,
    /// The number of connection attempts since the session was last up.
    pub attempts: u32,
    /// Whether the last attempt established a TCP connection.
    pub tcp_connected: bool,
    /// The number of commands that timed out and were aborted.
    pub timed_out_commands: u64,
    pub luns: Vec<SessionLun>,
    /// Whether every LUN has answered the latest scan.
    pub is_scanned: bool,
    pub scan: Option<Box<ActiveScan>>,
    /// If set, another scan is needed. The list holds the callers that are waiting for that scan.
    pub rescan_waiters: Option<Vec<ReplySender<()>>>,
    /// The reason why this side ended the session before it could be used.
    pub local_error: Option<InitiatorError>,
    pub login_waiter: Option<ReplySender<Sid>>,
    /// The deadline for replying to the login, even if the LUNs have not responded.
    pub login_deadline: Mono,
    pub logout_waiters: Vec<ReplySender<()>>,
    pub discovery: Option<(ReplySender<Vec<DiscoveredTarget>>, Vec<DiscoveredTarget>)>,
}

impl SessionEntry {
    fn target(&self) -> &str {
        self.connect.target.as_deref().unwrap_or("discovery")
    }

    /// Whether `connect` would create this same session.
    fn matches_connect_params(&self, connect: &ConnectParams) -> bool {
        let current = &self.connect;
        self.sid != 0
            && current.target == connect.target
            && current.host == connect.host
            && current.port == connect.port
            && current.iface == connect.iface
            && current.qualifier == connect.qualifier
    }

    /// The slot of a connection's socket.
    pub fn socket_slot(&self, id: ConnId) -> Option<u32> {
        self.sockets.iter().find(|&&(conn, _)| conn == id).map(|&(_, slot)| slot)
    }
}

fn error(kind: InitiatorErrorKind, message: impl Into<String>) -> InitiatorError {
    InitiatorError { kind, message: message.into() }
}

impl InitiatorEngine {
    fn add_session(&mut self, sid: Sid, connect: ConnectParams, config: SessionConfig) -> u32 {
        let mut cx = SessionContext { now: self.now, pool: self.ring.pool(), entropy: &mut self.entropy };
        let incarnation = config.incarnation.clone();
        let state_machine = Session::new(&mut cx, config);

        let key = self.sessions.insert(SessionEntry {
            sid,
            connect,
            incarnation,
            state_machine,
            needs_poll: true,
            sockets: SmallVec::new(),
            up: false,
            was_up: false,
            last_portal: None,
            is_recovery_timed_out: false,
            attempts: 0,
            tcp_connected: false,
            timed_out_commands: 0,
            luns: Vec::new(),
            is_scanned: false,
            scan: None,
            rescan_waiters: None,
            local_error: None,
            login_waiter: None,
            login_deadline: Mono::NEVER,
            logout_waiters: Vec::new(),
            discovery: None,
        }) as u32;

        self.sessions_to_poll.push(key);
        key
    }

    /// Starts a login. `reply_tx` receives the result after the LUNs have been scanned, or the reason why the login failed.
    pub fn login(
        &mut self,
        connect: ConnectParams,
        config: SessionConfig,
        reply_tx: ReplySender<Sid>,
    ) -> Result<Sid, InitiatorError> {
        self.reject_ended_incarnation(config.incarnation.as_ref())?;
        if self.sessions.len() >= base::limits::SESSIONS_MAX {
            return Err(error(InitiatorErrorKind::Other, "the maximum number of sessions has been reached"));
        }

        if let Some((_, existing)) = self.sessions.iter().find(|(_, s)| s.matches_connect_params(&connect)) {
            let sid = existing.sid;
            let target = existing.target();
            let message = format!(
                "session {sid} already exists: [iface: {}, target: {target}, portal: {},{}]",
                connect.iface, connect.host, connect.port
            );

            return Err(error(InitiatorErrorKind::SessionExists, message));
        }

        let sid = self.last_sid.fetch_add(1, std::sync::atomic::Ordering::Relaxed) + 1;
        let key = self.add_session(sid, connect, config);
        self.sessions[key as usize].login_waiter = Some(reply_tx);
        Ok(sid)
    }

    /// Begins a discovery.
    pub fn discover(
        &mut self,
        connect: ConnectParams,
        config: SessionConfig,
        reply_tx: ReplySender<Vec<DiscoveredTarget>>,
    ) {
        let key = self.add_session(0, connect, config);
        self.sessions[key as usize].discovery = Some((reply_tx, Vec::new()));
    }

    pub fn session_of(&self, sid: Sid) -> Result<u32, InitiatorError> {
        let found = self.sessions.iter().find(|(_, s)| s.sid == sid && sid != 0);
        found
            .map(|(key, _)| key as u32)
            .ok_or_else(|| error(InitiatorErrorKind::NoSession, format!("session {sid} does not exist")))
    }

    /// Begins a logout.
    pub fn logout(&mut self, sid: Sid, reply_tx: ReplySender<()>) -> Result<(), InitiatorError> {
        let key = self.session_of(sid)?;
        self.sessions[key as usize].logout_waiters.push(reply_tx);
        with_session!(self, key, logout);
        Ok(())
    }

    /// Handles a login whose caller has timed out. Keeps the session if it is up, and logs it out otherwise. Returns whether the
    /// session is up.
    pub fn stop_waiting(&mut self, sid: Sid) -> bool {
        let Ok(key) = self.session_of(sid) else { return false };
        let entry = &mut self.sessions[key as usize];
        entry.login_waiter = None;

        if entry.up {
            return true;
        }

        with_session!(self, key, logout);
        false
    }

    /// Runs the actions of a session.
    pub fn run_session_actions(&mut self, key: u32) -> bool {
        let mut any = false;
        if let Some(entry) = self.sessions.get_mut(key as usize) {
            entry.needs_poll = false;
        }

        while let Some(action) =
            self.sessions.get_mut(key as usize).and_then(|s| s.state_machine.poll_action())
        {
            any = true;
            self.session_action(key, action);
        }

        self.drive_scan(key);
        if let Some(entry) = self.sessions.get(key as usize) {
            self.next_deadline =
                self.next_deadline.min(entry.state_machine.next_deadline()).min(entry.login_deadline);
        }
        any
    }

    fn session_action(&mut self, key: u32, action: SessionAction) {
        match action {
            SessionAction::Completed { token, completed } => self.completed(key, token, completed),
            SessionAction::Transmit(conn) => {
                if let Some(slot) = self.sessions.get(key as usize).and_then(|s| s.socket_slot(conn)) {
                    self.sockets_to_transmit.push(slot);
                }
            }
            SessionAction::Resume(conn) => {
                if let Some(slot) = self.sessions.get(key as usize).and_then(|s| s.socket_slot(conn)) {
                    self.sockets_to_rearm.push(slot);
                }
            }
            SessionAction::Connect { conn, to } => self.connect(key, conn, &to),
            SessionAction::Close(conn) => self.close(key, conn),
            SessionAction::Managed { token, response } => self.on_tmf_response(token, response),
            SessionAction::Up => self.session_up(key),
            SessionAction::Down { reason } => self.session_down(key, &reason),
            SessionAction::ReplacementTimedOut => self.on_replacement_timeout(key),
            SessionAction::Discovered(response) => self.on_discovery_response(key, response),
            SessionAction::LunEvent { lun, sense } => self.on_lun_event(key, lun, &sense),
            SessionAction::Ended(end) => self.session_ended(key, &end),
        }
    }

    fn session_up(&mut self, key: u32) {
        let Some(entry) = self.sessions.get_mut(key as usize) else { return };
        if let Some(error) = entry.portal_group_mismatch() {
            tracing::error!(session = entry.sid, %error, "logging out of the new session");
            entry.local_error = Some(error);
            with_session!(self, key, logout);
            return;
        }

        let sid = entry.sid;
        let c = &entry.connect;

        if entry.was_up {
            tracing::warn!("connection{sid}:0 is operational after recovery ({} attempts)", entry.attempts);
        } else {
            tracing::warn!(
                "Connection{sid}:0 to [target: {}, portal: {},{}] through [iface: {}] is operational now",
                entry.target(),
                c.host,
                c.port,
                c.iface
            );
        }

        entry.up = true;
        entry.was_up = true;
        entry.is_recovery_timed_out = false;
        entry.attempts = 0;

        if entry.login_waiter.is_some() {
            entry.login_deadline = self.now + SCAN_TIMEOUT;
        }

        let paths: Vec<u32> = entry.luns.iter().filter_map(|u| u.path).collect();
        let portal = Some(entry.state_machine.info().current);
        let has_moved = std::mem::replace(&mut entry.last_portal, portal) != entry.last_portal;

        for path in paths {
            let is_held = self.paths.get(path as usize).is_some_and(|path| path.hold.is_some());
            if is_held || has_moved && self.holds_paths_of(key) {
                self.hold_path(path);
            } else {
                self.with_path(path, |disk, cx, path| disk.path_up(cx, path));
            }
        }

        // LUNs may have been added, removed or resized in the meantime.
        self.scan(key, None);
    }

    fn session_down(&mut self, key: u32, reason: &str) {
        let Some(entry) = self.sessions.get_mut(key as usize) else { return };
        tracing::warn!("connection{}:0: detected conn error ({reason})", entry.sid);
        entry.up = false;
        entry.attempts = 0;

        // The scan's results may be outdated, so its waiters wait for the next scan.
        if let Some(old) = entry.scan.take() {
            entry.rescan_waiters.get_or_insert_default().extend(old.waiters);
        }

        let paths: Vec<u32> = entry.luns.iter().filter_map(|u| u.path).collect();
        for path in paths {
            self.with_path(path, |disk, cx, path| disk.path_down(cx, path));
        }
    }

    fn on_replacement_timeout(&mut self, key: u32) {
        let Some(entry) = self.sessions.get_mut(key as usize) else { return };
        let after = entry.connect.limits.replacement_timeout;
        tracing::error!("session{}: session recovery timed out after {after} secs", entry.sid);
        entry.is_recovery_timed_out = true;

        let paths: Vec<u32> = entry.luns.iter().filter_map(|u| u.path).collect();
        for path in paths {
            self.with_path(path, |disk, cx, path| disk.path_failed(cx, path));
        }
    }

    fn session_ended(&mut self, key: u32, end: &SessionEndReason) {
        let was_up = self.sessions.get(key as usize).is_some_and(|s| s.was_up);

        // Do not treat this node as fenced if the session never logged in and the node has not joined its cluster yet. In that case,
        // the target has fenced an earlier incarnation, and the node's next incarnation may still log in.
        if let SessionEndReason::Failed(LoginFailure::Fenced(incarnation)) = end
            && (was_up || incarnation.epoch != Epoch(0))
        {
            self.on_fenced(incarnation);
        }

        let Some(entry) = self.sessions.get_mut(key as usize) else { return };
        for unit in std::mem::take(&mut entry.luns) {
            self.remove_lun(&unit);
        }

        // Complete the commands that disks submitted before they learned that the session had ended.
        while let Some(action) =
            self.sessions.get_mut(key as usize).and_then(|s| s.state_machine.poll_action())
        {
            self.session_action(key, action);
        }

        self.drop_paths(key);

        // Detach the sockets while the session is still in the table.
        let Some(entry) = self.sessions.get_mut(key as usize) else { return };
        let sockets = std::mem::take(&mut entry.sockets);
        self.orphan_sockets(sockets.into_iter().map(|(_, slot)| slot));

        let entry = self.sessions.remove(key as usize);
        if entry.was_up {
            let sid = entry.sid;
            let c = &entry.connect;
            tracing::warn!(
                "Connection{sid}:0 to [target: {}, portal: {},{}] through [iface: {}] is shutdown.{}",
                entry.target(),
                c.host,
                c.port,
                c.iface,
                match end {
                    SessionEndReason::LoggedOut => String::new(),
                    other => format!(" ({})", describe_end_reason(other)),
                }
            );
        }

        entry.notify_waiters(end);
    }

    fn on_discovery_response(&mut self, key: u32, response: SendTargetsResponse) {
        let Some(entry) = self.sessions.get_mut(key as usize) else { return };
        let Some((_, found)) = &mut entry.discovery else { return };

        for invalid_entry in &response.skipped {
            tracing::warn!(
                portal = %entry.connect.host,
                error = %invalid_entry,
                "skipping an invalid entry in the discovery response"
            );

            let invalid_entry = Some(invalid_entry.to_string());
            found.push(DiscoveredTarget {
                target: String::new(),
                host: String::new(),
                port: 0,
                group: 0,
                invalid_entry,
            });
        }

        for record in response.records {
            let target = record.name.to_string();
            if record.addresses.is_empty() {
                // RFC 7143 appendix C: the target is at the address that was queried.
                let host = entry.connect.host.clone();
                let port = entry.connect.port;
                found.push(DiscoveredTarget { target, host, port, group: 1, invalid_entry: None });
                continue;
            }

            found.extend(record.addresses.iter().map(|at| DiscoveredTarget {
                target: target.clone(),
                host: host_text(&at.host),
                port: at.port,
                group: at.group.unwrap_or(1),
                invalid_entry: None,
            }));
        }
    }

    /// Starts a scan, or schedules one if a scan is running or the session is down.
    pub fn scan(&mut self, key: u32, waiters: Option<ReplySender<()>>) {
        let Some(entry) = self.sessions.get_mut(key as usize) else { return };
        if entry.scan.is_some() || !entry.up {
            entry.rescan_waiters.get_or_insert_default().extend(waiters);
            return;
        }

        let mut all = entry.rescan_waiters.take().unwrap_or_default();
        all.extend(waiters);
        self.scans += 1;
        entry.scan = Some(Box::new(ActiveScan { number: self.scans, scan: LunScan::new(), waiters: all }));

        if !std::mem::replace(&mut entry.needs_poll, true) {
            self.sessions_to_poll.push(key);
        }
    }

    fn drive_scan(&mut self, key: u32) {
        let Some(entry) = self.sessions.get_mut(key as usize) else { return };
        let Some(active_scan) = &mut entry.scan else { return };
        let mut cx = initiator_core::disk::DiskContext { now: self.now, pool: self.ring.pool() };
        if let Some(command) = active_scan.scan.poll_command(&mut cx) {
            let number = active_scan.number;
            self.issue(key, CommandOwner::Scan(number), command);
            return;
        }

        let Some(result) = active_scan.scan.finish() else {
            self.next_deadline = self.next_deadline.min(active_scan.scan.next_deadline());
            return;
        };

        let waiters = entry.scan.take().map(|s| s.waiters).unwrap_or_default();
        let sid = entry.sid;
        let result = match result {
            Ok(scanned) => {
                self.apply_scan_result(key, scanned);
                Ok(())
            }
            Err(reason) => {
                tracing::error!(session = sid, error = %reason, "cannot list the LUNs");
                Err(error(
                    InitiatorErrorKind::Other,
                    format!("session {sid}: cannot list the LUNs: {reason}"),
                ))
            }
        };

        for reply_tx in waiters {
            let _ = reply_tx.send(result.clone());
        }

        let Some(entry) = self.sessions.get_mut(key as usize) else { return };

        // The login succeeds even if the session has no LUNs.
        entry.complete_login();
        if entry.rescan_waiters.is_some() {
            self.scan(key, None);
        }
    }

    pub fn on_scan_command_done(
        &mut self,
        key: u32,
        number: u64,
        completed: initiator_core::scsi::CompletedCommand,
    ) {
        let Some(entry) = self.sessions.get_mut(key as usize) else { return };
        if let Some(active_scan) = entry.scan.as_mut().filter(|s| s.number == number) {
            let mut cx = initiator_core::disk::DiskContext { now: self.now, pool: self.ring.pool() };
            active_scan.scan.completed(&mut cx, completed);

            if let Some(lun) = active_scan.scan.take_reset() {
                self.notify_lun_reset(key, lun);
            }
        }
    }

    /// Handles an asynchronous message about a LUN (RFC 7143 11.9.1). The LUN would also report the event as a unit attention, but
    /// only in reply to a command, and the next command may not be sent for a long time.
    fn on_lun_event(&mut self, key: u32, lun: u64, sense: &[u8]) {
        let Some(entry) = self.sessions.get(key as usize) else { return };
        tracing::info!(
            session = entry.sid,
            lun = %format_args!("{lun:#018x}"),
            sense = %format_args!("{sense:02x?}"),
            "the target reported an asynchronous SCSI event"
        );

        let unit = entry.luns.iter().find(|u| u.info.lun == lun);
        if let Some(path) = unit.and_then(|u| u.path) {
            let disk = self.paths[path as usize].disk;
            with_disk!(self, disk, refresh);
        }

        self.scan(key, None);
    }

    /// Completes the overdue logins, which succeed even if some LUNs have not responded.
    pub fn complete_overdue_logins(&mut self) {
        for (_, entry) in self.sessions.iter_mut().filter(|(_, s)| s.login_deadline <= self.now) {
            tracing::warn!(session = entry.sid, "logged in, but not all LUNs have responded");
            entry.complete_login();
        }
    }

    /// Returns the ID and target of every normal session.
    pub fn sids(&self) -> Vec<(Sid, Option<String>)> {
        let normal = self.sessions.iter().filter(|(_, s)| s.sid != 0);
        normal.map(|(_, s)| (s.sid, s.connect.target.clone())).collect()
    }

    /// Whether `target` has neither a session nor stale writes that it may still execute.
    pub fn is_target_unused(&self, target: &str) -> bool {
        !self.sessions.iter().any(|(_, s)| s.connect.target.as_deref() == Some(target))
            && !self.stale_luns.has_target(target)
    }
}

impl SessionEntry {
    fn complete_login(&mut self) {
        self.login_deadline = Mono::NEVER;
        if let Some(login) = self.login_waiter.take() {
            let _ = login.send(Ok(self.sid));
        }
    }

    /// Returns an error if the portal's group differs from the record's, which means that the record is outdated or describes
    /// another target.
    fn portal_group_mismatch(&self) -> Option<InitiatorError> {
        let info = self.state_machine.info();
        let want = u16::try_from(self.connect.group).ok()?;
        let got = info.portal_group.filter(|&got| got != want)?;
        let is_configured_portal =
            host_text(&info.current.host) == self.connect.host && info.current.port == self.connect.port;

        let message = format!(
            "portal group tag mismatch, expected {want}, received {got}: repeat the discovery at {},{}",
            self.connect.host, self.connect.port
        );

        // A redirection may lead into another group.
        (is_configured_portal && !self.was_up).then(|| error(InitiatorErrorKind::FatalLogin, message))
    }

    /// Reports the session's end to all waiters.
    fn notify_waiters(self, end: &SessionEndReason) {
        let failed = match (self.local_error.clone(), end) {
            (Some(local_error), _) => local_error,
            (None, SessionEndReason::Failed(failure)) => login_error(failure, self.tcp_connected),
            (None, other) => {
                error(InitiatorErrorKind::Login, format!("{}: {}", self.target(), describe_end_reason(other)))
            }
        };

        if let Some(login) = self.login_waiter {
            let _ = login.send(Err(failed.clone()));
        }

        if let Some((reply_tx, found)) = self.discovery {
            let complete = matches!(end, SessionEndReason::LoggedOut | SessionEndReason::LogoutTimedOut);
            let _ = reply_tx.send(if complete { Ok(found) } else { Err(failed) });
        }

        // A logout succeeds whatever the target replied, because the session has ended as requested.
        for reply_tx in self.logout_waiters {
            let _ = reply_tx.send(Ok(()));
        }

        let scans =
            self.scan.into_iter().flat_map(|s| s.waiters).chain(self.rescan_waiters.into_iter().flatten());
        for reply_tx in scans {
            let _ = reply_tx
                .send(Err(error(InitiatorErrorKind::NoSession, format!("session {} has ended", self.sid))));
        }
    }
}

pub(crate) fn host_text(host: &iscsi::address::Host) -> String {
    match host {
        iscsi::address::Host::Ip(ip) => ip.to_string(),
        iscsi::address::Host::Domain(name) => name.clone(),
    }
}

fn describe_end_reason(end: &SessionEndReason) -> String {
    match end {
        SessionEndReason::LoggedOut => "logged out".into(),
        SessionEndReason::LogoutTimedOut => "the target did not confirm the logout".into(),
        SessionEndReason::Failed(failure) => failure.to_string(),
        SessionEndReason::Dropped => "the target ended the session and does not allow a new login".into(),
    }
}

/// Maps a login failure to the exit code of open-iscsi 2.1.8. open-iscsi reports a refused connection as a timeout. It reports a fatal
/// error if the target fails to authenticate or violates the protocol.
pub(crate) fn login_error(failure: &LoginFailure, tcp_connected: bool) -> InitiatorError {
    let kind = match failure {
        LoginFailure::Connect { .. } => InitiatorErrorKind::TransportTimeout,
        LoginFailure::ConnectionLost => InitiatorErrorKind::Transport,
        LoginFailure::TimedOut if tcp_connected => InitiatorErrorKind::PduTimeout,
        LoginFailure::TimedOut => InitiatorErrorKind::TransportTimeout,
        LoginFailure::Refused(LoginStatus::AuthenticationFailure | LoginStatus::AuthorizationFailure) => {
            InitiatorErrorKind::Authentication
        }
        LoginFailure::Refused(status) if status.class() == 2 => InitiatorErrorKind::FatalLogin,
        LoginFailure::Auth(_) | LoginFailure::Protocol(_) | LoginFailure::Fenced(_) => {
            InitiatorErrorKind::FatalLogin
        }
        LoginFailure::Refused(_) => InitiatorErrorKind::Login,
    };
    error(kind, failure.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_failures_map_to_exit_code_kinds() {
        let connect = LoginFailure::Connect { portal: "10.0.0.1:3260".into(), error: "refused".into() };
        for (failure, tcp_connected, kind) in [
            (connect, false, InitiatorErrorKind::TransportTimeout),
            (LoginFailure::ConnectionLost, true, InitiatorErrorKind::Transport),
            (LoginFailure::TimedOut, false, InitiatorErrorKind::TransportTimeout),
            (LoginFailure::TimedOut, true, InitiatorErrorKind::PduTimeout),
            (
                LoginFailure::Refused(LoginStatus::AuthenticationFailure),
                true,
                InitiatorErrorKind::Authentication,
            ),
            (
                LoginFailure::Refused(LoginStatus::AuthorizationFailure),
                true,
                InitiatorErrorKind::Authentication,
            ),
            (LoginFailure::Refused(LoginStatus::NotFound), true, InitiatorErrorKind::FatalLogin),
            (LoginFailure::Refused(LoginStatus::ServiceUnavailable), true, InitiatorErrorKind::Login),
            (LoginFailure::Protocol("nonsense".into()), true, InitiatorErrorKind::FatalLogin),
        ] {
            let error = login_error(&failure, tcp_connected);
            assert_eq!(error.kind, kind, "{failure:?}");
            assert_eq!(error.message, failure.to_string());
        }
    }
}
