//! Computes the steps that change a target from one state to another. Unchanged LUNs are not touched, and changes are made in
//! place if possible.

use std::collections::BTreeMap;

use target_config::backend::LunSpec;
use target_config::config::ALLOW_IN_USE;
use target_config::lun_params::LUN_PARAMETERS;
use target_config::target_params::TargetParams;
use target_config::{AccountBindings, SavedAcl, SavedLun, SavedTarget, initiator_access};

use super::step::{PlanStep, StepBuilder};

/// The difference between two states of a target.
#[derive(Debug, Default)]
pub(super) struct TargetDiff {
    /// The steps that delete LUNs or change them in place.
    pub lun_steps: Vec<PlanStep>,
    /// The numbers of the LUNs to create: new ones, and those that can only be changed by recreating them.
    pub created_luns: Vec<u64>,
    /// The steps that control who may log in, and how.
    pub access_steps: Vec<PlanStep>,
    /// Whether initiators lose a LUN.
    pub is_disruptive: bool,
}

/// The steps from `old` to `new`, except those that create LUNs.
pub(super) fn target(builder: &StepBuilder, old: &SavedTarget, new: &SavedTarget) -> TargetDiff {
    let mut diff = TargetDiff::default();
    let tid = new.tid;
    let unit = |t: &'_ SavedTarget, lun: u64| t.luns.iter().find(|l| l.0.lun == lun).map(|l| l.0.clone());
    let mut changed = Vec::new();

    for SavedLun(spec) in &old.luns {
        let desired = unit(new, spec.lun);
        match desired.as_ref().and_then(|desired| changes(spec, desired)) {
            // The controller is created and deleted with its target.
            None if spec.lun == 0 => {}
            Some(changes) => {
                let set = |(name, value): (&str, String)| builder.lun_parameter(tid, spec.lun, name, &value);
                changed.extend(changes.into_iter().map(set));
            }
            None => {
                diff.lun_steps.push(builder.delete_lun(tid, spec.lun));
                diff.is_disruptive = true;
                diff.created_luns.extend(desired.map(|s| s.lun));
            }
        }
    }

    diff.lun_steps.extend(changed);
    diff.created_luns.extend(new.luns.iter().map(|l| l.0.lun).filter(|lun| unit(old, *lun).is_none()));
    bindings(builder, tid, &old.bindings, &new.bindings, &mut diff.access_steps);
    rules(builder, tid, &old.acl, &new.acl, &mut diff.access_steps);
    parameters(builder, old, new, &mut diff.access_steps);
    diff
}

fn bindings(
    builder: &StepBuilder,
    tid: i32,
    from: &AccountBindings,
    to: &AccountBindings,
    steps: &mut Vec<PlanStep>,
) {
    let tid = Some(tid);

    // Bind the new accounts first, because a target without any account is open to everyone.
    for user in to.incoming.iter().filter(|u| !from.incoming.contains(u)) {
        steps.push(builder.account(true, tid, user, false));
    }

    for user in from.incoming.iter().filter(|u| !to.incoming.contains(u)) {
        steps.push(builder.account(false, tid, user, false));
    }

    if from.outgoing != to.outgoing {
        steps.extend(from.outgoing.iter().map(|u| builder.account(false, tid, u, true)));
        steps.extend(to.outgoing.iter().map(|u| builder.account(true, tid, u, true)));
    }
}

/// Adds the new rules before removing the old ones, so that no initiator is locked out in between. Name rules are added before address
/// rules, because the first rule of a new kind narrows access.
fn rules(builder: &StepBuilder, tid: i32, old: &SavedAcl, new: &SavedAcl, steps: &mut Vec<PlanStep>) {
    let kinds = [(true, &old.names, &new.names), (false, &old.addresses, &new.addresses)];
    for (by_name, old, new) in kinds {
        steps.extend(new.iter().filter(|r| !old.contains(r)).map(|r| builder.rule(true, by_name, tid, r)));
    }

    for (by_name, old, new) in kinds {
        steps.extend(old.iter().filter(|r| !new.contains(r)).map(|r| builder.rule(false, by_name, tid, r)));
    }
}

/// Sets the parameters that changed. A parameter that is no longer given reverts to tgt's default.
fn parameters(builder: &StepBuilder, old: &SavedTarget, new: &SavedTarget, steps: &mut Vec<PlanStep>) {
    let tid = new.tid;
    let mut set = |name: &str, value: &str| steps.push(builder.target_parameter(tid, name, value));
    let values = |t: &SavedTarget| {
        let mut params = TargetParams::new(0, 0);
        for (k, v) in t.params.iter() {
            params.set(k, v);
        }
        params
    };

    let mut desired = values(new);
    for name in old.params.keys().filter(|k| !new.params.contains_key(*k)) {
        let default = TargetParams::new(0, 0).iter().find(|(n, _)| n == name).map(|(_, v)| v);
        if let Some(default) = default {
            desired.set(name, &default);
        }
    }

    let before: BTreeMap<_, _> = values(old).iter().collect();
    for (name, value) in desired.iter().filter(|(name, value)| before.get(name) != Some(value)) {
        set(name, new.params.get(name).unwrap_or(&value));
    }

    for name in [initiator_access::PORTALS_PARAMETER, initiator_access::ACCOUNTS_PARAMETER]
        .into_iter()
        .filter(|n| old.params.get(*n) != new.params.get(*n))
    {
        set(name, new.params.get(name).map_or(initiator_access::UNRESTRICTED, String::as_str));
    }

    if old.bindings.required != new.bindings.required && new.bindings.incoming.is_empty() {
        set("AuthMethod", if new.bindings.required { "CHAP" } else { "None" });
    }

    if old.nop_interval != new.nop_interval {
        set("nop_interval", &new.nop_interval.to_string());
    }

    if old.nop_count != new.nop_count {
        set("nop_count", &new.nop_count.to_string());
    }

    if old.redirect.port != new.redirect.port {
        set("RedirectPort", &new.redirect.port);
    }

    if let (true, Some(permanent)) =
        (old.redirect.permanent != new.redirect.permanent, new.redirect.permanent)
    {
        set("RedirectReason", if permanent { "Permanent" } else { "Temporary" });
    }

    if old.redirect.address != new.redirect.address {
        set("RedirectAddress", &new.redirect.address);
    }

    if old.ready != new.ready {
        set("state", if new.ready { "ready" } else { "offline" });
    }
}

/// The parameter changes that turn `from` into `to`. `None` if the LUN must be recreated.
fn changes(from: &LunSpec, to: &LunSpec) -> Option<Vec<(&'static str, String)>> {
    // Ignore allow-in-use, which only matters when the device is opened.
    let bsopts = |s: &LunSpec| {
        let entries = s.bsopts.iter().flat_map(|o| o.split(':')).filter(|o| *o != ALLOW_IN_USE);
        entries.map(str::to_owned).collect::<Vec<_>>()
    };

    let medium = |s: &LunSpec| (s.device_type, s.path.clone(), s.store, s.flags, bsopts(s), s.block_size);
    if medium(from) != medium(to) {
        return None;
    }

    let mut out: Vec<(&'static str, String)> = Vec::new();
    for page in to.mode_pages.iter().filter(|page| !from.mode_pages.contains(page)) {
        out.push(("mode_page", page.to_string()));
    }

    for page in &from.mode_pages {
        if !to.mode_pages.iter().any(|p| p.code() == page.code()) {
            let default = page.before(&[])?;
            if default != *page {
                out.push(("mode_page", default.to_string()));
            }
        }
    }

    out.extend(identities(from, to)?);

    // Start with the parameters that a new LUN takes from its device.
    let plain = LunSpec::new(to.lun, to.device_type);
    let others = LUN_PARAMETERS.iter().filter(|p| !IDENTITY_PARAMETERS.contains(&p.name));
    let (first, rest): (Vec<_>, Vec<_>) = others.partition(|p| p.text(&plain).is_none());
    for parameter in first.into_iter().chain(rest) {
        match (parameter.text(from), parameter.text(to)) {
            (Some(old), None) if parameter.name == "initiators" => {
                out.extend(
                    (old != initiator_access::OTHER_INITIATORS)
                        .then(|| (parameter.name, initiator_access::OTHER_INITIATORS.to_owned())),
                );
            }
            (Some(_), None) => return None,
            (old, Some(new)) if old.as_ref() != Some(&new) => out.push((parameter.name, new)),
            _ => {}
        }
    }

    Some(out)
}

/// Parameters that depend on each other.
const IDENTITY_PARAMETERS: [&str; 2] = ["scsi_id", "scsi_sn"];

/// The changes that give `from` the serial number and SCSI ID of `to`. `None` if the LUN must be recreated. A generated value that
/// already equals the configured one is not set again. The exception is a generated SCSI ID when the serial number changes, because
/// that change would regenerate the ID.
fn identities(from: &LunSpec, to: &LunSpec) -> Option<Vec<(&'static str, String)>> {
    if (from.scsi_sn_given && !to.scsi_sn_given) || (from.scsi_id_given && !to.scsi_id_given) {
        return None;
    }

    let new_sn = to.scsi_sn_given && from.scsi_sn != to.scsi_sn;
    let id_follows = new_sn && !from.scsi_id_given;
    let new_id = to.scsi_id_given && (id_follows || from.scsi_id != to.scsi_id);
    let sn = new_sn.then(|| ("scsi_sn", to.scsi_sn.clone()));

    Some(sn.into_iter().chain(new_id.then(|| ("scsi_id", to.scsi_id.clone()))).collect())
}
