//! Iface mode.

use initiator_records::iface::TRANSPORT;
use initiator_records::value::Text;
use initiator_records::{Iface, Node, Record, Show};
use serde_json::json;

use super::node::{Deleted, Pattern, brief, whole};
use super::options::Ops;
use super::{Adm, Done, Stop, tree};
use crate::code::{Code, Fault};
use crate::db::BUILT_IN;

impl Adm<'_, '_> {
    pub(super) fn iface(&mut self) -> Done {
        self.db.make_iface_dir()?;
        let name = self.options.ifaces.first().cloned();
        if let Some(name) = name.as_ref().filter(|_| self.options.ifaces.len() > 1) {
            self.error(&format!("iface mode only accepts one interface. Using the first one {name}."));
        }
        if self.options.submode.as_deref() == Some("ping") {
            if name.is_none() {
                return self.stop(Code::Invalid, "Ping requires iface.");
            }
            let text = "Ping is done by adapters with an iSCSI engine, which Plinth has not; ping(8) does it";
            return self.stop(Code::Invalid, text);
        }
        match self.options.op {
            Ops::NONE | Ops::SHOW => self.show_ifaces(name.as_deref()),
            Ops::NEW => match name {
                Some(name) => self.new_iface(&name),
                None => {
                    self.error("Could not add interface. No interface passed in.");
                    Err(Stop::Said(Code::Sysfs))
                }
            },
            Ops::DELETE => match name {
                Some(name) => self.delete_iface(&name),
                None => self.stop(Code::Invalid, "Could not delete interface. No interface passed in."),
            },
            Ops::UPDATE => match name.filter(|_| !self.options.params.is_empty()) {
                Some(name) => self.update_iface(&name),
                None => self.stop(Code::Invalid, "Update requires name, value, and iface."),
            },
            Ops::APPLY | Ops::APPLY_ALL => self.stop(
                Code::Invalid,
                "Nothing to configure: the machine's own network settings are used, no adapter's",
            ),
            _ => self.stop(Code::Invalid, "Invalid operation for iface mode"),
        }
    }

    fn found_iface(&self, name: &str) -> Result<Iface, Fault> {
        let fault = || Fault::new(Code::Database, format!("There is no iface {name}; -o new makes one"));
        self.db.iface(name)?.ok_or_else(fault)
    }

    fn show_ifaces(&mut self, name: Option<&str>) -> Done {
        let level = self.options.level;
        if !matches!(level, -1..=1) {
            return self.stop(Code::Invalid, &format!("Invalid info level {level}. Try 0 - 1."));
        }
        let ifaces = match name {
            Some(name) => vec![self.found_iface(name)?],
            None => {
                let mut names = self.db.iface_names()?;
                names.extend(BUILT_IN.map(str::to_owned));
                names.iter().map(|n| self.found_iface(n)).collect::<Result<_, _>>()?
            }
        };
        if level == 1 {
            return self.iface_tree(&ifaces);
        }
        if self.options.json {
            return self.json(&ifaces.iter().map(|i| whole(i, Show::default())).collect::<Vec<_>>());
        }
        let text: String = match name {
            Some(_) => ifaces.iter().map(|i| i.show(Show::default())).collect(),
            None => ifaces.iter().map(flat).collect(),
        };
        self.t.print(&text);
        Ok(())
    }

    /// Prints each interface with the nodes that are bound to it.
    fn iface_tree(&mut self, ifaces: &[Iface]) -> Done {
        let nodes = self.nodes(None)?;
        let bound = |iface: &Iface| -> Vec<&Node> {
            nodes.good.iter().map(|s| &s.node).filter(|n| n.iface.name == iface.name).collect()
        };
        if self.options.json {
            let all = ifaces.iter().map(|i| {
                json!({ "iface": &*i.name, "nodes": bound(i).into_iter().map(brief).collect::<Vec<_>>() })
            });
            self.json(&all.collect::<Vec<_>>())?;
        } else if !nodes.good.is_empty() {
            for iface in ifaces {
                let tree = tree::nodes(&bound(iface), "\t", false);
                self.t.print(&format!("Iface: {}\n{tree}", iface.name));
            }
        }
        self.tell_broken(&nodes, &Pattern::default())
    }

    fn new_iface(&mut self, name: &str) -> Done {
        if BUILT_IN.contains(&name) {
            let text = format!("iface {name} is a special interface and is not stored in /etc/iscsi/ifaces.");
            self.error(&text);
            return self.stop(Code::Invalid, &format!("Could not create new interface {name}."));
        }
        let bound = Pattern { iface: Some(name.to_owned()), ..Pattern::default() };
        if self.sessions()?.iter().any(|s| bound.fits_session(s)) {
            return self.stop(Code::SessionExists, &format!("Could not create new interface {name}."));
        }
        let name_text = Text::new(name).map_err(|e| Fault::invalid(format!("{name:?}: {e} is right")))?;
        let mut iface = Iface::named(name_text);
        self.change_iface(&mut iface)?;
        let lock = self.db.lock()?;
        self.db.put_iface(&lock, &iface)?;
        self.db.settle(lock)?;
        self.info(&format!("{name} updated."));
        self.info(&format!("New interface {name} added"));
        Ok(())
    }

    /// Applies all changes from the command line to `iface`, or reports the first invalid one.
    fn change_iface(&mut self, iface: &mut Iface) -> Done {
        let mut wrong = None;
        for (key, value) in &self.options.params {
            let given = |text: &str| !text.is_empty() && text != "default";
            wrong = match key.as_str() {
                "iface.iscsi_ifacename" => Some(
                    "Can not update iface.iscsi_ifacename. Delete it, and then create a new one.".to_owned(),
                ),
                "iface.net_ifacename" if given(&iface.hwaddress) => {
                    Some(rebound("hwaddress", "net_ifacename"))
                }
                "iface.hwaddress" if given(&iface.device) => Some(rebound("net_ifacename", "hwaddress")),
                "iface.transport_name" if value != TRANSPORT => {
                    Some(format!("Cannot modify {key}: Plinth has software iSCSI, {TRANSPORT}, alone"))
                }
                _ => iface.change(key, value).err().map(|e| e.to_string()),
            };
            if wrong.is_some() {
                break;
            }
        }
        match wrong {
            None => Ok(()),
            Some(text) => {
                self.error(&text);
                let text = format!("Could not update iface {}: invalid parameter", iface.name);
                self.stop(Code::Invalid, &text)
            }
        }
    }

    fn update_iface(&mut self, name: &str) -> Done {
        let Some(mut iface) = self.db.iface(name)? else {
            return self.stop(Code::Invalid, &format!("Could not read iface info for {name}."));
        };
        if BUILT_IN.contains(&name) {
            self.error(&format!("iface {name} is a special interface and cannot be modified."));
            let text = format!("Could not update iface {name}: invalid parameter");
            return self.stop(Code::Invalid, &text);
        }
        let bound = Pattern { iface: Some(name.to_owned()), ..Pattern::default() };
        if self.sessions()?.iter().any(|s| bound.fits_session(s)) {
            self.error(
                "Updating iface while iscsi sessions are using it. You must logout the running sessions then log back \
                 in for the new settings to take affect.",
            );
        }
        self.change_iface(&mut iface)?;
        let lock = self.db.lock()?;
        self.db.put_iface(&lock, &iface)?;
        let nodes = self.db.nodes(None)?;
        for mut stored in nodes.good.iter().filter(|s| bound.fits_node(&s.node)).cloned() {
            stored.node.iface = iface.clone();
            self.db.update_node(&lock, &stored)?;
        }
        self.db.settle(lock)?;
        self.info(&format!("{name} updated."));
        self.tell_broken(&nodes, &bound)
    }

    fn delete_iface(&mut self, name: &str) -> Done {
        let wrong = match self.db.iface(name)? {
            // Check this before deleting the interface's nodes. open-iscsi checks only afterwards.
            Some(_) if BUILT_IN.contains(&name) => {
                format!("iface {name} is a special interface and cannot be deleted.")
            }
            None => format!("Could not read iface info for {name}."),
            Some(_) => String::new(),
        };
        if !wrong.is_empty() {
            self.error(&wrong);
            let text = format!("Could not delete iface {name}: invalid parameter");
            return self.stop(Code::Invalid, &text);
        }
        let bound = Pattern { iface: Some(name.to_owned()), ..Pattern::default() };
        if self.delete_records(&bound)? == Deleted::NotThoseInUse {
            let text = format!("Could not delete iface {name}: session exists");
            return self.stop(Code::SessionExists, &text);
        }
        let lock = self.db.lock()?;
        self.db.remove_iface(&lock, name)?;
        self.db.settle(lock)?;
        self.info(&format!("{name} unbound and deleted."));
        Ok(())
    }
}

fn rebound(from: &str, to: &str) -> String {
    format!(
        "Can not update interface binding from {from} to {to}. You must delete the interface and create a new one"
    )
}

/// Formats an interface as one line.
fn flat(iface: &Iface) -> String {
    let word = |text: &str| if text.is_empty() { "<empty>".to_owned() } else { text.to_owned() };
    format!(
        "{} {},{},{},{},{}\n",
        word(&iface.name),
        word(&iface.transport),
        word(&iface.hwaddress),
        word(&iface.ipaddress),
        word(&iface.device),
        word(&iface.initiator)
    )
}
