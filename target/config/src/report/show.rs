//! What `--op show` prints, byte for byte as tgt does.

use std::fmt::Write;
use std::net::IpAddr;

use base::SharedSort;
use serde_json::Value;

use super::Report;
use crate::backend::{Backend, LunInfo, LunSpec, OpenFlags, SessionView, StoreType};
use crate::error::MgmtError;
use crate::lun_params::{LUN_PARAMETERS, LunParameter};
use crate::mgmt::MgmtResponse;
use crate::{AccountBindings, DRIVER, Lun, Target, Tid};

const TAB1: &str = "    ";
const TAB2: &str = "        ";
const TAB3: &str = "            ";
const TAB4: &str = "                ";

/// Appends a line. Writing to a String cannot fail.
macro_rules! line {
    ($out:expr, $($arg:tt)*) => { { let _ = writeln!($out, $($arg)*); } };
}

pub(super) fn yes_no(yes: bool) -> &'static str {
    if yes { "Yes" } else { "No" }
}

fn ready(ready: bool) -> &'static str {
    if ready { "ready" } else { "offline" }
}

/// tgt's megabytes (10^6 bytes), with its integer arithmetic, which rounds unusually and wraps below 974 KiB.
pub(super) fn megabytes(size: u64) -> u64 {
    let sectors = size / 512;
    sectors.wrapping_sub((sectors / 625).wrapping_sub(974)) / 1950
}

pub(super) fn flags_text(flags: OpenFlags) -> &'static str {
    match (flags.sync, flags.direct) {
        (false, false) => "",
        (true, false) => "sync",
        (false, true) => "direct",
        (true, true) => "sync:direct",
    }
}

/// Formats an address as tgt prints it.
pub(super) fn address_text(address: IpAddr) -> String {
    address.to_canonical().to_string()
}

impl Report<'_> {
    pub fn show_accounts(&self) -> String {
        let mut out = String::new();
        if !self.conf.accounts.is_empty() {
            out.push_str("Account list:\n");
        }

        for account in &self.conf.accounts {
            out.push_str("    ");
            out.push_str(&account.user);
            out.push('\n');
        }
        out
    }

    fn driver_state(&self) -> &'static str {
        if self.conf.system.driver_ready { "ready" } else { "stopped" }
    }

    pub fn show_system(&self) -> String {
        let mut out = String::new();
        line!(out, "System:");
        line!(out, "{TAB1}State: {}", ready(self.conf.system.online));
        line!(out, "{TAB1}debug: {}", if self.debug { "on" } else { "off" });
        line!(out, "LLDs:\n{TAB1}{DRIVER}: {}", self.driver_state());
        line!(out, "Backing stores:");

        for store in self.backend.stores() {
            let flags = if store == StoreType::Rdwr { " (bsoflags sync:direct)" } else { "" };
            line!(out, "{TAB1}{}{flags}", store.name());
        }

        line!(out, "Device types:\n{TAB1}disk\n{TAB1}controller");
        if !self.conf.discovery.incoming.is_empty() {
            line!(out, "{TAB1}Account information:\n");
            show_bindings(&mut out, TAB1, &self.conf.discovery);
        }

        line!(out, "iSNS:\n{TAB1}iSNS=Off");
        line!(out, "{TAB1}iSNSServerIP={}", self.conf.system.isns_server);
        line!(out, "{TAB1}iSNSServerPort={}", self.conf.system.isns_port);

        line!(
            out,
            "{TAB1}iSNSAccessControl={}",
            if self.conf.system.isns_access_control { "On" } else { "Off" }
        );
        out
    }

    pub fn show_drivers(&self) -> String {
        let mut out = format!("LLDs:\n{TAB1}{DRIVER}: {}\n", self.driver_state());
        let mut targets: Vec<_> = self.conf.targets.values().collect();
        targets.shared_sort_by_key(|t| t.created);

        for t in targets {
            line!(out, "{TAB2}Target {}: {}", t.tid, t.name);
        }
        out
    }

    pub fn show_portals(&self) -> String {
        let mut out = String::new();
        for p in self.conf.portals.open() {
            line!(out, "Portal: {},{}", p.address, p.tag);
        }
        out
    }

    pub fn show_targets(&self) -> String {
        let mut out = String::new();
        for target in self.conf.targets.values() {
            show_target(&mut out, target, self.backend);
        }
        out
    }

    pub fn show_target_params(&self, tid: Tid) -> MgmtResponse {
        let target = self.conf.target(tid)?;
        let mut out = String::new();
        let redirect = &target.redirect;
        if redirect.address.is_empty() {
            line!(out, "nop_interval={}\nnop_count={}", target.params.nop_interval, target.params.nop_count);
            for (name, value) in target.params.iter() {
                line!(out, "{name}={value}");
            }
        } else {
            let reason = match redirect.permanent {
                None => "Unknown",
                Some(false) => "Temporary",
                Some(true) => "Permanent",
            };

            line!(out, "RedirectAddress={}\nRedirectPort={}", redirect.address, redirect.port);
            line!(out, "RedirectReason={reason}");
        }

        Ok(out)
    }

    pub fn show_connections(&self, tid: Tid) -> Result<String, MgmtError> {
        self.conf.target(tid)?;
        let mut out = String::new();

        for session in self.backend.sessions(tid) {
            for connection in &session.connections {
                line!(out, "Session: {}\n{TAB1}Connection: {}", session.sid, connection.cid);
                line!(out, "{TAB2}Initiator: {}", session.initiator);
                line!(out, "{TAB2}IP Address: {}", address_text(connection.address));
            }
        }

        Ok(out)
    }
}

fn show_bindings(out: &mut String, indent: &str, bindings: &AccountBindings) {
    for user in &bindings.incoming {
        line!(out, "{indent}{user}");
    }
    if let Some(user) = &bindings.outgoing {
        line!(out, "{indent}{user} (outgoing)");
    }
}

fn show_target(out: &mut String, target: &Target, backend: &dyn Backend) {
    line!(out, "Target {}: {}", target.tid, target.name);
    line!(out, "{TAB1}System information:\n{TAB2}Driver: {DRIVER}\n{TAB2}State: {}", ready(target.ready));

    if target.params.nop_interval != 0 {
        line!(out, "{TAB2}Nop interval: {}", target.params.nop_interval);
        line!(out, "{TAB2}Nop count: {}", target.params.nop_count);
    }

    line!(out, "{TAB1}I_T nexus information:");
    for session in backend.sessions(target.tid).iter().rev() {
        show_session(out, session);
    }

    line!(out, "{TAB1}LUN information:");
    for (number, lun) in &target.luns {
        show_lun(out, *number, lun, backend);
    }

    line!(out, "{TAB1}Account information:");
    show_bindings(out, TAB2, &target.bindings);
    line!(out, "{TAB1}ACL information:");

    for rule in target.acl.addresses().chain(target.acl.names()) {
        line!(out, "{TAB2}{rule}");
    }
}

fn show_session(out: &mut String, session: &SessionView) {
    line!(out, "{TAB2}I_T nexus: {}", session.sid);
    let alias = session.alias.as_deref().unwrap_or("none");
    line!(out, "{TAB3}Initiator: {} alias: {alias}", session.initiator);

    for connection in &session.connections {
        line!(out, "{TAB3}Connection: {}", connection.cid);
        line!(out, "{TAB4}IP Address: {}", address_text(connection.address));
    }
}

fn show_lun(out: &mut String, number: u64, lun: &Lun, backend: &dyn Backend) {
    let info = backend.lun_info(lun.handle);
    line!(out, "{TAB2}LUN: {number}");

    for (title, text) in lun_lines(LUN_PARAMETERS, &lun.current_spec(&info), &info) {
        line!(out, "{TAB3}{title}: {text}");
    }
}

/// The titles of a LUN's lines, in tgt's order.
const LUN_LINES: [&str; 13] = [
    "Type",
    "SCSI ID",
    "SCSI SN",
    "Size",
    "Online",
    "Removable media",
    "Prevent removal",
    "Readonly",
    "SWP",
    "Thin-provisioning",
    "Backing store type",
    "Backing store path",
    "Backing store flags",
];

/// A LUN's lines as title and value: tgt's lines first, then the others.
fn lun_lines(parameters: &[LunParameter], spec: &LunSpec, info: &LunInfo) -> Vec<(&'static str, String)> {
    let mut lines = vec![
        ("Type", spec.device_type.name().to_owned()),
        ("Size", format!("{} MB, Block size: {}", megabytes(info.size), spec.block_size)),
        ("Prevent removal", yes_no(info.prevent_removal).to_owned()),
        ("SWP", yes_no(info.swp).to_owned()),
        ("Backing store type", spec.store.name().to_owned()),
        (
            "Backing store path",
            base::text::escape_unprintable(spec.path.as_deref().unwrap_or("None")).into_owned(),
        ),
        ("Backing store flags", flags_text(spec.flags).to_owned()),
    ];

    let text = |parameter: &LunParameter| match parameter.value(spec) {
        Some(Value::Bool(yes)) => yes_no(yes).to_owned(),
        _ => parameter.text(spec).unwrap_or_else(|| "None".to_owned()),
    };

    lines.extend(parameters.iter().filter_map(|p| Some((p.title()?, text(p)))));
    lines.shared_sort_by_key(|(title, _)| {
        LUN_LINES.iter().position(|t| t == title).unwrap_or(LUN_LINES.len())
    });
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_backend::table_with_one_more;

    #[test]
    fn megabyte_rounding_matches_tgt() {
        // Printed by tgt 1.0.85 for files of these sizes.
        assert_eq!(megabytes(0), 0);
        assert_eq!(megabytes(100 << 20), 105);
        assert_eq!(megabytes(256 << 20), 268);
        assert_eq!(megabytes(1 << 40), 1_099_512);
    }

    #[test]
    fn new_lun_parameter_is_shown_after_stock_lines() {
        let parameters = table_with_one_more();
        let spec = LunSpec { rotation_rate: 7200, ..LunSpec::default() };
        let lines = lun_lines(&parameters, &spec, &LunInfo::default());
        assert_eq!(lines.last(), Some(&("One more", "7200".to_owned())));

        let tgts = lines.iter().map(|(title, _)| *title).take(LUN_LINES.len());
        assert!(tgts.eq(LUN_LINES));
    }
}
