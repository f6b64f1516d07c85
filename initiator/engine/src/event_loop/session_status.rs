//! Session status for management commands, in the terms of iscsid and the kernel's transport class.

use initiator_core::session::{InitiatorSessionState, SessionStats, SessionStatus};
use iscsi::params::ConnectionParams;

use super::InitiatorEngine;
use super::sessions::{SessionEntry, host_text};
use crate::api::{Account, ConnectParams, SessionView};

impl InitiatorEngine {
    /// Returns the status of every session except discovery sessions.
    pub fn session_views(&self) -> Vec<SessionView> {
        let normal = self.sessions.iter().filter(|(_, s)| s.sid != 0);
        let mut views: Vec<SessionView> = normal.map(|(key, s)| self.session_view(key as u32, s)).collect();
        views.sort_by_key(|v| v.sid);
        views
    }

    fn session_view(&self, key: u32, entry: &SessionEntry) -> SessionView {
        let info = entry.state_machine.info();
        SessionView {
            is_scanned: entry.is_scanned,
            sid: entry.sid,
            kernel_host: None,
            connect: without_secrets(&entry.connect),
            incarnation: entry.incarnation.as_ref().map(ToString::to_string),
            current_host: host_text(&info.current.host),
            current_port: info.current.port,
            group: info.portal_group.map_or(entry.connect.group, i32::from),
            local: entry
                .sockets
                .first()
                .and_then(|&(_, slot)| self.sockets.get(slot as usize)?.local_address()),
            connection_state: connection_state(info.state, entry).to_owned(),
            session_state: session_state(info.state).to_owned(),
            internal_state: if info.state == InitiatorSessionState::Failed { "REOPEN" } else { "NO CHANGE" }
                .to_owned(),
            negotiated: negotiated(&info),
            luns: self.lun_views(key),
            stats: stats(&info.stats, entry.timed_out_commands),
            down_reason: info.down_reason,
        }
    }
}

pub(crate) fn without_secrets(connect: &ConnectParams) -> ConnectParams {
    let hide = |a: &Account| Account { user: a.user.clone(), secret: String::new() };
    ConnectParams {
        account: connect.account.as_ref().map(hide),
        target_account: connect.target_account.as_ref().map(hide),
        ..connect.clone()
    }
}

fn connection_state(state: InitiatorSessionState, entry: &SessionEntry) -> &'static str {
    match state {
        InitiatorSessionState::LoggedIn => "LOGGED IN",
        InitiatorSessionState::LoggingOut => "IN LOGOUT",
        InitiatorSessionState::Ended => "FREE",
        // The session is between attempts, logging in on a socket, or still connecting.
        InitiatorSessionState::Free | InitiatorSessionState::Failed if entry.sockets.is_empty() => "FREE",
        InitiatorSessionState::Free | InitiatorSessionState::Failed if entry.tcp_connected => "IN LOGIN",
        InitiatorSessionState::Free | InitiatorSessionState::Failed => "TRANSPORT WAIT",
    }
}

fn session_state(state: InitiatorSessionState) -> &'static str {
    match state {
        InitiatorSessionState::LoggedIn | InitiatorSessionState::LoggingOut => "LOGGED_IN",
        InitiatorSessionState::Failed => "FAILED",
        InitiatorSessionState::Free | InitiatorSessionState::Ended => "FREE",
    }
}

/// What `iscsiadm -m session -P 2` lists, in its order.
fn negotiated(info: &SessionStatus) -> Vec<(String, String)> {
    let default = ConnectionParams::default();
    let c = info.connections.first().map_or(&default, |c| &c.1);
    let s = &info.params;
    let yes_or_no = |b: bool| if b { "Yes" } else { "No" }.to_owned();
    let all = [
        ("HeaderDigest", c.header_digest.to_string()),
        ("DataDigest", c.data_digest.to_string()),
        ("MaxRecvDataSegmentLength", c.max_recv_len.to_string()),
        ("MaxXmitDataSegmentLength", c.max_send_len.to_string()),
        ("FirstBurstLength", s.first_burst_len.to_string()),
        ("MaxBurstLength", s.max_burst_len.to_string()),
        ("ImmediateData", yes_or_no(s.immediate_data)),
        ("InitialR2T", yes_or_no(s.initial_r2t)),
        ("MaxOutstandingR2T", s.max_outstanding_r2t.to_string()),
    ];

    all.map(|(key, value)| (key.to_owned(), value)).to_vec()
}

/// What `iscsiadm -m session --stats` lists, in its order.
pub(crate) const COUNTER_NAMES: [&str; 21] = [
    "txdata_octets",
    "rxdata_octets",
    "noptx_pdus",
    "scsicmd_pdus",
    "tmfcmd_pdus",
    "login_pdus",
    "text_pdus",
    "dataout_pdus",
    "logout_pdus",
    "snack_pdus",
    "noprx_pdus",
    "scsirsp_pdus",
    "tmfrsp_pdus",
    "textrsp_pdus",
    "datain_pdus",
    "logoutrsp_pdus",
    "r2t_pdus",
    "async_pdus",
    "rjt_pdus",
    "digest_err",
    "timeout_err",
];

fn stats(s: &SessionStats, timed_out_commands: u64) -> Vec<(String, u64)> {
    let counters: [u64; COUNTER_NAMES.len()] = [
        s.tx_bytes,
        s.rx_bytes,
        s.noop_tx_pdus,
        s.scsi_cmd_pdus,
        s.tmf_cmd_pdus,
        s.login_cmd_pdus,
        s.text_cmd_pdus,
        s.dataout_pdus,
        s.logout_cmd_pdus,
        s.snack_pdus,
        s.noop_rx_pdus,
        s.scsi_rsp_pdus,
        s.tmf_rsp_pdus,
        s.text_rsp_pdus,
        s.datain_pdus,
        s.logout_rsp_pdus,
        s.r2t_pdus,
        s.async_pdus,
        s.rjt_pdus,
        s.digest_errors,
        timed_out_commands,
    ];

    COUNTER_NAMES.map(str::to_owned).into_iter().zip(counters).collect()
}
