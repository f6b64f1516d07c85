//! `--dump`: writes a configuration file that recreates the daemon's state, including passwords and serial numbers.

use std::fmt::Write;

use base::SharedSort;
use target_config::backend::{DEDICATED_SUFFIX, LunSpec, OpenFlags, StoreType};
use target_config::config::ALLOW_IN_USE;
use target_config::lun_params::{LUN_PARAMETERS, LunParameter, ParameterKind};
use target_config::{SavedLun, SavedState, SavedTarget};

use super::daemon_state::{ApplyMode, DaemonState};

/// Builds the file. For a stock daemon it contains only what can be known, with placeholders for passwords.
pub(super) fn dump(current: &DaemonState) -> String {
    let mut out = String::from("default-driver iscsi\n\n");
    let saved = &current.saved;
    let has_full_state = current.apply_mode != ApplyMode::Stock;
    if has_full_state {
        globals(&mut out, saved);
    }

    let mut targets: Vec<_> = saved.targets.iter().collect();
    targets.shared_sort_by_key(|t| t.tid);

    for t in targets {
        let _ = writeln!(out, "<target {}>", t.name);
        let _ = writeln!(out, "\tcontroller_tid {}", t.tid);
        target(&mut out, t, saved, has_full_state);
        out.push_str("</target>\n\n");
    }
    out
}

/// Quotes a value so that it is parsed back unchanged.
pub fn quoted(value: &str) -> String {
    let mut out = String::from("\"");
    for c in value.chars() {
        if matches!(c, '\\' | '"' | '#' | '$') {
            out.push('\\');
        }
        out.push(c);
    }

    out + "\""
}

fn login(saved: &SavedState, user: &str) -> String {
    let password = saved.accounts.iter().find(|a| a.user == user).map_or("", |a| a.password.0.as_str());
    let password = if password.is_empty() { "PLEASE_CORRECT_THE_PASSWORD" } else { password };
    // If the password contains whitespace, write only the user here. The global `account` line has the password.
    if password.contains(char::is_whitespace) { quoted(user) } else { quoted(&format!("{user} {password}")) }
}

fn globals(out: &mut String, saved: &SavedState) {
    let system = &saved.system;
    if !system.isns_server.is_empty() {
        let _ = writeln!(out, "iSNSServerIP {}", quoted(&system.isns_server));
    }

    if system.isns_port != 3205 {
        let _ = writeln!(out, "iSNSServerPort {}", system.isns_port);
    }

    if system.isns_access_control {
        let _ = writeln!(out, "iSNSAccessControl On");
    }

    for p in saved.portals.iter().rev() {
        let tag = if p.tag == 1 { String::new() } else { format!(",{}", p.tag) };
        let suffix = if p.is_dedicated { DEDICATED_SUFFIX } else { "" };
        let _ = writeln!(out, "portal {}{tag}{suffix}", p.address);
    }

    // List every account, so that the dump preserves their order and includes unbound accounts.
    for a in saved.accounts.iter().rev() {
        let _ = writeln!(out, "account {}", quoted(&format!("{} {}", a.user, a.password.0)));
    }

    for user in &saved.discovery.incoming {
        let _ = writeln!(out, "incomingdiscoveryuser {}", login(saved, user));
    }

    if let Some(user) = &saved.discovery.outgoing {
        let _ = writeln!(out, "outgoingdiscoveryuser {}", login(saved, user));
    }

    out.push('\n');
}

fn target(out: &mut String, t: &SavedTarget, saved: &SavedState, has_full_state: bool) {
    let mut line = |name: &str, value: &str| {
        let _ = writeln!(out, "\t{name} {value}");
    };

    for (name, value) in &t.params {
        line(name, &quoted(value));
    }

    if has_full_state {
        line("nop_interval", &t.nop_interval.to_string());
        line("nop_count", &t.nop_count.to_string());
    }

    if !t.redirect.address.is_empty() {
        line("RedirectAddress", &quoted(&t.redirect.address));
    }

    if !t.redirect.port.is_empty() {
        line("RedirectPort", &quoted(&t.redirect.port));
    }

    if let Some(permanent) = t.redirect.permanent {
        line("RedirectReason", if permanent { "Permanent" } else { "Temporary" });
    }

    if !t.ready {
        line("state", "offline");
    }

    if t.bindings.required {
        // The target's last account was deleted, which must not open it to everyone.
        line("AuthMethod", "CHAP");
    }

    for user in &t.bindings.incoming {
        line("incominguser", &login(saved, user));
    }

    if let Some(user) = &t.bindings.outgoing {
        line("outgoinguser", &login(saved, user));
    }

    for rule in &t.acl.addresses {
        line("initiator-address", &quoted(rule));
    }

    for rule in &t.acl.names {
        line("initiator-name", &quoted(rule));
    }

    if t.acl.addresses.is_empty() && t.acl.names.is_empty() {
        line("initiator-address", "none");
    }

    for SavedLun(spec) in t.luns.iter().filter(|l| l.0.lun != 0) {
        dump_lun(out, spec, has_full_state);
    }
}

fn dump_lun(out: &mut String, spec: &LunSpec, has_full_state: bool) {
    let path = spec.path.as_deref().unwrap_or_default();
    let _ = writeln!(out, "\t<backing-store {}>", quoted(path));
    dump_lun_options(out, LUN_PARAMETERS, spec, has_full_state);
    out.push_str("\t</backing-store>\n");
}

fn dump_lun_options(out: &mut String, parameters: &[LunParameter], spec: &LunSpec, has_full_state: bool) {
    let mut line = |name: &str, value: &str| {
        let _ = writeln!(out, "\t\t{name} {value}");
    };
    line("lun", &spec.lun.to_string());

    if spec.store != StoreType::Rdwr {
        line("bs-type", spec.store.name());
    }

    match spec.bsopts.as_deref() {
        None => {}
        Some(ALLOW_IN_USE) => line(ALLOW_IN_USE, "yes"),
        Some(options) => line("bsopts", &quoted(options)),
    }

    match spec.flags {
        OpenFlags { sync: false, direct: false } => {}
        OpenFlags { sync: true, direct: false } => line("bsoflags", "sync"),
        OpenFlags { sync: false, direct: true } => line("bsoflags", "direct"),
        OpenFlags { sync: true, direct: true } => line("bsoflags", "sync:direct"),
    }

    line("block-size", &spec.block_size.to_string());
    let plain = LunSpec::new(spec.lun, spec.device_type);
    let (reported, others): (Vec<_>, Vec<_>) = parameters.iter().partition(|p| p.is_reported_by_tgt());
    for parameter in reported.into_iter().chain(others.into_iter().filter(|_| has_full_state)) {
        let Some(value) = parameter.text(spec) else { continue };
        match parameter.kind {
            ParameterKind::Text(_) | ParameterKind::Name(_) => line(parameter.name, &quoted(&value)),
            // A LUN without a medium cannot be online.
            ParameterKind::Flag if parameter.name == "online" && spec.path.is_none() => {}
            ParameterKind::Flag => line(parameter.name, &value),
            ParameterKind::Number(_) | ParameterKind::Rate | ParameterKind::Bytes => {
                if parameter.text(&plain).as_ref() != Some(&value) {
                    line(parameter.name, &value);
                }
            }
        }
    }

    for page in spec.mode_pages.iter().filter(|_| has_full_state) {
        line("mode_page", &page.to_string());
    }
}

#[cfg(test)]
mod tests {
    use target_config::backend::DeviceType;
    use target_config::fake_backend::table_with_one_more;

    use super::*;

    #[test]
    fn new_lun_parameter_appears_in_dump() {
        let spec = LunSpec { rotation_rate: 7200, ..LunSpec::new(1, DeviceType::Disk) };
        let dumped = |has_full_state| {
            let mut out = String::new();
            dump_lun_options(&mut out, &table_with_one_more(), &spec, has_full_state);
            out.contains("\t\tone_more 7200\n")
        };

        assert!(dumped(true) && !dumped(false), "a stock daemon does not report the parameter");
    }
}
