//! Session mode.

use std::collections::HashMap;
use std::path::Path;

use attach::Attachment;
use attach::api::ListAttachments;
use initiator_core::records::{NodeRecord, VERSION};
use initiator_engine::api::{SessionView, UnitView};
use initiator_engine::local::exit_code::{AdmError, AdmExitCode};
use serde_json::{Value, json};
use tool::SHORT_REQUEST_TIMEOUT;

use super::node::RecordFilter;
use super::options::OperationSet;
use super::portal::format_portal;
use super::{AdmResult, Iscsiadm};
use crate::adm::daemon_client::adm_error;

const EMPTY: &str = "<empty>";
/// The version of the kernel's transport class whose attributes `-P 3` shows.
const CLASS_VERSION: &str = "2.0-870";
/// The keys that `-P 2` shows, in output order.
const NEGOTIATED_KEYS: [&str; 9] = [
    "HeaderDigest",
    "DataDigest",
    "MaxRecvDataSegmentLength",
    "MaxXmitDataSegmentLength",
    "FirstBurstLength",
    "MaxBurstLength",
    "ImmediateData",
    "InitialR2T",
    "MaxOutstandingR2T",
];

impl Iscsiadm<'_, '_> {
    pub(super) fn session(&mut self) -> AdmResult {
        let has_action = self.options.logout || self.options.rescan || self.options.stats;
        if let Some(sid) = self.options.sid {
            return self.run_for_sid(sid, has_action);
        }

        if self.options.op == OperationSet::NEW {
            let text = "session mode: Operation 'new' only allowed with specific session IDs";
            return self.stop(AdmExitCode::Invalid, text);
        }

        if has_action {
            return self.node_op(&RecordFilter::default(), None);
        }

        let sessions = self.sessions()?;
        if sessions.is_empty() {
            return self.stop(AdmExitCode::NothingFound, "No active sessions.");
        }

        self.show_sessions(&sessions)
    }

    /// Handles `--sid`, which selects either the session or the record that it was created from.
    fn run_for_sid(&mut self, sid: u32, has_action: bool) -> AdmResult {
        let Some(session) = self.sessions()?.into_iter().find(|s| s.sid == sid) else {
            return self.stop(AdmExitCode::Sysfs, &format!("Could not get session info for sid {sid}"));
        };

        let op = self.options.op;
        if has_action {
            let only = |s: &SessionView| s.sid == sid;
            return match () {
                () if self.options.rescan => self.rescan(&only),
                () if self.options.stats => self.stats(&only),
                () => self.logout_matching(&only),
            };
        }

        if op == OperationSet::NONE && (self.options.level > 0 || self.options.json) {
            return self.show_sessions(&[session]);
        }

        let filter = RecordFilter {
            target: session.connect.target.clone(),
            host: Some(session.connect.host.clone()),
            port: Some(i32::from(session.connect.port)),
            iface: Some(session.connect.iface.clone()),
        };

        match op {
            OperationSet::NEW => self.login_to(&filter, true),
            _ => self.node_op(&filter, None),
        }
    }

    fn show_sessions(&mut self, sessions: &[SessionView]) -> AdmResult {
        let level = self.options.level;
        if self.options.json {
            let disks = self.disks()?;
            return self.json(&sessions.iter().map(|s| as_json(s, &disks)).collect::<Vec<_>>());
        }

        let text = match level {
            -1 | 0 => sessions.iter().map(format_line).collect(),
            1..=3 => self.format_session_tree(sessions, level)?,
            _ => return self.stop(AdmExitCode::Invalid, &format!("Invalid info level {level}. Try 0 - 3.")),
        };

        self.t.print(&text);
        Ok(())
    }

    /// Returns the attachment of each attached device, by device name.
    fn disks(&self) -> Result<HashMap<String, Attachment>, AdmError> {
        let all: Vec<Attachment> =
            match tool::request::<ListAttachments>(&self.t.root, &(), SHORT_REQUEST_TIMEOUT)
                .map_err(|e| adm_error(&e))
            {
                Err(error) if error.code == AdmExitCode::NoDaemon => Vec::new(),
                result => result?,
            };

        Ok(all.into_iter().map(|a| (a.name.clone(), a)).collect())
    }

    fn format_session_tree(&mut self, sessions: &[SessionView], level: i32) -> Result<String, AdmError> {
        let mut text = String::new();
        if level == 3 {
            text = format!("iSCSI Transport Class version {CLASS_VERSION}\nversion {VERSION}\n");
        }

        let disks = if level == 3 { self.disks()? } else { HashMap::new() };

        // The daemon does not reveal secrets, so read them from the records.
        let records = if self.options.secrets { self.nodes(None)?.readable } else { Vec::new() };
        let mut previous: Option<&SessionView> = None;

        for session in sessions {
            push_target_and_portal(&mut text, session, previous);
            push_interface(&mut text, session);
            push_state(&mut text, session);

            if level >= 2 {
                push_timeouts(&mut text, session);
                let record =
                    records.iter().map(|s| &s.node).find(|n| RecordFilter::of(n).matches_session(session));
                push_chap(&mut text, session, self.options.secrets, record);
                push_negotiated(&mut text, session);
            }

            if level == 3 {
                push_devices(&mut text, session, &disks);
            }

            previous = Some(session);
        }

        Ok(text)
    }
}

fn target(session: &SessionView) -> &str {
    session.connect.target.as_deref().unwrap_or_default()
}

fn format_line(s: &SessionView) -> String {
    let portal = format_portal(&s.connect.host, i32::from(s.connect.port));
    format!("tcp: [{}] {portal},{} {} (non-flash)\n", s.sid, s.group, target(s))
}

/// Appends the target and the portal, unless they are the same as for the previous session.
fn push_target_and_portal(text: &mut String, session: &SessionView, previous: Option<&SessionView>) {
    let previous = previous.filter(|b| target(b) == target(session));
    if previous.is_none() {
        text.push_str(&format!("Target: {} (non-flash)\n", target(session)));
    }

    let at = |s: &SessionView| (s.current_host.clone(), s.current_port);
    if previous.is_some_and(|b| at(b) == at(session)) {
        text.push('\n');
        return;
    }

    let current = format_portal(&session.current_host, i32::from(session.current_port));
    let persistent = format_portal(&session.connect.host, i32::from(session.connect.port));
    let group = session.group;
    text.push_str(&format!(
        "\tCurrent Portal: {current},{group}\n\tPersistent Portal: {persistent},{group}\n"
    ));
}

/// Appends a heading between two lines of asterisks.
fn push_heading(text: &mut String, title: &str, stars: usize) {
    let stars = "*".repeat(stars);
    text.push_str(&format!("\t\t{stars}\n\t\t{title}:\n\t\t{stars}\n"));
}

fn push_field_line(text: &mut String, name: &str, value: &str) {
    text.push_str(&format!("\t\t{name}: {value}\n"));
}

fn push_interface(text: &mut String, session: &SessionView) {
    push_heading(text, "Interface", 10);
    let address = session.local.map_or_else(
        || EMPTY.to_owned(),
        |local| match local {
            std::net::IpAddr::V4(local) => local.to_string(),
            std::net::IpAddr::V6(local) => format!("[{local}]"),
        },
    );

    push_field_line(text, "Iface Name", &session.connect.iface);
    push_field_line(text, "Iface Transport", "tcp");
    push_field_line(text, "Iface Initiatorname", &session.connect.initiator);
    push_field_line(text, "Iface IPaddress", &address);
    push_field_line(text, "Iface HWaddress", "default");
    push_field_line(text, "Iface Netdev", session.connect.device.as_deref().unwrap_or("default"));
}

fn push_state(text: &mut String, session: &SessionView) {
    let known = |word: &str| if word.is_empty() { "Unknown".to_owned() } else { word.to_owned() };
    push_field_line(text, "SID", &session.sid.to_string());
    push_field_line(text, "iSCSI Connection State", &known(&session.connection_state));
    push_field_line(text, "iSCSI Session State", &known(&session.session_state));
    push_field_line(text, "Internal iscsid Session State", &known(&session.internal_state));
}

fn push_timeouts(text: &mut String, session: &SessionView) {
    let limits = &session.connect.limits;
    push_heading(text, "Timeouts", 9);
    push_field_line(text, "Recovery Timeout", &limits.replacement_timeout.to_string());
    push_field_line(text, "Target Reset Timeout", &limits.tgt_reset_timeout.to_string());
    push_field_line(text, "LUN Reset Timeout", &limits.lu_reset_timeout.to_string());
    push_field_line(text, "Abort Timeout", &limits.abort_timeout.to_string());
}

fn push_chap(text: &mut String, session: &SessionView, secrets: bool, record: Option<&NodeRecord>) {
    let word = |word: Option<&str>| word.filter(|w| !w.is_empty()).unwrap_or(EMPTY).to_owned();
    let secret = |secret: Option<&str>| if secrets { word(secret) } else { "********".to_owned() };
    let auth = record.map(|n| &n.session.auth);
    let user =
        |account: &Option<initiator_engine::api::Account>| word(account.as_ref().map(|a| a.user.as_str()));

    push_heading(text, "CHAP", 5);
    push_field_line(text, "username", &user(&session.connect.account));
    push_field_line(text, "password", &secret(auth.map(|a| &*a.password)));
    push_field_line(text, "username_in", &user(&session.connect.target_account));

    // open-iscsi labels both secrets "password" when it reveals them.
    let name = if secrets { "password" } else { "password_in" };
    push_field_line(text, name, &secret(auth.map(|a| &*a.password_in)));
}

fn push_negotiated(text: &mut String, session: &SessionView) {
    push_heading(text, "Negotiated iSCSI params", 24);
    for name in NEGOTIATED_KEYS {
        if let Some((_, value)) = session.negotiated.iter().find(|(key, _)| key == name) {
            push_field_line(text, name, value);
        }
    }
}

fn push_devices(text: &mut String, session: &SessionView, disks: &HashMap<String, Attachment>) {
    push_heading(text, "Attached SCSI devices", 24);

    // A session in user space has no real SCSI host. open-iscsi has one per session, numbered from 0.
    let host = session.kernel_host.unwrap_or(session.sid.saturating_sub(1));
    text.push_str(&format!("\t\tHost Number: {host}\tState: running\n"));

    for unit in &session.luns {
        text.push_str(&format!("\t\tscsi{host} Channel 00 Id 0 Lun: {}\n", unit.lun));
        if let Some(disk) = block_device(session, unit, disks).and_then(Path::file_name) {
            let disk = disk.display();
            text.push_str(&format!("\t\t\tAttached scsi disk {disk}\t\tState: {}\n", unit.state));
        }
    }
}

/// A LUN's block device, such as /dev/loop3, or /dev/sdc on the kernel data path.
fn block_device<'a>(
    session: &SessionView,
    unit: &'a UnitView,
    disks: &'a HashMap<String, Attachment>,
) -> Option<&'a Path> {
    let device = unit.device.as_ref()?;

    if session.kernel_host.is_some() { Some(Path::new(device)) } else { Some(&disks.get(device)?.path) }
}

fn as_json(session: &SessionView, disks: &HashMap<String, Attachment>) -> Value {
    let units = session.luns.iter().map(|unit| {
        let path = block_device(session, unit, disks);
        json!({
            "lun": unit.lun, "device": unit.device, "block_device": path, "vendor": unit.vendor,
            "product": unit.product, "revision": unit.revision, "size_bytes": unit.size_bytes, "state": unit.state,
        })
    });
    json!({
        "sid": session.sid, "target": target(session), "address": session.connect.host,
        "port": session.connect.port, "group": session.group, "iface": session.connect.iface,
        "current_address": session.current_host, "current_port": session.current_port,
        "initiator": session.connect.initiator, "connection_state": session.connection_state,
        "session_state": session.session_state, "why": session.down_reason,
        "negotiated": session.negotiated.iter().cloned().collect::<HashMap<_, _>>(),
        "data_path": if session.kernel_host.is_some() { "kernel" } else { "user" },
        "units": units.collect::<Vec<_>>(),
    })
}
