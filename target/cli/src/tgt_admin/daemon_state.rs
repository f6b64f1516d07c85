//! Reads a daemon's current state. Plinth reports its complete state. For a stock tgtd, the state is parsed from its text output.

use std::collections::BTreeMap;

use target_config::backend::{Account, DeviceType, LunSpec, OpenFlags, Portal, Redirect, Secret, StoreType};
use target_config::lun_params::LUN_PARAMETERS;
use target_config::mgmt::{ClientReply, MgmtRequest, Mode, Op, verb};
use target_config::{AccountBindings, InspectReply, SavedAcl, SavedLun, SavedState, SavedTarget};

use super::connection::{ConnectionFailure, ControlPlane};
use crate::tgtadm::EINVAL;

/// An invalid target name, used to request the state without any LUNs.
pub(super) const NO_LUNS: &str = "/";

/// How changes are sent to a daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ApplyMode {
    /// Many steps are applied as one change.
    Batch,
    /// Step by step. The daemon is a stock tgtd, so only its text output is known.
    Stock,
}

#[derive(Clone, Debug)]
pub(super) struct DaemonState {
    pub saved: SavedState,
    pub apply_mode: ApplyMode,
    /// The number of sessions by target ID.
    pub sessions: BTreeMap<i32, usize>,
    pub revision: u64,
    /// Whether the daemon persists its configuration.
    pub persistent: bool,
    /// The daemon's process ID, if it reports one.
    pub pid: Option<u32>,
}

impl DaemonState {
    /// Fetches the daemon's state. If `name` is given, only that target's LUNs are included.
    pub fn fetch(
        control_plane: &dyn ControlPlane,
        name: Option<&str>,
    ) -> Result<DaemonState, ConnectionFailure> {
        let parse_error = |e: serde_json::Error| {
            let text = format!("tgt-admin: cannot parse the daemon's state: {e}");
            ConnectionFailure { text, code: EINVAL }
        };

        let inspect = name.map_or(verb::INSPECT.to_owned(), |name| format!("{} {name}", verb::INSPECT));
        let request = MgmtRequest { payload: inspect, ..MgmtRequest::new(Mode::Plinth, Op::Plinth) };
        if let ClientReply::Text(text) = control_plane.send_request(&request)? {
            let InspectReply { revision, pid, persistent, sessions, state: saved } =
                serde_json::from_str(&text).map_err(parse_error)?;
            return Ok(DaemonState {
                saved,
                apply_mode: ApplyMode::Batch,
                sessions,
                revision,
                persistent,
                pid: Some(pid),
            });
        }

        let shown = text(control_plane, Mode::Target, Op::Show, "")?;
        let saved = Self::from_stock(control_plane, &shown)?;
        let sessions = sessions(&shown);
        Ok(DaemonState {
            saved,
            apply_mode: ApplyMode::Stock,
            sessions,
            revision: 0,
            persistent: false,
            pid: None,
        })
    }

    fn from_stock(control_plane: &dyn ControlPlane, shown: &str) -> Result<SavedState, ConnectionFailure> {
        let mut saved = SavedState::empty();
        let accounts = text(control_plane, Mode::Account, Op::Show, "")?;
        let users = accounts.lines().filter_map(|l| l.strip_prefix("    "));
        saved.accounts =
            users.map(|u| Account { user: u.to_owned(), password: Secret(String::new()) }).collect();

        let system = text(control_plane, Mode::System, Op::Show, "")?;
        let discovery = system.split("Account information:\n").nth(1).unwrap_or_default();
        let users = discovery.lines().take_while(|l| l.starts_with("    ") || l.is_empty());
        saved.discovery = bindings(users);

        let portals = text(control_plane, Mode::Portal, Op::Show, "")?;
        saved.portals = portals.lines().filter_map(portal).collect();
        saved.targets = blocks(shown).into_iter().filter_map(|(head, lines)| target(head, &lines)).collect();
        Ok(saved)
    }

    pub fn in_use(&self, tid: i32) -> bool {
        self.sessions.get(&tid).is_some_and(|n| *n > 0)
    }
}

fn text(
    control_plane: &dyn ControlPlane,
    mode: Mode,
    op: Op,
    payload: &str,
) -> Result<String, ConnectionFailure> {
    let request = MgmtRequest { payload: payload.to_owned(), ..MgmtRequest::new(mode, op) };
    match control_plane.send_request(&request)? {
        ClientReply::Text(text) => Ok(text),
        ClientReply::Refused { code, detail } => {
            Err(ConnectionFailure { text: format!("tgtadm: error {code} {detail}"), code: EINVAL })
        }
    }
}

/// Splits the output into `Target N: name` headers and the lines below each.
fn blocks(shown: &str) -> Vec<(&str, Vec<&str>)> {
    let mut blocks: Vec<(&str, Vec<&str>)> = Vec::new();
    for line in shown.lines() {
        match line.strip_prefix("Target ") {
            Some(head) => blocks.push((head, Vec::new())),
            None => blocks.iter_mut().last().map_or((), |(_, lines)| lines.push(line)),
        }
    }

    blocks
}

/// Parses the output of `tgtadm --mode target --op show`. LUNs with an unsupported device or backing store type are removed from
/// each target, and returned alongside it with their numbers and types.
pub fn parse_target_show(shown: &str) -> Vec<(SavedTarget, Vec<(u64, String)>)> {
    let one = |(head, lines): (&str, Vec<&str>)| {
        let mut target = target(head, &lines)?;
        let mut unsupported = Vec::new();
        let mut lun = 0;

        for (key, value) in lines.iter().filter_map(|line| line.trim().split_once(": ")) {
            let is_known = match key {
                "LUN" => value.parse().map(|number| lun = number).is_ok(),
                "Type" => value == "disk" || lun == 0,
                "Backing store type" => StoreType::from_tgtadm_name(value).is_some(),
                _ => true,
            };
            if !is_known && unsupported.iter().all(|(other, _)| *other != lun) {
                unsupported.push((lun, value.to_owned()));
            }
        }

        target.luns.retain(|unit| unsupported.iter().all(|(lun, _)| *lun != unit.0.lun));
        Some((target, unsupported))
    };
    blocks(shown).into_iter().filter_map(one).collect()
}

fn head(text: &str) -> Option<(i32, &str)> {
    let (tid, name) = text.split_once(": ")?;
    Some((tid.parse().ok()?, name))
}

fn sessions(shown: &str) -> BTreeMap<i32, usize> {
    let count = |lines: &[&str]| lines.iter().filter(|l| l.trim_start().starts_with("I_T nexus: ")).count();
    let of = |(text, lines): (&str, Vec<&str>)| Some((head(text)?.0, count(&lines)));
    blocks(shown).into_iter().filter_map(of).collect()
}

fn portal(line: &str) -> Option<Portal> {
    let (address, tag) = line.strip_prefix("Portal: ")?.rsplit_once(',')?;
    Some(Portal::new(address.parse().ok()?, tag.parse().ok()?))
}

fn bindings<'a>(lines: impl Iterator<Item = &'a str>) -> AccountBindings {
    let mut bindings = AccountBindings::default();
    for user in lines.map(str::trim).filter(|u| !u.is_empty()) {
        match user.strip_suffix(" (outgoing)") {
            Some(user) => bindings.outgoing = Some(user.to_owned()),
            None => bindings.incoming.push(user.to_owned()),
        }
    }

    bindings
}

/// The lines of a section, up to the next section of the same depth.
fn section<'a>(lines: &[&'a str], title: &str) -> Vec<&'a str> {
    let begin = lines.iter().position(|l| l.trim() == title).map_or(lines.len(), |n| n + 1);
    let inner = lines.iter().skip(begin).take_while(|l| l.starts_with("        "));
    inner.copied().collect()
}

fn target(text: &str, lines: &[&str]) -> Option<SavedTarget> {
    let (tid, name) = head(text)?;
    let mut acl = SavedAcl::default();

    for rule in section(lines, "ACL information:").into_iter().map(str::trim) {
        let address = rule == "ALL"
            || rule.trim_start_matches('[').split([']', '/']).next()?.parse::<std::net::IpAddr>().is_ok();
        if address { acl.addresses.push(rule.to_owned()) } else { acl.names.push(rule.to_owned()) }
    }

    let ready = section(lines, "System information:").iter().any(|l| l.trim() == "State: ready");
    Some(SavedTarget {
        tid,
        name: name.to_owned(),
        from_file: false,
        ready,
        params: BTreeMap::new(),
        nop_interval: 0,
        nop_count: 0,
        bindings: bindings(section(lines, "Account information:").into_iter()),
        acl,
        redirect: Redirect { address: String::new(), port: String::new(), permanent: None },
        luns: luns(&section(lines, "LUN information:")),
    })
}

fn luns(lines: &[&str]) -> Vec<SavedLun> {
    let mut luns: Vec<SavedLun> = Vec::new();
    for line in lines.iter().map(|l| l.trim_start()) {
        let Some((key, value)) = line.split_once(": ") else { continue };
        if key == "LUN" {
            luns.extend(value.parse().ok().map(default_saved_lun));
            continue;
        }

        let Some(SavedLun(spec)) = luns.last_mut() else { continue };
        match key {
            "Type" if value == "controller" => spec.device_type = DeviceType::Controller,
            "Size" => {
                let block = value.rsplit_once("Block size: ").and_then(|(_, b)| b.parse().ok());
                spec.block_size = block.unwrap_or(spec.block_size);
            }
            "Backing store type" => spec.store = StoreType::from_tgtadm_name(value).unwrap_or_default(),
            "Backing store path" if value != "None" => spec.path = Some(value.to_owned()),
            "Backing store flags" => {
                spec.flags = OpenFlags { sync: value.contains("sync"), direct: value.contains("direct") };
            }
            _ => {
                let parameter = LUN_PARAMETERS.iter().find(|p| p.title() == Some(key));
                if let Some(p) = parameter {
                    drop(p.store(spec, value));
                }
            }
        }
    }

    luns
}

/// A LUN with the defaults for everything that a stock daemon does not report.
fn default_saved_lun(lun: u64) -> SavedLun {
    SavedLun(LunSpec { scsi_id_given: true, scsi_sn_given: true, ..LunSpec::new(lun, DeviceType::Disk) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stock_tgtd_show_output_is_parsed() {
        let shown = "Target 3: iqn.a
    System information:
        Driver: iscsi
        State: offline
    I_T nexus information:
        I_T nexus: 4
            Initiator: iqn.i alias: none
            Connection: 0
                IP Address: 127.0.0.1
    LUN information:
        LUN: 0
            Type: controller
        LUN: 5
            Type: disk
            SCSI ID: IET     00010005
            SCSI SN: beaf15
            Size: 105 MB, Block size: 4096
            Online: No
            Removable media: No
            Readonly: Yes
            Thin-provisioning: Yes
            Backing store type: aio
            Backing store path: /a b
            Backing store flags: sync:direct
    Account information:
        bob
        carol (outgoing)
    ACL information:
        10.0.0.0/8
        [::1]
        iqn.n
Target 4: iqn.b
    System information:
        State: ready
";

        assert_eq!(sessions(shown), BTreeMap::from([(3, 1), (4, 0)]));
        let blocks = blocks(shown);
        let t = target(blocks[0].0, &blocks[0].1).unwrap();
        assert_eq!((t.tid, t.name.as_str(), t.ready), (3, "iqn.a", false));
        assert_eq!(
            t.bindings,
            AccountBindings { incoming: vec!["bob".into()], outgoing: Some("carol".into()), required: false }
        );
        assert_eq!(t.acl.addresses, ["10.0.0.0/8", "[::1]"]);
        assert_eq!(t.acl.names, ["iqn.n"]);

        let spec = &t.luns[1].0;
        assert_eq!((spec.lun, spec.block_size, spec.store), (5, 4096, StoreType::Aio));
        assert_eq!((spec.scsi_id.as_str(), spec.scsi_sn.as_str()), ("IET     00010005", "beaf15"));
        assert!(!spec.online && !spec.removable && spec.readonly && spec.thin_provisioning);
        assert_eq!(spec.path.as_deref(), Some("/a b"));
        assert_eq!(spec.flags, OpenFlags { sync: true, direct: true });
        assert!(target(blocks[1].0, &blocks[1].1).unwrap().ready);
    }
}
