//! Converts tgt's targets. A running daemon's state shows what initiators actually see. targets.conf adds the passwords and the
//! settings that the daemon does not show. The output of `tgt-admin --dump` has the least information.

use std::path::Path;

use anyhow::{Error, Result, anyhow, bail};
use base::SharedSort;
use target_cli::texts::parse_target_show;
use target_config::backend::{LunSpec, StoreType};
use target_config::config::TargetsConf;
use target_config::lun_params::LUN_PARAMETERS;
use target_config::{SavedLun, SavedTarget, initiator_access};

use super::conf::{ChapUsers, LunSection, TargetSection, TargetsConfModel, logins, set};
use super::{Overlay, ceph, report_problems};
use crate::HostInfo;
use crate::discovery::single_of_kind;
use crate::input::{InputFile, InputKind, NO_PASSWORD};
use crate::plan::ImportPlan;

/// The number of characters of an ID or serial number that tgt keeps.
const IDENTITY_MAX: usize = 36;
const TID: &str = "controller_tid";

/// Returns the new content of targets.conf, or `None` if it needs no change.
pub(super) fn convert(
    inputs: &[InputFile],
    main: &Path,
    files: &mut Overlay,
    host_info: &HostInfo,
    plan: &mut ImportPlan,
) -> Result<Option<TargetsConfModel>> {
    let sources =
        inputs.iter().filter(|input| matches!(input.kind, InputKind::TargetsConf | InputKind::TgtDump));
    let mut sources: Vec<&InputFile> = sources.collect();
    let live = single_of_kind(inputs, InputKind::TgtShow, plan);
    if sources.is_empty() && live.is_none() {
        return Ok(None);
    }

    sources.shared_sort_by_key(|input| input.kind == InputKind::TgtDump);
    let existing = files.load(main)?.conf;
    let before = TargetsConfModel::of(&existing);
    let mut conf = before.clone();
    let mut imported = Vec::<String>::new();

    for input in sources {
        files.files.entry(input.path.clone()).or_insert_with(|| input.text.clone());
        let parsed_conf = files.load(&input.path)?;
        for warning in parsed_conf.warnings.iter() {
            plan.note_changed(warning);
        }

        report_refused_targets(&parsed_conf.conf, plan);
        let is_dump = input.kind == InputKind::TgtDump && !input.is_at(main);
        for (name, mut target) in assign_target_ids(&parsed_conf.conf, is_dump) {
            if is_dump {
                ceph::find_in_dump(input, &name, &mut target, plan);
            }

            if is_dump && live.is_none() && !conf.targets.contains_key(&name) {
                set_offline_unless_trusted(&name, &mut target, host_info, plan);
            }

            if !is_dump || !conf.targets.contains_key(&name) {
                conf.targets.insert(name.clone(), target);
            } else if let Some((_, known)) = assign_target_ids(&existing, false)
                .into_iter()
                .find(|(existing_name, _)| *existing_name == name && !imported.contains(existing_name))
            {
                conf.targets.insert(name.clone(), known);
            }

            imported.push(name);
        }

        merge_globals(&mut conf, &parsed_conf.conf, &imported, plan)?;
    }

    if let Some(input) = live {
        imported.extend(merge_live_state(input, &mut conf, plan)?);
    } else if !imported.is_empty() {
        plan.note_changed("target IDs and LUNs, from which tgt derives serial numbers, are assumed to be as after a fresh start; portals on \
                 tgtd's command line are unknown. Import while tgtd is running to get the actual values");
    }

    conf.accounts.retain(|_, password| password != NO_PASSWORD);
    let first_user = conf.discovery.incoming.first().cloned();
    if let Some(user) =
        first_user.filter(|_| !conf.discovery.incoming.iter().any(|user| conf.accounts.contains_key(user)))
    {
        return Err(unknown_discovery_password(&user));
    }

    drop_passwordless_users("discovery", &mut conf.discovery, &conf.accounts, plan);
    for (name, target) in conf.targets.iter_mut().filter(|(name, _)| imported.contains(name)) {
        if drop_passwordless_users(name, &mut target.users, &conf.accounts, plan) {
            set(&mut target.options, "AuthMethod", "CHAP");
        }
        finalize(name, target, host_info, plan);
    }

    if conf.options.get("iSNS").is_some_and(|on| on == "On") {
        conf.options.remove("iSNS");
        plan.note_not_imported("iSNS is not supported; initiators discover targets with SendTargets");
    }

    if imported.is_empty() || conf == before {
        return Ok(None);
    }

    report_refused_targets(&existing, plan);
    if main.exists() {
        plan.note_changed(
            "the new targets.conf is a single file: includes are inlined, and comments are dropped",
        );
    }

    plan.add_todo(
        "stop tgt, which does not understand all directives in the new file: `systemctl disable --now tgt`",
    );

    Ok(Some(conf))
}

/// The error for a discovery user whose password is unknown. The import fails, because dropping the last discovery user would open
/// discovery to everyone.
fn unknown_discovery_password(user: &str) -> Error {
    anyhow!(
        "discovery requires CHAP, but tgtd does not reveal the password: add \"incomingdiscoveryuser {user} PASSWORD\" to targets.conf"
    )
}

fn report_refused_targets(parsed_conf: &TargetsConf, plan: &mut ImportPlan) {
    for (name, reason) in parsed_conf.refused.iter() {
        plan.note_not_imported(format!("target {name}: {reason}"));
    }
}

/// Returns the targets with the IDs that tgt-admin would assign in an empty daemon. A dump lists LUNs in numerical order, so the LUNs
/// of a dump are numbered from 1 in file order.
fn assign_target_ids(parsed_conf: &TargetsConf, is_dump: bool) -> Vec<(String, TargetSection)> {
    let names: std::collections::BTreeSet<&String> =
        parsed_conf.targets.keys().chain(parsed_conf.refused.keys()).collect();
    let mut all = Vec::new();
    let mut tid = 0_i32;

    for name in names {
        let parsed = parsed_conf.targets.get(name);
        tid = parsed.and_then(|target| target.tid).unwrap_or(tid.saturating_add(1));

        let Some(parsed) = parsed else { continue };
        let mut target = TargetSection::of(parsed);
        set(&mut target.options, TID, tid.to_string());

        if is_dump {
            let mut stores: Vec<_> = parsed.stores.iter().collect();
            stores.shared_sort_by_key(|store| store.at.line);
            target.luns =
                (1..).zip(stores.iter().filter_map(|store| target.luns.remove(&store.lun))).collect();
        }

        all.push((name.clone(), target));
    }

    all
}

fn set_offline_unless_trusted(
    name: &str,
    target: &mut TargetSection,
    host_info: &HostInfo,
    plan: &mut ImportPlan,
) {
    if !host_info.trusts_dump {
        set(&mut target.options, "state", "offline");
        plan.note_not_imported(format!(
            "{name} is OFFLINE: a dump does not show which LUNs are read-only, or whether a target without rules is open or closed. \
             Specify the output of `tgtadm --mode target --op show` as well, or use --trust-dump"
        ));
    }
}

/// Merges the accounts, options and portals. `imported` names the targets that the import replaces.
fn merge_globals(
    conf: &mut TargetsConfModel,
    parsed_conf: &TargetsConf,
    imported: &[String],
    plan: &mut ImportPlan,
) -> Result<()> {
    let new = TargetsConfModel::of(parsed_conf);

    // A user has one password for all targets.
    let other_targets = conf.targets.iter().filter(|(name, _)| !imported.contains(name));
    let discovery = ("discovery", &conf.discovery);
    let discovery = new.discovery.incoming.is_empty().then_some(discovery);
    for (name, users) in other_targets.map(|(name, target)| (name.as_str(), &target.users)).chain(discovery) {
        let changes = |user: &&String| {
            let passwords = conf.accounts.get(*user).zip(new.accounts.get(*user));
            passwords.is_some_and(|(old, new)| old != new && new != NO_PASSWORD)
        };
        if let Some(user) = users.all().find(changes) {
            bail!(
                "the import would change the password of {user}, who is also a user of {name}: rename the user, or use the same password"
            );
        }
    }

    for login in logins(parsed_conf).filter(|login| new.accounts.get(&login.user) != Some(&login.password)) {
        plan.note_changed(format!(
            "{}: user {} keeps the password from an earlier line, as with tgt",
            login.at, login.user
        ));
    }

    conf.accounts.extend(new.accounts.into_iter().filter(|(_, password)| password != NO_PASSWORD));
    conf.options.extend(new.options);

    let portals: Vec<String> =
        new.portals.into_iter().filter(|portal| !conf.portals.contains(portal)).collect();
    conf.portals.extend(portals);

    if !new.discovery.incoming.is_empty() {
        conf.discovery.incoming = new.discovery.incoming;
    }

    if new.discovery.outgoing.is_some() {
        conf.discovery.outgoing = new.discovery.outgoing;
    }
    Ok(())
}

/// Removes the users whose password is unknown. Returns true if there were incoming users and none remain.
fn drop_passwordless_users(
    label: &str,
    users: &mut ChapUsers,
    accounts: &super::conf::SingleOptions,
    plan: &mut ImportPlan,
) -> bool {
    let had_incoming = !users.incoming.is_empty();
    for user in users.all().filter(|user| !accounts.contains_key(*user)) {
        plan.note_not_imported(format!(
            "{label}: tgt does not reveal the password of {user}, who cannot log in until you add it to targets.conf"
        ));
    }

    users.incoming.retain(|user| accounts.contains_key(user));
    users.outgoing.take_if(|user| !accounts.contains_key(user));
    had_incoming && users.incoming.is_empty()
}

/// Updates the targets to match the daemon's state, and returns their names.
fn merge_live_state(
    input: &InputFile,
    conf: &mut TargetsConfModel,
    plan: &mut ImportPlan,
) -> Result<Vec<String>> {
    let portals =
        input.text.lines().filter_map(|line| Some(line.strip_prefix("Portal: ")?.trim().replace(',', "/")));
    let mut portals: Vec<String> = portals.collect();
    portals.shared_sort();

    if portals == ["0.0.0.0:3260/1", "[::]:3260/1"] {
        portals.clear();
    }

    super::lio_access::add_listeners(conf, &portals);
    let system =
        input.text.split("\nTarget ").next().filter(|head| head.starts_with("System:")).unwrap_or_default();
    let users = system.split_once("Account information:\n").map(|(_, users)| users).unwrap_or_default();
    for user in
        users.lines().map_while(|line| line.strip_prefix("    ")).filter(|user| !user.ends_with("(outgoing)"))
    {
        if !conf.discovery.incoming.iter().any(|known| known == user.trim()) {
            return Err(unknown_discovery_password(user.trim()));
        }
    }

    let mut names = Vec::new();
    for (live, unsupported) in parse_target_show(&input.text) {
        if live.luns.is_empty() {
            bail!(
                "{}: {} has no LUN 0; the text is incomplete or has lost its indentation",
                input.name,
                live.name
            );
        }

        for (lun, kind) in unsupported {
            plan.note_not_imported(format!("{} LUN {lun}: {kind} is not supported", live.name));
        }

        if !conf.targets.contains_key(&live.name) {
            plan.note_changed(format!(
                "{} is not in any targets.conf: tgt does not show its vendor, product, write cache or iSCSI keys, so tgt's defaults \
                 are assumed",
                live.name
            ));
        }

        let tid = live.tid.to_string();
        for (_, other) in conf
            .targets
            .iter_mut()
            .filter(|(name, t)| **name != live.name && t.options.get(TID) == Some(&tid))
        {
            other.options.remove(TID);
        }

        let target = conf.targets.entry(live.name.clone()).or_default();
        apply_live_target_state(target, &live, plan);

        if !portals.is_empty() {
            set(&mut target.options, initiator_access::PORTALS_PARAMETER, portals.join(" "));
        }

        names.push(live.name);
    }

    Ok(names)
}

fn apply_live_target_state(target: &mut TargetSection, live: &SavedTarget, plan: &mut ImportPlan) {
    set(&mut target.options, TID, live.tid.to_string());
    target.options.remove("state");
    target.options.extend((!live.ready).then(|| ("state".into(), "offline".into())));
    target.users =
        ChapUsers { incoming: live.bindings.incoming.clone(), outgoing: live.bindings.outgoing.clone() };
    target.addresses = live.acl.addresses.clone();
    target.names = live.acl.names.clone();

    let mut known: Vec<LunSection> = std::mem::take(&mut target.luns).into_values().collect();
    for SavedLun(spec) in live.luns.iter().filter(|unit| unit.0.lun != 0) {
        let path = spec.path.clone().unwrap_or_default();
        let mut unit = known.extract_if(.., |unit| unit.path == path).next().unwrap_or_default();
        unit.path = path;
        apply_live_lun_state(&mut unit, spec);
        target.luns.insert(spec.lun, unit);
    }

    for unit in known {
        plan.note_changed(format!(
            "{}: {} is omitted because it is in targets.conf but not in tgtd",
            live.name, unit.path
        ));
    }
}

fn apply_live_lun_state(unit: &mut LunSection, spec: &LunSpec) {
    let default_spec = LunSpec::new(spec.lun, spec.device_type);
    let flags: Vec<&str> = [(spec.flags.sync, "sync"), (spec.flags.direct, "direct")]
        .iter()
        .filter(|f| f.0)
        .map(|f| f.1)
        .collect();

    let store_options = [
        ("bs-type", (spec.store != StoreType::Rdwr).then(|| spec.store.name().to_owned())),
        ("bsoflags", (!flags.is_empty()).then(|| flags.join(":"))),
        ("block-size", (spec.block_size != default_spec.block_size).then(|| spec.block_size.to_string())),
    ];

    let reported = LUN_PARAMETERS.iter().filter(|parameter| parameter.is_reported_by_tgt());
    let reported = reported.map(|parameter| {
        (
            parameter.name,
            parameter.text(spec).filter(|text| Some(text) != parameter.text(&default_spec).as_ref()),
        )
    });

    for (name, value) in store_options.into_iter().chain(reported).chain([("naa", None)]) {
        unit.options.remove(name);
        unit.options.extend(value.map(|value| (name.to_owned(), value)));
    }
}

/// Makes the values that tgt derives explicit, and reports differences in behavior.
fn finalize(name: &str, target: &mut TargetSection, host_info: &HostInfo, plan: &mut ImportPlan) {
    let tid = target.options.get(TID).and_then(|tid| tid.parse::<u32>().ok());
    for (lun, unit) in &mut target.luns {
        let label = format!("{name} LUN {lun}");
        if let Some(tid) = tid.filter(|_| !unit.options.contains_key("naa")) {
            set_identifiers(&label, unit, tid, *lun, plan);
        }

        if unit.options.get("bs-type").is_some_and(|store| store == "rbd") {
            ceph::check(&label, unit, plan);
        }

        if !unit.options.contains_key("create")
            && unit.options.get("bs-type").is_none_or(|store| store == "aio" || store == "rdwr")
        {
            report_problems(&label, &unit.path, None, host_info, plan);
        }
    }

    if !target.names.is_empty() {
        target.addresses.retain(|rule| rule != "ALL");
        plan.note_changed(match target.addresses.is_empty() {
            true => format!("{name} admits only the initiators that it names; tgt-admin opened such a target to all"),
            false => format!("{name} admits only initiators that match one of its addresses AND one of its names; tgt accepted either"),
        });
    }

    plan.note_imported(format!("target {name}: {}", target.summary()));
}

fn set_identifiers(label: &str, unit: &mut LunSection, tid: u32, lun: u64, plan: &mut ImportPlan) {
    let given =
        |name: &str| unit.options.get(name).map(|text| text.chars().take(IDENTITY_MAX).collect::<String>());
    let id = given("scsi_id").unwrap_or_else(|| format!("IET     {tid:04x}{lun:04x}"));

    // A direct store takes its serial number from its device.
    let serial = given("scsi_sn").or_else(|| (!unit.is_direct).then(|| format!("beaf{tid}{lun}")));
    unit.options.extend(serial.map(|serial| ("scsi_sn".into(), serial)));

    // Each of the last 31 characters becomes one digit of the NAA ID. A character that is not a hex digit becomes 0.
    let digits: String = id
        .bytes()
        .map(|c| if c.is_ascii_hexdigit() { char::from(c).to_ascii_lowercase() } else { '0' })
        .collect();

    set(&mut unit.options, "naa", format!("6{:0>31}", &digits[digits.len().saturating_sub(31)..]));

    // tgt's T10 ID is just scsi_id, whereas Plinth prefixes it with the vendor.
    let vendor = format!("{:8}", unit.options.get("vendor_id").map_or("IET", String::as_str));
    let rest = id.strip_prefix(&vendor).filter(|rest| !rest.trim().is_empty());
    if rest.is_none() {
        plan.note_changed(format!("{label}: its T10 ID is now prefixed with the vendor; the NAA ID and serial number, by which udev and multipath name \
                 it, are unchanged"));
    }

    set(&mut unit.options, "scsi_id", rest.unwrap_or(&id));
}
