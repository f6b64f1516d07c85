//! The discovery modes: manage discovery records, and query portals for targets.

use std::collections::HashSet;

use initiator_core::records::iface::{DEFAULT, TRANSPORT};
use initiator_core::records::value::{AuthMethod, BoundedString, Method, Origin};
use initiator_core::records::{DiscoveryRecord, IfaceRecord, IscsidConf, NodeRecord, Record, ShowOptions};
use initiator_engine::api::DiscoveredTarget;
use initiator_engine::local::db::{DbError, RecordLink};
use initiator_engine::local::exit_code::{AdmError, AdmExitCode};
use initiator_engine::local::operations::Discover;
use initiator_engine::local::session_params;

use super::node::{RecordsInUse, format_line, record_json, summary_json};
use super::options::{DiscoveryType, OperationSet};
use super::{AdmResult, EarlyExit, Iscsiadm, tree};
use crate::adm::daemon_client::{login_reply_timeout, request};

const ISNS_PORT: i32 = 3205;
const PORTAL_REQUIRED_MESSAGE: &str = "Please specify portal as <ipaddr>[:<ipport>]";
const SLP_UNSUPPORTED_MESSAGE: &str = "SLP discovery is not fully implemented yet.";

impl Iscsiadm<'_, '_> {
    /// `-m discovery`: runs a discovery with the settings from iscsid.conf, which are then stored in the record.
    pub(super) fn discovery(&mut self) -> AdmResult {
        let op = self.options.op;
        match self.options.kind {
            Some(DiscoveryType::SendTargets) => {
                let Some((host, port)) = self.host_and_port(3260) else {
                    return self.stop(AdmExitCode::Invalid, PORTAL_REQUIRED_MESSAGE);
                };

                let record = self.new_record(Method::SendTargets, &host, port)?;
                return self.discover(&record, true);
            }
            Some(DiscoveryType::Isns) => return self.reject_isns(),
            Some(DiscoveryType::Slp) => return self.stop(AdmExitCode::Invalid, SLP_UNSUPPORTED_MESSAGE),
            Some(DiscoveryType::Firmware) => return self.firmware(),
            None => {}
        }

        let Some((host, port)) = self.host_and_port(3260) else {
            return if op.is_show_only() {
                self.list_discoveries()
            } else {
                self.stop(AdmExitCode::Invalid, "Invalid operation.")
            };
        };

        let Some(record) = self.db.discovery(Method::SendTargets, &host, port)? else {
            return self.stop(AdmExitCode::Invalid, &format!("Discovery record [{host},{port}] not found!"));
        };
        if self.options.discover || self.options.login {
            return self.discover(&record, false);
        }

        match op {
            OperationSet::NONE | OperationSet::SHOW => self.show_discovery(&record),
            OperationSet::DELETE => self.delete_discovery(&record),
            OperationSet::UPDATE | OperationSet::NEW => self.stop(
                AdmExitCode::Invalid,
                "Operations new and update for discovery mode is not supported. Use discoverydb mode.",
            ),
            _ => self.stop(AdmExitCode::Invalid, "Invalid operation."),
        }
    }

    /// `-m discoverydb`: creates and updates records, and runs a discovery with a record's own settings.
    pub(super) fn discovery_db(&mut self) -> AdmResult {
        let op = self.options.op;
        let discover = self.options.discover;
        let (method, port) = match self.options.kind {
            Some(DiscoveryType::SendTargets) => (Method::SendTargets, 3260),
            Some(DiscoveryType::Isns) => (Method::Isns, ISNS_PORT),
            Some(DiscoveryType::Slp) => return self.stop(AdmExitCode::Invalid, SLP_UNSUPPORTED_MESSAGE),
            Some(DiscoveryType::Firmware) if discover => return self.firmware(),
            Some(DiscoveryType::Firmware) => {
                return self
                    .stop(AdmExitCode::Invalid, "Invalid command. Possibly missing --discover argument.");
            }
            None => {
                let text = match self.options.portal {
                    None if op.is_show_only() => return self.list_discoveries(),
                    None => "Invalid operation. Operation not supported.",
                    Some(_) if op == OperationSet::NONE => {
                        "Invalid command. Portal not needed or Possibly missing discovery --type."
                    }
                    Some(_) => "Invalid command. Possibly missing discovery --type.",
                };
                return self.stop(AdmExitCode::Invalid, text);
            }
        };

        let Some((host, port)) = self.host_and_port(port) else {
            return self.stop(AdmExitCode::Invalid, PORTAL_REQUIRED_MESSAGE);
        };

        if op.has(OperationSet::NEW) && !discover {
            let record = self.new_record(method, &host, port)?;
            let lock = self.db.lock()?;
            self.db.write_discovery(&lock, &record)?;
            self.db.commit(lock)?;
            self.info(&format!("New discovery record for [{host},{port}] added."));
            return Ok(());
        }

        let found = self.db.discovery(method, &host, port)?;
        if discover {
            if method == Method::Isns {
                return self.reject_isns();
            }

            let is_new = found.is_none();
            let record = match found {
                Some(record) => record,
                None => self.new_record(method, &host, port)?,
            };

            return self.discover(&record, is_new);
        }

        let Some(mut record) = found else {
            return self.stop(AdmExitCode::Database, &format!("Discovery record [{host},{port}] not found."));
        };

        match op {
            OperationSet::NONE | OperationSet::SHOW => self.show_discovery(&record),
            OperationSet::DELETE => self.delete_discovery(&record),
            OperationSet::UPDATE => self.update_discovery(&mut record),
            _ => self.stop(AdmExitCode::Invalid, "Operation is not supported."),
        }
    }

    fn host_and_port(&self, default: i32) -> Option<(String, i32)> {
        self.options.portal.as_ref().map(|p| (p.host.clone(), p.port.unwrap_or(default)))
    }

    fn reject_isns(&mut self) -> AdmResult {
        let code = AdmExitCode::Isns;
        self.stop(code, &format!("Could not perform iSNS discovery: {}", code.text()))
    }

    fn new_record(&mut self, method: Method, host: &str, port: i32) -> Result<DiscoveryRecord, AdmError> {
        let defaults = match method {
            Method::SendTargets => self.config()?.discovery,
            Method::Isns => IscsidConf::isns(),
        };

        let address = BoundedString::new(host)
            .map_err(|e| AdmError::invalid(format!("invalid portal address {host:?}: expected {e}")))?;
        Ok(DiscoveryRecord { method, address, port, ..defaults })
    }

    fn show_discovery(&mut self, record: &DiscoveryRecord) -> AdmResult {
        let show = ShowOptions { secrets: self.options.secrets };
        if self.options.json {
            return self.json(&record_json(record, show));
        }

        self.t.print(&record.show(show));
        Ok(())
    }

    fn update_discovery(&mut self, record: &mut DiscoveryRecord) -> AdmResult {
        let params = self.options.params.clone();
        if params.is_empty() {
            return self.stop(AdmExitCode::Invalid, "Update requires name and value.");
        }

        for (key, value) in &params {
            if let Err(e) = record.change(key, value) {
                return self.stop(AdmExitCode::Invalid, &e.to_string());
            }
        }

        let lock = self.db.lock()?;
        self.db.write_discovery(&lock, record)?;
        Ok(self.db.commit(lock)?)
    }

    /// Removes a discovery record and the node records that it found. Fails if a session uses one of them.
    fn delete_discovery(&mut self, record: &DiscoveryRecord) -> AdmResult {
        let in_use = RecordsInUse::of(&self.sessions()?);
        let lock = self.db.lock()?;
        let discovered =
            self.db.nodes_discovered_by(record.method, &record.address, record.port, &|_| false)?;
        if let Some(used) = discovered.iter().find(|s| in_use.has(&s.node)) {
            self.report_record_in_use(&used.node);
            return self.stop(AdmExitCode::SessionExists, "Unable to delete record!");
        }

        for stored in &discovered {
            self.db.remove_node(&lock, stored)?;
        }

        self.db.remove_discovery(&lock, record.method, &record.address, record.port)?;
        Ok(self.db.commit(lock)?)
    }

    /// Lists all discovery records. From print level 1, includes the nodes that each one found.
    fn list_discoveries(&mut self) -> AdmResult {
        let mut records = Vec::new();
        for method in [Method::SendTargets, Method::Isns] {
            for (name, record) in self.db.discoveries(method)? {
                match record {
                    Ok(record) => records.push(record),
                    Err(e) => {
                        self.error(&e.to_string());
                        self.error(&format!(
                            "Could not read discovery record for {}.",
                            name.replace(',', ":")
                        ));
                    }
                }
            }
        }

        let nodes = self.nodes(None)?;
        if self.options.json {
            self.json(&records.iter().map(|r| record_json(r, ShowOptions::default())).collect::<Vec<_>>())?;
        } else if self.options.level < 1 {
            for r in &records {
                self.info(&format!("{}:{} via {}", r.address, r.port, r.method.word()));
            }
        } else {
            let nodes: Vec<&NodeRecord> = nodes.readable.iter().map(|s| &s.node).collect();
            let (text, found) = discovery_tree(&records, &nodes);
            self.t.print(&text);
            return if found { Ok(()) } else { Err(EarlyExit::Reported(AdmExitCode::NothingFound)) };
        }

        if records.is_empty() { Err(EarlyExit::Reported(AdmExitCode::NothingFound)) } else { Ok(()) }
    }

    /// Queries the portal, and updates the node records from its reply. With `save_record`, writes the discovery record first.
    fn discover(&mut self, record: &DiscoveryRecord, save_record: bool) -> AdmResult {
        let ifaces = self.discovery_ifaces()?;
        let op = match self.options.op {
            OperationSet::NONE => OperationSet::DISCOVERY_DEFAULTS,
            op => op,
        };

        if save_record && !op.has(OperationSet::NONPERSISTENT) {
            let lock = self.db.lock()?;
            self.db.write_discovery(&lock, record)?;
            self.db.commit(lock)?;
        }

        let names = self.initiator()?;
        let defaults = self.config()?.node;
        let mut found: Vec<NodeRecord> = Vec::new();

        for iface in &ifaces {
            let connect = session_params::discovery(record, iface, &names)?;
            match request::<Discover>(&self.t.root, &connect, login_reply_timeout(&connect)) {
                Ok(all) => found.extend(
                    all.iter().filter_map(|f| self.discovered_node_record(&defaults, record, iface, f)),
                ),
                Err(error) => {
                    if error.code == AdmExitCode::NoDaemon {
                        self.error("can not connect to iSCSI daemon (111)!");
                    }

                    self.error(&error.message);

                    // The portal may still be reachable through another interface.
                    let can_try_next =
                        matches!(error.code, AdmExitCode::Transport | AdmExitCode::TransportTimeout);
                    if !can_try_next || ifaces.len() == 1 {
                        let text = format!("Could not perform SendTargets discovery: {}", error.code.text());
                        return self.stop(error.code, &text);
                    }
                }
            }
        }

        if found.is_empty() {
            return self.stop(AdmExitCode::NothingFound, "No portals found");
        }

        let saved = if op.has(OperationSet::NONPERSISTENT) {
            Ok(())
        } else {
            self.update_node_records(record, &found, op)
        };

        self.show_discovered(&found)?;
        saved?;

        if self.options.login {
            return self.login_nodes(&found, false).map_err(EarlyExit::Reported);
        }

        Ok(())
    }

    /// Returns the interfaces to use for a discovery. These are the interfaces named on the command line. If none is named, they are
    /// all interfaces that have a record. If none has a record, the default interface is used.
    fn discovery_ifaces(&mut self) -> Result<Vec<IfaceRecord>, EarlyExit> {
        let named = self.options.ifaces.clone();
        let mut ifaces = Vec::new();

        for name in &named {
            match self.db.iface(name)? {
                Some(iface) if &*iface.transport == TRANSPORT => ifaces.push(iface),
                Some(iface) => self.error(&format!(
                    "Could not load transport {}.Dropping interface {name}.",
                    iface.transport
                )),
                None => self.error(&format!(
                    "Could not read iface info for {name}. Make sure an iface config with the file name and \
                     iface.iscsi_ifacename {name} is in /etc/iscsi/ifaces."
                )),
            }
        }

        if !named.is_empty() {
            return if ifaces.is_empty() {
                Err(EarlyExit::Reported(AdmExitCode::NothingFound))
            } else {
                Ok(ifaces)
            };
        }

        for name in self.db.iface_names()? {
            ifaces
                .extend(self.db.iface(&name)?.filter(|i| &*i.transport == TRANSPORT && &*i.name != DEFAULT));
        }

        if ifaces.is_empty() {
            ifaces.push(IfaceRecord::default_iface());
        }
        Ok(ifaces)
    }

    /// Builds the node record for a discovered target. The names come from the target, so an invalid one is reported and skipped.
    fn discovered_node_record(
        &mut self,
        defaults: &NodeRecord,
        from: &DiscoveryRecord,
        iface: &IfaceRecord,
        found: &DiscoveredTarget,
    ) -> Option<NodeRecord> {
        if let Some(invalid_entry) = &found.invalid_entry {
            self.error(&format!(
                "skipping an invalid entry in the discovery response from {}:{}: {invalid_entry}",
                from.address, from.port
            ));
            return None;
        }

        let mut node = defaults.clone();
        let named = super::node::target_name(&found.target).and_then(|name| {
            node.name = name;
            node.conn.address =
                BoundedString::new(&found.host).map_err(|e| AdmError::invalid(e.to_string()))?;
            node.conn.port = i32::from(found.port);
            node.tpgt = i32::from(found.group);

            Ok(self.db.check_node(&node)?)
        });

        if let Err(error) = named {
            let text = format!(
                "discovery at {}:{}: skipping target {:?} at {:?}: {}",
                from.address, from.port, found.target, found.host, error.message
            );

            self.error(&text);
            return None;
        }

        node.iface = iface.clone();
        node.discovery_type = Origin::SendTargets;
        node.discovery_address = from.address.clone();
        node.discovery_port = from.port;
        Some(node)
    }

    /// Deletes, adds and updates node records, as selected by `op`.
    fn update_node_records(
        &mut self,
        from: &DiscoveryRecord,
        found: &[NodeRecord],
        op: OperationSet,
    ) -> AdmResult {
        let in_use = RecordsInUse::of(&self.sessions()?);
        let lock = self.db.lock()?;

        if op.has(OperationSet::DELETE) {
            let record_key =
                |l: &RecordLink<'_>| (l.target.to_owned(), l.address.to_owned(), l.port, l.iface.to_owned());
            let listed: HashSet<_> = found.iter().map(|node| record_key(&RecordLink::of(node))).collect();
            let is_still_listed = |link: &RecordLink<'_>| listed.contains(&record_key(link));
            for stored in
                &self.db.nodes_discovered_by(from.method, &from.address, from.port, &is_still_listed)?
            {
                if in_use.has(&stored.node) {
                    self.report_record_in_use(&stored.node);
                } else {
                    self.db.remove_node(&lock, stored)?;
                }
            }
        }

        let mut outcome = Ok(());
        for node in found.iter().filter(|_| op.has(OperationSet::NEW) || op.has(OperationSet::UPDATE)) {
            let written =
                self.db.has_node(node).and_then(|exists| match exists && !op.has(OperationSet::UPDATE) {
                    true => Ok(()),
                    false => self.with_stored_chap(node).and_then(|node| self.db.write_node(&lock, &node)),
                });
            if let Err(e) = written {
                outcome = outcome.and(self.report_save_failure(node, e));
            }
        }

        self.db.commit(lock)?;
        outcome
    }

    /// Gives a discovered record the CHAP settings of the record that it replaces, unless `iscsid.conf` has its own. open-iscsi erases
    /// them, which goes unnoticed until the next boot.
    fn with_stored_chap(&self, found: &NodeRecord) -> Result<NodeRecord, DbError> {
        let mut node = found.clone();
        let has_chap = |record: &NodeRecord| record.session.auth.authmethod != AuthMethod::None;
        if has_chap(found) {
            return Ok(node);
        }

        // A record from `-o new` has no portal group tag.
        let is_replaced = |old: &NodeRecord| {
            RecordLink { group: found.tpgt, ..RecordLink::of(old) } == RecordLink::of(found)
        };
        let stored = self.db.nodes(Some(&found.name))?.readable;
        if let Some(old) = stored.into_iter().find(|old| is_replaced(&old.node) && has_chap(&old.node)) {
            node.session.auth = old.node.session.auth;
        }

        Ok(node)
    }

    fn report_save_failure(&mut self, node: &NodeRecord, e: DbError) -> AdmResult {
        let text = format!(
            "Could not add/update [{} {},{},{} {}]",
            super::node::format_iface(&node.iface),
            node.conn.address,
            node.conn.port,
            node.tpgt,
            node.name
        );

        self.error(&text);
        Err(e.into())
    }

    fn show_discovered(&mut self, found: &[NodeRecord]) -> AdmResult {
        if self.options.json {
            return self.json(&found.iter().map(summary_json).collect::<Vec<_>>());
        }

        let text = match self.options.level {
            -1 | 0 => found.iter().map(|n| format_line(n, &n.tpgt.to_string())).collect(),
            1 => tree::discovered(&found.iter().collect::<Vec<_>>()),
            _ => String::new(),
        };

        self.t.print(&text);
        Ok(())
    }
}

/// Whether `node` was found by `record`.
fn was_discovered_by(node: &NodeRecord, record: &DiscoveryRecord) -> bool {
    let origin = match record.method {
        Method::SendTargets => Origin::SendTargets,
        Method::Isns => Origin::Isns,
    };
    node.discovery_type == origin
        && node.discovery_address == record.address
        && node.discovery_port == record.port
}

/// Formats the discovery records with their nodes as a tree. Also returns whether the tree has any entry.
fn discovery_tree(records: &[DiscoveryRecord], nodes: &[&NodeRecord]) -> (String, bool) {
    const NO_TARGETS_MESSAGE: &str = "No targets found.\n";

    let mut text = String::new();
    let mut any = false;
    let parts = [
        ("SENDTARGETS", Some(Method::SendTargets), Origin::SendTargets),
        ("iSNS", Some(Method::Isns), Origin::Isns),
        ("STATIC", None, Origin::Static),
        ("FIRMWARE", None, Origin::Firmware),
    ];

    for (title, method, origin) in parts {
        let mut section = String::new();
        for record in records.iter().filter(|r| Some(r.method) == method) {
            let discovered: Vec<&NodeRecord> =
                nodes.iter().copied().filter(|n| was_discovered_by(n, record)).collect();
            let tree = tree::discovered(&discovered);
            section.push_str(&format!("DiscoveryAddress: {},{}\n{tree}", record.address, record.port));
        }

        if method.is_none() {
            let discovered: Vec<&NodeRecord> =
                nodes.iter().copied().filter(|n| n.discovery_type == origin).collect();
            section = tree::discovered(&discovered);
        }

        any |= !section.is_empty();
        text.push_str(&format!(
            "{title}:\n{}",
            if section.is_empty() { NO_TARGETS_MESSAGE } else { &section }
        ));
    }

    (text, any)
}
