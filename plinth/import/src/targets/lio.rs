//! Converts LIO's saveconfig.json, as written by rtslib. Storage objects become LUNs, and a target's portal groups are merged
//! into one target.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, anyhow, bail};
use target_config::config::ALLOW_IN_USE;
use target_config::{check_target_name, check_target_parameter};

use super::conf::{LunSection, TargetSection, TargetsConfModel, set};
use super::{ceph, lio_access, report_problems};
use crate::HostInfo;
use crate::input::InputFile;
use crate::plan::ImportPlan;
use crate::saveconfig::{FabricTarget, Lun, Map, SaveConfig, StorageObject, flag, text};

/// The product ID of all tcmu-runner LUNs.
const TCMU: &str = "TCMU device";
/// The iSCSI keys and LIO's default for each. A key that still has its default is not imported, so Plinth's target chooses the value.
pub const KEYS: [(&str, &str); 12] = [
    ("HeaderDigest", ""),
    ("DataDigest", ""),
    ("MaxConnections", "1"),
    ("InitialR2T", "Yes"),
    ("ImmediateData", "Yes"),
    ("MaxRecvDataSegmentLength", "8192"),
    ("MaxBurstLength", "262144"),
    ("FirstBurstLength", "65536"),
    ("DefaultTime2Wait", "2"),
    ("DefaultTime2Retain", "20"),
    ("MaxOutstandingR2T", "1"),
    ("ErrorRecoveryLevel", "0"),
];
/// Attributes and parameters that are handled elsewhere, and so are not reported as ignored.
const HANDLED_ATTRIBUTES: [&str; 11] = [
    "block_size",
    "emulate_model_alias",
    "emulate_write_cache",
    "emulate_tpu",
    "emulate_tpws",
    "is_nonrot",
    "pi_prot_type",
    "authentication",
    "generate_node_acls",
    "demo_mode_write_protect",
    "AuthMethod",
];

/// How LIO's LUNs are numbered in the target, whose LUN 0 is the controller. Initiators always see LIO's numbers.
#[derive(Clone, Copy)]
pub(super) enum LunNumbering {
    /// Only LUN 0 gets another number: the first free one.
    Preserved,
    /// Each number is raised by one, so that it does not depend on the other LUNs.
    Shifted,
}

pub(super) fn convert(
    input: &InputFile,
    host_info: &HostInfo,
    plan: &mut ImportPlan,
) -> Result<TargetsConfModel> {
    let saved: SaveConfig =
        serde_json::from_str(&input.text).map_err(|e| anyhow!("{}: {}", input.name, base::json_error(&e)))?;

    convert_config(&saved, &input.name, LunNumbering::Preserved, host_info, plan)
}

/// `source` names the configuration in errors.
pub(super) fn convert_config(
    saved: &SaveConfig,
    source: &str,
    numbering: LunNumbering,
    host_info: &HostInfo,
    plan: &mut ImportPlan,
) -> Result<TargetsConfModel> {
    let mut conf = TargetsConfModel::default();
    saved.fabric_modules.iter().try_for_each(|module| lio_access::convert_discovery(module, &mut conf))?;

    for fabric in &saved.targets {
        let name = &fabric.wwn;
        match check_target_name(name) {
            _ if fabric.fabric != "iscsi" => {
                plan.note_not_imported(format!(
                    "target {name}: the {} fabric is not supported, only iSCSI",
                    fabric.fabric
                ));
            }
            Err(refusal) => plan.note_not_imported(format!("target {name}: {}", refusal.detail)),
            Ok(()) if conf.targets.contains_key(name) => {
                bail!("{source}: {name} is defined twice");
            }
            Ok(()) => {
                let target = convert_target(fabric, saved, numbering, &mut conf, host_info, plan);
                plan.note_imported(format!("target {name}: {}", target.summary()));
                conf.targets.insert(name.clone(), target);
            }
        }
    }

    share_devices(&mut conf);
    let used: BTreeSet<&str> = saved
        .targets
        .iter()
        .flat_map(|f| &f.tpgs)
        .flat_map(|g| &g.luns)
        .map(|l| l.storage_object.as_str())
        .collect();

    let unused =
        saved.storage_objects.iter().map(StorageObject::path).filter(|path| !used.contains(path.as_str()));
    plan.note_no_effect("omitted storage objects that no target uses", unused);
    plan.note_no_effect("ignored LIO tuning settings", ignored_settings(saved));

    if !conf.targets.is_empty() {
        plan.add_todo("stop LIO and keep it from restarting: run `targetctl clear`, and `systemctl disable` its unit (target, \
                 rtslib-fb-targetctl). Do not let a stock tgt read the new file");
    }
    Ok(conf)
}

/// The names of all settings that the import ignores.
fn ignored_settings(saved: &SaveConfig) -> impl Iterator<Item = &String> {
    let groups = || saved.targets.iter().flat_map(|fabric| &fabric.tpgs);
    let objects = saved.storage_objects.iter().flat_map(|object| [&object.attributes, &object.other_fields]);
    let acls =
        groups().flat_map(|group| &group.node_acls).flat_map(|acl| [&acl.attributes, &acl.other_fields]);
    let maps = objects
        .chain(acls)
        .chain(groups().flat_map(|group| [&group.attributes, &group.parameters, &group.other_fields]));
    let names = maps
        .chain(saved.targets.iter().map(|fabric| &fabric.other_fields))
        .chain([&saved.other_fields])
        .flat_map(Map::keys);

    names.filter(|name| {
        !HANDLED_ATTRIBUTES.contains(&name.as_str())
            && !name.starts_with("chap_")
            && KEYS.iter().all(|(key, _)| key != name)
    })
}

/// Allows shared backing stores, because LIO lets several targets export one storage object.
fn share_devices(conf: &mut TargetsConfModel) {
    let paths: Vec<String> =
        conf.targets.values().flat_map(|t| t.luns.values()).map(|unit| unit.path.clone()).collect();
    for unit in conf.targets.values_mut().flat_map(|target| target.luns.values_mut()) {
        if paths.iter().filter(|path| **path == unit.path).count() > 1 {
            set(&mut unit.options, ALLOW_IN_USE, "yes");
        }
    }
}

fn convert_target(
    fabric: &FabricTarget,
    saved: &SaveConfig,
    numbering: LunNumbering,
    conf: &mut TargetsConfModel,
    host_info: &HostInfo,
    plan: &mut ImportPlan,
) -> TargetSection {
    let name = &fabric.wwn;
    let mut target = TargetSection::default();
    let Some(group) = lio_access::convert_portals(name, &fabric.tpgs, &mut target, conf, plan) else {
        return target;
    };

    for (key, default) in KEYS {
        let Some(value) = text(&group.parameters, key).filter(|value| value != default) else { continue };
        if value == "CRC32C" {
            plan.note_changed(format!(
                "{name}: {key} is offered but not enforced: an initiator that declines it can still log in"
            ));
        }

        match check_target_parameter(key, &value) {
            Ok(()) => set(&mut target.options, key, value),
            Err(refusal) => plan.note_not_imported(format!("{name}: {}", refusal.detail)),
        }
    }

    // Maps each LUN's index in the portal group to its new number.
    let mut numbers = BTreeMap::new();
    for lun in &group.luns {
        let label = format!("{name} LUN {}", lun.index);
        let object = saved.storage_objects.iter().find(|object| object.path() == lun.storage_object);
        let unit = object
            .with_context(|| format!("storage object {} does not exist", lun.storage_object))
            .and_then(|object| {
                let unit = object.lun_section(lun, &label, plan)?;
                report_problems(
                    &label,
                    &unit.path,
                    object.size.filter(|_| object.plugin == "fileio"),
                    host_info,
                    plan,
                );
                Ok(unit)
            });

        // LUN 0 is reserved for the controller. LIO's LUN 0 therefore gets another number, which is mapped back to 0 for
        // initiators.
        let is_free = |number: &u64| {
            !target.luns.contains_key(number) && group.luns.iter().all(|lun| lun.index != *number)
        };
        let number = match numbering {
            LunNumbering::Shifted => lun.index.saturating_add(1),
            LunNumbering::Preserved if lun.index == 0 => (1..).find(is_free).unwrap_or_default(),
            LunNumbering::Preserved => lun.index,
        };

        match unit {
            Ok(_) if target.luns.contains_key(&number) => {
                plan.note_not_imported(format!("{label} is defined twice"));
            }
            Ok(unit) => {
                if number != lun.index {
                    plan.note_changed(format!(
                        "{label} appears as LUN {number} in tgtadm; initiators still see LUN 0"
                    ));
                }

                numbers.insert(lun.index, number);
                target.luns.insert(number, unit);
            }
            Err(error) => plan.note_not_imported(format!("{label}: {error:#}")),
        }
    }

    lio_access::convert_initiators(name, group, &numbers, &mut target, conf, plan);
    target
}

impl StorageObject {
    fn is_set(&self, attribute: &str) -> bool {
        flag(self.attributes.get(attribute)) == Some(true)
    }

    /// Returns the LUN with its backing store, and LIO's product name for that kind of store.
    fn store(&self, label: &str, plan: &mut ImportPlan) -> Result<(LunSection, &'static str)> {
        if let Some(config) = self.config.strip_prefix("rbd/").filter(|_| self.plugin == "user") {
            return Ok((ceph::convert_tcmu_lun(config, label, plan)?, TCMU));
        }

        let mut unit = LunSection { path: self.dev.clone(), ..LunSection::default() };
        let options = &mut unit.options;
        let model = match self.plugin.as_str() {
            "fileio" => {
                let caches = flag(Some(&self.write_back)) == Some(true)
                    && flag(self.attributes.get("emulate_write_cache")) != Some(false);
                set(options, "write-cache", if caches { "on" } else { "off" });
                "FILEIO"
            }
            "block" => {
                // LIO does not cache in front of a block device.
                set(options, "bsoflags", "direct");
                "IBLOCK"
            }
            other => {
                bail!(
                    "{} has the unsupported type {other}; a LUN must be a file, a block device or a Ceph image",
                    self.path()
                );
            }
        };

        if !self.dev.starts_with('/') || self.dev.contains(',') {
            bail!("{} requires an absolute path without a comma", self.path());
        }

        Ok((unit, model))
    }

    fn lun_section(&self, lun: &Lun, label: &str, plan: &mut ImportPlan) -> Result<LunSection> {
        let (mut unit, model) = self.store(label, plan)?;

        // tgtadm's parameters are separated by commas.
        if self.wwn.contains(',') || model.contains(',') {
            bail!("the wwn and product name of {} must not contain a comma", self.path());
        }

        let options = &mut unit.options;

        // For these LUNs, tcmu-runner answers INQUIRY instead of the kernel.
        let is_tcmu = model == TCMU;

        // The kernel truncates the name to 15 characters.
        let alias = self.name.chars().take(15).collect::<String>();
        let model = if self.is_set("emulate_model_alias") && !is_tcmu { &alias } else { model };
        [
            ("vendor_id", "LIO-ORG"),
            ("product_id", model),
            ("product_rev", if is_tcmu { "0002" } else { "4.0" }),
        ]
        .iter()
        .for_each(|(name, value)| set(options, name, *value));

        if self.wwn.is_empty() {
            plan.note_changed(format!(
                "{label} has no wwn, so LIO generated a new one at each start; it now gets a stable one"
            ));
        } else {
            // The NAA ID consists of the company ID and as many of the serial number's hex digits as fit.
            let digits: String = self.wwn.chars().filter(char::is_ascii_hexdigit).take(25).collect();
            set(options, "naa", format!("6001405{:0<25}", digits.to_ascii_lowercase()));
            set(options, "scsi_sn", &self.wwn);
            set(options, "scsi_id", if is_tcmu { self.wwn.clone() } else { format!("{model}:{}", self.wwn) });
        }

        options.extend(text(&self.attributes, "block_size").map(|bytes| ("block-size".into(), bytes)));
        let group = self.alua_tpgs.iter().find(|group| text(group, "name") == lun.alua_tg_pt_gp_name);

        // Only ALUA states 0 and 1 accept commands.
        let is_passive = group
            .and_then(|group| text(group, "alua_access_state"))
            .is_some_and(|state| state != "0" && state != "1");
        if is_passive {
            set(options, "online", "0");
            plan.note_not_imported(format!(
                "{label} is OFFLINE: its ALUA group is not active, and port states are not imported"
            ));
        } else if self.alua_tpgs.len() > 1 {
            plan.note_changed(format!(
                "{label}: each portal group becomes an ALUA group, and all are active/optimized"
            ));
        }

        let flags = [
            ("readonly", flag(Some(&self.readonly)) == Some(true)),
            ("thin_provisioning", self.is_set("emulate_tpu") || self.is_set("emulate_tpws")),
            ("rotation_rate", self.is_set("is_nonrot")),
        ];

        for (name, _) in flags.iter().filter(|(_, on)| *on) {
            set(options, name, "1");
        }

        if self.is_set("pi_prot_type") {
            plan.note_not_imported(format!(
                "{label}: protection information (pi_prot_type) is not supported; the data is served without it"
            ));
        }
        Ok(unit)
    }
}
