//! Node mode: manages node records, and selects the records and sessions that match the command line.

use std::collections::{BTreeMap, HashSet};
use std::net::{IpAddr, ToSocketAddrs};
use std::sync::{Mutex, mpsc};
use std::time::Duration;

use initiator_core::records::iface::TRANSPORT;
use initiator_core::records::value::{BoundedString, Origin};
use initiator_core::records::{IfaceRecord, NodeRecord, Record, ShowOptions};
use initiator_engine::api::SessionView;
use initiator_engine::local::db::{NodeRecords, StoredNode, UnreadableRecord};
use initiator_engine::local::exit_code::{AdmError, AdmExitCode};
use runtime::task;
use serde_json::{Value, json};

use super::options::OperationSet;
use super::portal::format_portal;
use super::{AdmResult, EarlyExit, Iscsiadm, tree};

/// The timeout for a name lookup. A resolver with unreachable servers could take minutes.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The filter from `--targetname`, `--portal` and `--interface`. A field that is not given matches everything.
#[derive(Clone, Debug, Default)]
pub(super) struct RecordFilter {
    pub target: Option<String>,
    pub host: Option<String>,
    pub port: Option<i32>,
    pub iface: Option<String>,
}

impl RecordFilter {
    /// Whether the filter matches everything.
    fn is_empty(&self) -> bool {
        self.target.is_none() && self.host.is_none() && self.iface.is_none()
    }

    fn matches_fields(&self, target: &str, host: &str, port: i32, iface: &str) -> bool {
        self.target.as_deref().is_none_or(|t| t == target)
            && self.port.is_none_or(|p| p == port)
            && self.iface.as_deref().is_none_or(|i| i == iface)
            && self.host.as_deref().is_none_or(|h| same_host(h, host))
    }

    pub fn matches_node(&self, node: &NodeRecord) -> bool {
        self.matches_fields(&node.name, &node.conn.address, node.conn.port, &node.iface.name)
    }

    pub fn matches_session(&self, s: &SessionView) -> bool {
        let target = s.connect.target.as_deref().unwrap_or_default();
        self.matches_fields(target, &s.connect.host, i32::from(s.connect.port), &s.connect.iface)
    }

    /// Returns the filter that matches only `node`.
    pub fn of(node: &NodeRecord) -> RecordFilter {
        RecordFilter {
            target: Some(node.name.to_string()),
            host: Some(node.conn.address.to_string()),
            port: Some(node.conn.port),
            iface: Some(node.iface.name.to_string()),
        }
    }
}

/// The records that have a session, by target, host, port and interface.
pub(super) struct RecordsInUse(HashSet<(String, String, i32, String)>);

impl RecordsInUse {
    pub fn of(sessions: &[SessionView]) -> RecordsInUse {
        let record_key = |s: &SessionView| {
            let c = &s.connect;
            (c.target.clone().unwrap_or_default(), c.host.clone(), i32::from(c.port), c.iface.clone())
        };
        RecordsInUse(sessions.iter().map(record_key).collect())
    }

    pub fn has(&self, node: &NodeRecord) -> bool {
        let record_key = (
            node.name.to_string(),
            node.conn.address.to_string(),
            node.conn.port,
            node.iface.name.to_string(),
        );
        self.0.contains(&record_key)
    }
}

/// Whether `filter` matches this broken record, judging by its path.
fn may_match(record: &UnreadableRecord, filter: &RecordFilter) -> bool {
    let mut parts = record.portal.split(',');
    let host = parts.next().unwrap_or_default();
    let port = parts.next().and_then(|p| p.parse().ok()).unwrap_or(0);
    filter.matches_fields(&record.target, host, port, &record.iface)
}

/// Whether two hosts are the same, compared as text, as addresses, or by resolving their names.
fn same_host(a: &str, b: &str) -> bool {
    let address = |text: &str| text.parse::<IpAddr>().ok();
    match (address(a), address(b)) {
        _ if a == b => true,
        (Some(a), Some(b)) => a == b,
        _ => resolve(a).is_some_and(|a| resolve(b) == Some(a)),
    }
}

/// The outcome of deleting the matching records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DeleteOutcome {
    NoMatch,
    All,
    SomeInUse,
}

/// Returns the first address of a host name. Each name is looked up once, with the timeout [`RESOLVE_TIMEOUT`].
fn resolve(name: &str) -> Option<IpAddr> {
    static RESOLVED_HOSTS: Mutex<BTreeMap<String, Option<IpAddr>>> = Mutex::new(BTreeMap::new());

    let mut known = base::lock(&RESOLVED_HOSTS);
    if let Some(address) = known.get(name) {
        return *address;
    }

    let (sender, receiver) = mpsc::channel();
    let owned = name.to_owned();
    let lookup = task::detach("host-lookup", move || {
        let found = (owned.as_str(), 0).to_socket_addrs().ok().and_then(|mut all| all.next());
        // The receiver is gone after the timeout.
        let _ = sender.send(found.map(|a| a.ip()));
    });

    let address = lookup.ok().and_then(|()| receiver.recv_timeout(RESOLVE_TIMEOUT).ok()).flatten();
    known.insert(name.to_owned(), address);
    address
}

impl Iscsiadm<'_, '_> {
    pub(super) fn node(&mut self) -> AdmResult {
        if let Some(when) = self.options.login_all.clone() {
            return self.login_all(&when);
        }
        if let Some(when) = self.options.logout_all.clone() {
            return self.logout_all(&when);
        }

        let iface = self.named_iface()?;
        let filter = self.record_filter(iface.as_ref());
        self.node_op(&filter, iface)
    }

    /// Returns the interface named on the command line. As in open-iscsi, only the first one counts.
    fn named_iface(&mut self) -> Result<Option<IfaceRecord>, EarlyExit> {
        if self.options.ifaces.len() > 1 {
            let first = &self.options.ifaces[0];
            let text = format!("NODE mode only accepts one interface. Using the first one, {first}.");
            self.error(&text);
        }

        let Some(name) = self.options.ifaces.first().cloned() else { return Ok(None) };
        match self.db.iface(&name)? {
            Some(iface) => Ok(Some(iface)),
            None => {
                self.error(&format!("Could not read iface info for {name}."));
                // open-iscsi exits with its out-of-memory code here.
                Err(EarlyExit::Reported(AdmExitCode::NoMemory))
            }
        }
    }

    fn record_filter(&self, iface: Option<&IfaceRecord>) -> RecordFilter {
        let target = self.options.target.as_ref().map(|name| self.db.stored_target_name(name));
        let portal = self.options.portal.as_ref();
        RecordFilter {
            target,
            host: portal.map(|p| p.host.clone()),
            port: portal.map(|p| p.port.unwrap_or(3260)),
            iface: iface.map(|i| i.name.to_string()),
        }
    }

    /// Runs the requested operation on the matching records or sessions. Session mode also uses this.
    pub(super) fn node_op(&mut self, filter: &RecordFilter, iface: Option<IfaceRecord>) -> AdmResult {
        let op = self.options.op;
        let login = self.options.login;
        let logout = self.options.logout;

        if op == OperationSet::NEW {
            return self.new_nodes(iface);
        }
        if self.options.rescan {
            return self.rescan(&|s| filter.matches_session(s));
        }
        if self.options.stats {
            return self.stats(&|s| filter.matches_session(s));
        }
        if login && logout {
            return self.stop(AdmExitCode::Invalid, "Invalid parameters. Both login and logout passed in");
        }
        if (login || logout) && op != OperationSet::NONE {
            return self.stop(AdmExitCode::Invalid, "Invalid parameters. Login/logout and op passed in");
        }
        if login {
            return self.login_matching(filter);
        }
        if logout {
            return self.logout_matching(&|s| filter.matches_session(s));
        }
        if op == OperationSet::NONE && filter.is_empty() {
            return self.list_nodes();
        }

        match op {
            OperationSet::NONE | OperationSet::SHOW => self.show_nodes(filter),
            OperationSet::UPDATE => self.update_nodes(filter),
            OperationSet::DELETE => self.delete_nodes(filter),
            _ => self.stop(AdmExitCode::Invalid, "operation is not supported."),
        }
    }

    /// Loads all node records, or those of one target. The caller reports broken records after it has handled the others.
    pub(super) fn nodes(&self, target: Option<&str>) -> Result<NodeRecords, AdmError> {
        let _lock = self.db.lock()?;
        Ok(self.db.nodes(target)?)
    }

    /// Reports the matching broken records, and fails if there are any.
    pub(super) fn report_unreadable_records(
        &mut self,
        nodes: &NodeRecords,
        filter: &RecordFilter,
    ) -> AdmResult {
        let mut result = Ok(());
        for broken in nodes.unreadable.iter().filter(|b| may_match(b, filter)) {
            self.error(&broken.error.to_string());
            result = Err(EarlyExit::Reported(AdmExitCode::Database));
        }
        result
    }

    /// Warns about empty records. Call this only for operations that use the records' settings. A plain listing does not warn, because
    /// programs treat any output on standard error as a failure.
    pub(super) fn warn_empty_records(&mut self, nodes: &NodeRecords, filter: &RecordFilter) {
        for stored in nodes.readable.iter().filter(|s| s.empty && filter.matches_node(&s.node)) {
            let path = stored.path.display();
            self.error(&format!(
                "{path}: the record is empty, so default settings apply; recreate it with -o new"
            ));
        }
    }

    fn list_nodes(&mut self) -> AdmResult {
        let level = self.options.level;
        if !matches!(level, -1..=1) {
            return self.stop(AdmExitCode::Invalid, &format!("Invalid info level {level}. Try 0 or 1."));
        }

        let nodes = self.nodes(None)?;
        if nodes.readable.is_empty() && nodes.unreadable.is_empty() {
            return self.stop(AdmExitCode::NothingFound, "No records found");
        }

        let records: Vec<&NodeRecord> = nodes.readable.iter().map(|s| &s.node).collect();
        if self.options.json {
            self.json(&records.iter().map(|n| summary_json(n)).collect::<Vec<_>>())?;
        } else if level == 1 {
            let text = tree::nodes(&records, "", true);
            self.t.print(&text);
        } else {
            // An unknown portal group tag is -1, which open-iscsi prints as unsigned here.
            let text: String =
                records.iter().map(|n| format_line(n, &n.tpgt.cast_unsigned().to_string())).collect();
            self.t.print(&text);
        }

        self.report_unreadable_records(&nodes, &RecordFilter::default())
    }

    fn show_nodes(&mut self, filter: &RecordFilter) -> AdmResult {
        let nodes = self.nodes(filter.target.as_deref())?;
        self.warn_empty_records(&nodes, filter);

        let show = ShowOptions { secrets: self.options.secrets };
        let matching: Vec<&NodeRecord> =
            nodes.readable.iter().map(|s| &s.node).filter(|n| filter.matches_node(n)).collect();
        if matching.is_empty() {
            self.report_unreadable_records(&nodes, filter)?;
            return self.stop(AdmExitCode::NothingFound, "No records found");
        }

        if self.options.json {
            self.json(&matching.iter().map(|n| record_json(*n, show)).collect::<Vec<_>>())?;
        } else {
            let text: String = matching.iter().map(|n| n.show(show)).collect();
            self.t.print(&text);
        }

        self.report_unreadable_records(&nodes, filter)
    }

    /// Creates a record. If the target or the portal is omitted, creates a record with this interface for each existing match.
    fn new_nodes(&mut self, iface: Option<IfaceRecord>) -> AdmResult {
        let iface = iface.unwrap_or_else(IfaceRecord::default_iface);
        let portal = self.options.portal.clone();
        let port = portal.as_ref().map(|p| p.port.unwrap_or(3260));
        let group = portal.as_ref().map(|p| p.group);
        let target = self.options.target.clone();

        // Do not warn about unknown settings, because os-brick treats any output on standard error as a failure.
        let defaults = self.db.config()?.node;
        let lock = self.db.lock()?;
        let mut wanted: Vec<(String, String, i32, i32)> = Vec::new();

        if let (Some(target), Some(portal), Some(port), Some(group)) = (&target, &portal, port, group) {
            wanted.push((target.clone(), portal.host.clone(), port, group));
        } else if target.is_some() || portal.is_some() {
            let filter = RecordFilter { target, host: portal.map(|p| p.host), port, iface: None };
            for StoredNode { node, .. } in self
                .db
                .nodes(filter.target.as_deref())?
                .readable
                .iter()
                .filter(|s| filter.matches_node(&s.node))
            {
                let one = (node.name.to_string(), node.conn.address.to_string(), node.conn.port, node.tpgt);
                if !wanted.contains(&one) {
                    wanted.push(one);
                }
            }
        }

        if wanted.is_empty() {
            let text = "Error while adding record: a new record needs --targetname and --portal";
            return self.stop(AdmExitCode::Invalid, text);
        }

        let mut added = String::new();
        for (target, host, port, group) in wanted {
            let mut node = defaults.clone();
            node.name = target_name(&target)?;
            node.conn.address = BoundedString::new(&host)
                .map_err(|e| AdmError::invalid(format!("invalid portal address {host:?}: expected {e}")))?;
            node.conn.port = port;
            node.tpgt = group;
            node.iface = iface.clone();
            node.discovery_type = Origin::Static;
            self.db.write_node(&lock, &node)?;

            let iface = format_iface(&iface);
            added.push_str(&format!("New iSCSI node [{iface} {host},{port},{group} {target}] added\n"));
        }

        self.db.commit(lock)?;
        self.t.print(&added);
        Ok(())
    }

    fn update_nodes(&mut self, filter: &RecordFilter) -> AdmResult {
        if self.options.params.is_empty() {
            return self.stop(AdmExitCode::Invalid, "update requires name and value");
        }

        let mut params = self.options.params.clone();
        for (key, value) in &mut params {
            // Old records used this key name.
            if key == "node.transport_name" {
                "iface.transport_name".clone_into(key);
            }

            if key.starts_with("iface.") && key != "iface.transport_name" {
                let text = format!("Cannot modify {key}. Use iface mode to update this value.");
                return self.stop(AdmExitCode::Invalid, &text);
            }

            if key == "iface.transport_name" {
                if self.sessions()?.iter().any(|s| filter.matches_session(s)) {
                    let text = "Cannot modify node/iface transport name while a session is using it. Log out the \
                                session then update record.";
                    return self.stop(AdmExitCode::SessionExists, text);
                }
                if value != TRANSPORT {
                    let text =
                        format!("Cannot modify {key}: Plinth supports only software iSCSI ({TRANSPORT})");
                    return self.stop(AdmExitCode::Invalid, &text);
                }
            }
        }

        let lock = self.db.lock()?;
        let nodes = self.db.nodes(filter.target.as_deref())?;
        let mut matching: Vec<StoredNode> =
            nodes.readable.iter().filter(|s| filter.matches_node(&s.node)).cloned().collect();
        if matching.is_empty() {
            self.report_unreadable_records(&nodes, filter)?;
            return self.stop(AdmExitCode::NothingFound, "No records found");
        }

        // Validate every change on every record first, so that an invalid change modifies nothing.
        for (key, value) in &params {
            for stored in &mut matching {
                if let Err(e) = stored.node.change(key, value) {
                    self.error(&e.to_string());
                    let text = "Could not execute operation on all records: invalid parameter";
                    return self.stop(AdmExitCode::Invalid, text);
                }
            }
        }

        for stored in &matching {
            self.db.update_node(&lock, stored)?;
        }

        self.db.commit(lock)?;
        self.report_unreadable_records(&nodes, filter)
    }

    fn delete_nodes(&mut self, filter: &RecordFilter) -> AdmResult {
        match self.delete_records(filter)? {
            DeleteOutcome::NoMatch => self.stop(AdmExitCode::NothingFound, "No records found"),
            DeleteOutcome::All => Ok(()),
            DeleteOutcome::SomeInUse => {
                let text = "Could not execute operation on all records: session exists";
                self.stop(AdmExitCode::SessionExists, text)
            }
        }
    }

    /// Removes the matching records. Those that a session uses are kept and reported.
    pub(super) fn delete_records(&mut self, filter: &RecordFilter) -> Result<DeleteOutcome, EarlyExit> {
        let in_use = RecordsInUse::of(&self.sessions()?);
        let lock = self.db.lock()?;
        let nodes = self.db.nodes(filter.target.as_deref())?;
        let mut deleted = DeleteOutcome::NoMatch;

        for broken in nodes.unreadable.iter().filter(|b| may_match(b, filter)) {
            self.db.remove_unreadable(&lock, broken)?;
            deleted = DeleteOutcome::All;
        }

        let mut any_in_use = false;
        for stored in nodes.readable.iter().filter(|s| filter.matches_node(&s.node)) {
            if in_use.has(&stored.node) {
                self.report_record_in_use(&stored.node);
                any_in_use = true;
            } else {
                self.db.remove_node(&lock, stored)?;
                deleted = DeleteOutcome::All;
            }
        }

        self.db.commit(lock)?;
        Ok(if any_in_use { DeleteOutcome::SomeInUse } else { deleted })
    }

    pub(super) fn report_record_in_use(&mut self, node: &NodeRecord) {
        let text = format!(
            "This command will remove the record [iface: {}, target: {}, portal: {},{}], but a session is using it. \
             Logout session then rerun command to remove record.",
            node.iface.name, node.name, node.conn.address, node.conn.port
        );
        self.error(&text);
    }
}

/// Validates the target name of a new record.
pub(super) fn target_name(name: &str) -> Result<BoundedString<223>, AdmError> {
    let bad = |reason: String| AdmError::invalid(format!("Invalid target name '{name}': {reason}"));
    iscsi::name::IscsiName::parse(name).map_err(|e| bad(e.to_string()))?;
    BoundedString::new(name).map_err(|e| bad(format!("expected {e}")))
}

/// Formats a record as one line, with `group` as its portal group tag.
pub(super) fn format_line(node: &NodeRecord, group: &str) -> String {
    format!("{},{group} {}\n", format_portal(&node.conn.address, node.conn.port), node.name)
}

/// Formats an interface for messages.
pub(super) fn format_iface(iface: &IfaceRecord) -> String {
    format!(
        "{}:[hw={},ip={},net_if={},iscsi_if={}]",
        iface.transport, iface.hwaddress, iface.ipaddress, iface.device, iface.name
    )
}

pub(super) fn summary_json(node: &NodeRecord) -> Value {
    json!({
        "target": &*node.name, "address": &*node.conn.address, "port": node.conn.port, "group": node.tpgt,
        "iface": &*node.iface.name, "startup": node.startup.word(),
    })
}

/// A whole record as JSON.
pub(super) fn record_json(record: &impl Record, show: ShowOptions) -> Value {
    let pairs = record.show_pairs(show).into_iter();
    Value::Object(pairs.map(|(key, value)| (key.to_owned(), Value::String(value))).collect())
}
