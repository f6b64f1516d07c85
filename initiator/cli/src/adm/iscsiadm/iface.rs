//! Iface mode.

use initiator_core::records::iface::TRANSPORT;
use initiator_core::records::value::BoundedString;
use initiator_core::records::{IfaceRecord, NodeRecord, Record, ShowOptions};
use initiator_engine::local::db::BUILT_IN;
use initiator_engine::local::exit_code::{AdmError, AdmExitCode};
use serde_json::json;

use super::node::{DeleteOutcome, RecordFilter, record_json, summary_json};
use super::options::OperationSet;
use super::{AdmResult, EarlyExit, Iscsiadm, tree};

impl Iscsiadm<'_, '_> {
    pub(super) fn iface(&mut self) -> AdmResult {
        self.db.make_iface_dir()?;
        let name = self.options.ifaces.first().cloned();
        if let Some(name) = name.as_ref().filter(|_| self.options.ifaces.len() > 1) {
            self.error(&format!("iface mode only accepts one interface. Using the first one {name}."));
        }

        if self.options.submode.as_deref() == Some("ping") {
            if name.is_none() {
                return self.stop(AdmExitCode::Invalid, "Ping requires iface.");
            }

            let text =
                "Ping requires an iSCSI offload adapter, which Plinth does not support; use ping(8) instead";
            return self.stop(AdmExitCode::Invalid, text);
        }

        match self.options.op {
            OperationSet::NONE | OperationSet::SHOW => self.show_ifaces(name.as_deref()),
            OperationSet::NEW => match name {
                Some(name) => self.new_iface(&name),
                None => {
                    self.error("Could not add interface. No interface passed in.");
                    Err(EarlyExit::Reported(AdmExitCode::Sysfs))
                }
            },
            OperationSet::DELETE => match name {
                Some(name) => self.delete_iface(&name),
                None => {
                    self.stop(AdmExitCode::Invalid, "Could not delete interface. No interface passed in.")
                }
            },
            OperationSet::UPDATE => match name.filter(|_| !self.options.params.is_empty()) {
                Some(name) => self.update_iface(&name),
                None => self.stop(AdmExitCode::Invalid, "Update requires name, value, and iface."),
            },
            OperationSet::APPLY | OperationSet::APPLY_ALL => self.stop(
                AdmExitCode::Invalid,
                "Nothing to configure: Plinth uses the host's network settings, not an adapter's",
            ),
            _ => self.stop(AdmExitCode::Invalid, "Invalid operation for iface mode"),
        }
    }

    fn require_iface(&self, name: &str) -> Result<IfaceRecord, AdmError> {
        let not_found = || {
            AdmError::new(
                AdmExitCode::Database,
                format!("iface {name} does not exist; create it with -o new"),
            )
        };
        self.db.iface(name)?.ok_or_else(not_found)
    }

    fn show_ifaces(&mut self, name: Option<&str>) -> AdmResult {
        let level = self.options.level;
        if !matches!(level, -1..=1) {
            return self.stop(AdmExitCode::Invalid, &format!("Invalid info level {level}. Try 0 - 1."));
        }

        let ifaces = match name {
            Some(name) => vec![self.require_iface(name)?],
            None => {
                let mut names = self.db.iface_names()?;
                names.extend(BUILT_IN.map(str::to_owned));
                names.iter().map(|n| self.require_iface(n)).collect::<Result<_, _>>()?
            }
        };

        if level == 1 {
            return self.iface_tree(&ifaces);
        }

        if self.options.json {
            return self
                .json(&ifaces.iter().map(|i| record_json(i, ShowOptions::default())).collect::<Vec<_>>());
        }

        let text: String = match name {
            Some(_) => ifaces.iter().map(|i| i.show(ShowOptions::default())).collect(),
            None => ifaces.iter().map(format_line).collect(),
        };

        self.t.print(&text);
        Ok(())
    }

    /// Prints each interface with the nodes that are bound to it.
    fn iface_tree(&mut self, ifaces: &[IfaceRecord]) -> AdmResult {
        let nodes = self.nodes(None)?;
        let bound = |iface: &IfaceRecord| -> Vec<&NodeRecord> {
            nodes.readable.iter().map(|s| &s.node).filter(|n| n.iface.name == iface.name).collect()
        };

        if self.options.json {
            let all = ifaces.iter().map(|i| {
                json!({ "iface": &*i.name, "nodes": bound(i).into_iter().map(summary_json).collect::<Vec<_>>() })
            });
            self.json(&all.collect::<Vec<_>>())?;
        } else if !nodes.readable.is_empty() {
            for iface in ifaces {
                let tree = tree::nodes(&bound(iface), "\t", false);
                self.t.print(&format!("Iface: {}\n{tree}", iface.name));
            }
        }

        self.report_unreadable_records(&nodes, &RecordFilter::default())
    }

    fn new_iface(&mut self, name: &str) -> AdmResult {
        if BUILT_IN.contains(&name) {
            let text = format!("iface {name} is a special interface and is not stored in /etc/iscsi/ifaces.");
            self.error(&text);
            return self.stop(AdmExitCode::Invalid, &format!("Could not create new interface {name}."));
        }

        let bound = RecordFilter { iface: Some(name.to_owned()), ..RecordFilter::default() };
        if self.sessions()?.iter().any(|s| bound.matches_session(s)) {
            return self.stop(AdmExitCode::SessionExists, &format!("Could not create new interface {name}."));
        }

        let name_text = BoundedString::new(name)
            .map_err(|e| AdmError::invalid(format!("invalid iface name {name:?}: expected {e}")))?;
        let mut iface = IfaceRecord::named(name_text);
        self.change_iface(&mut iface)?;

        let lock = self.db.lock()?;
        self.db.write_iface(&lock, &iface)?;
        self.db.commit(lock)?;
        self.info(&format!("{name} updated."));
        self.info(&format!("New interface {name} added"));
        Ok(())
    }

    /// Applies all changes from the command line to `iface`, or reports the first invalid one.
    fn change_iface(&mut self, iface: &mut IfaceRecord) -> AdmResult {
        let mut problem = None;
        for (key, value) in &self.options.params {
            let given = |text: &str| !text.is_empty() && text != "default";
            problem = match key.as_str() {
                "iface.iscsi_ifacename" => Some(
                    "Can not update iface.iscsi_ifacename. Delete it, and then create a new one.".to_owned(),
                ),
                "iface.net_ifacename" if given(&iface.hwaddress) => {
                    Some(rebind_error_message("hwaddress", "net_ifacename"))
                }
                "iface.hwaddress" if given(&iface.device) => {
                    Some(rebind_error_message("net_ifacename", "hwaddress"))
                }
                "iface.transport_name" if value != TRANSPORT => {
                    Some(format!("Cannot modify {key}: Plinth supports only software iSCSI ({TRANSPORT})"))
                }
                _ => iface.change(key, value).err().map(|e| e.to_string()),
            };

            if problem.is_some() {
                break;
            }
        }

        match problem {
            None => Ok(()),
            Some(text) => {
                self.error(&text);
                let text = format!("Could not update iface {}: invalid parameter", iface.name);
                self.stop(AdmExitCode::Invalid, &text)
            }
        }
    }

    fn update_iface(&mut self, name: &str) -> AdmResult {
        let Some(mut iface) = self.db.iface(name)? else {
            return self.stop(AdmExitCode::Invalid, &format!("Could not read iface info for {name}."));
        };

        if BUILT_IN.contains(&name) {
            self.error(&format!("iface {name} is a special interface and cannot be modified."));
            let text = format!("Could not update iface {name}: invalid parameter");
            return self.stop(AdmExitCode::Invalid, &text);
        }

        let bound = RecordFilter { iface: Some(name.to_owned()), ..RecordFilter::default() };
        if self.sessions()?.iter().any(|s| bound.matches_session(s)) {
            self.error(
                "Updating iface while iscsi sessions are using it. You must logout the running sessions then log back \
                 in for the new settings to take affect.",
            );
        }

        self.change_iface(&mut iface)?;
        let lock = self.db.lock()?;
        self.db.write_iface(&lock, &iface)?;

        let nodes = self.db.nodes(None)?;
        for mut stored in nodes.readable.iter().filter(|s| bound.matches_node(&s.node)).cloned() {
            stored.node.iface = iface.clone();
            self.db.update_node(&lock, &stored)?;
        }

        self.db.commit(lock)?;
        self.info(&format!("{name} updated."));
        self.report_unreadable_records(&nodes, &bound)
    }

    fn delete_iface(&mut self, name: &str) -> AdmResult {
        let problem = match self.db.iface(name)? {
            // Check this before deleting the interface's nodes. open-iscsi checks only afterwards.
            Some(_) if BUILT_IN.contains(&name) => {
                format!("iface {name} is a special interface and cannot be deleted.")
            }
            None => format!("Could not read iface info for {name}."),
            Some(_) => String::new(),
        };

        if !problem.is_empty() {
            self.error(&problem);
            let text = format!("Could not delete iface {name}: invalid parameter");
            return self.stop(AdmExitCode::Invalid, &text);
        }

        let bound = RecordFilter { iface: Some(name.to_owned()), ..RecordFilter::default() };
        if self.delete_records(&bound)? == DeleteOutcome::SomeInUse {
            let text = format!("Could not delete iface {name}: session exists");
            return self.stop(AdmExitCode::SessionExists, &text);
        }

        let lock = self.db.lock()?;
        self.db.remove_iface(&lock, name)?;
        self.db.commit(lock)?;
        self.info(&format!("{name} unbound and deleted."));
        Ok(())
    }
}

fn rebind_error_message(from: &str, to: &str) -> String {
    format!(
        "Can not update interface binding from {from} to {to}. You must delete the interface and create a new one"
    )
}

/// Formats an interface as one line.
fn format_line(iface: &IfaceRecord) -> String {
    let or_empty = |text: &str| if text.is_empty() { "<empty>".to_owned() } else { text.to_owned() };
    format!(
        "{} {},{},{},{},{}\n",
        or_empty(&iface.name),
        or_empty(&iface.transport),
        or_empty(&iface.hwaddress),
        or_empty(&iface.ipaddress),
        or_empty(&iface.device),
        or_empty(&iface.initiator)
    )
}
