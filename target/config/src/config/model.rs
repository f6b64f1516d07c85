//! Builds targets from options and blocks. Each value is validated here, so that an error can name the value's location.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use base::SharedSort;

use super::normalize::{
    AccountConf, LocatedValue, address, addresses, login, number, on_off, size, split_list, value, yes_no,
};
use super::tree::{ConfigBlock, ConfigEntry, ConfigSetting};
use super::{ConfigError, SourceLocation};
use crate::initiator_access::{LunMapping, MappedLun, OTHER_INITIATORS};
use crate::lun_params::LUN_DIRECTIVES;
use crate::lun_spec::ALLOW_IN_USE;
use crate::{
    check_lun_options, check_lun_parameter, check_target_name, check_target_parameter, target_parameters,
};

/// The contents of targets.conf and the files that it includes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TargetsConf {
    /// `ignore-errors yes`
    pub ignore_errors: bool,
    /// `control-port`
    pub control_port: Option<i16>,
    /// iSNS parameters in the order in which they are set.
    pub isns: Vec<(String, LocatedValue)>,
    /// `incomingdiscoveryuser`
    pub incoming_discovery: Vec<AccountConf>,
    /// `outgoingdiscoveryuser`
    pub outgoing_discovery: Option<AccountConf>,
    /// `portal` (a Plinth extension), in the syntax of `--params portal=`.
    pub portals: Vec<LocatedValue>,
    /// `account` (a Plinth extension): accounts that are created even if nothing binds them.
    pub accounts: Vec<AccountConf>,
    /// The targets, sorted by name, which is the order in which tgt-admin creates them.
    pub targets: BTreeMap<String, TargetConf>,
    /// Targets whose configuration is invalid. They are not in [`Self::targets`], and are left unchanged if they are running.
    pub refused: BTreeMap<String, ConfigError>,
    /// `default-driver` was given.
    pub default_driver_given: bool,
}

/// The configuration of one target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TargetConf {
    /// The target's name.
    pub name: String,
    /// The location of the target's block.
    pub at: SourceLocation,
    /// `controller_tid`
    pub tid: Option<i32>,
    /// The LUNs in creation order, with their numbers assigned.
    pub stores: Vec<StoreConf>,
    /// `initiator-address`. The value `none` sets [`Self::closed`] instead.
    pub addresses: Vec<LocatedValue>,
    /// `initiator-name`
    pub names: Vec<LocatedValue>,
    /// `initiator-address none` (a Plinth extension): the target has no rules, so nobody may log in.
    pub closed: bool,
    /// `incominguser`
    pub incoming: Vec<AccountConf>,
    /// `outgoinguser`
    pub outgoing: Option<AccountConf>,
    /// Parameters and state, in the form that `--name` and `--value` take.
    pub keys: BTreeMap<String, LocatedValue>,
}

/// The configuration of one LUN.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreConf {
    /// The current name of the disk at `path`, if the kernel has renamed it.
    pub renamed_to: Option<String>,
    /// The backing file or device, or empty for none. A relative path is resolved against the configuration file's directory.
    pub path: String,
    /// The location in the file.
    pub at: SourceLocation,
    /// `direct-store`: unspecified values are read from the device.
    pub direct: bool,
    /// The logical unit number.
    pub lun: u64,
    /// `allow-in-use yes`
    pub allow_in_use: bool,
    /// `create` (a Plinth extension): if the backing file does not exist, create it as a sparse file of this many bytes.
    pub create: Option<u64>,
    /// `device-type`
    pub device_type: Option<LocatedValue>,
    /// `bs-type`
    pub bs_type: Option<LocatedValue>,
    /// `bsopts`
    pub bsopts: Option<LocatedValue>,
    /// `bsoflags`
    pub bsoflags: Option<LocatedValue>,
    /// `block-size`
    pub block_size: Option<LocatedValue>,
    /// `write-cache`
    pub write_cache: Option<LocatedValue>,
    /// `mode_page`
    pub mode_pages: Vec<LocatedValue>,
    /// Parameters in the form that `--params` takes, in the order in which they are set.
    pub parameters: Vec<(&'static str, LocatedValue)>,
    /// `params`: lists of parameters, as given.
    pub raw: Vec<LocatedValue>,
}

/// LUN options other than [`LUN_DIRECTIVES`]. They may also appear in a target, and then apply to all of its LUNs.
pub(super) const LUN_OPTIONS: [&str; 11] = [
    "lun",
    "allow-in-use",
    "create",
    "device-type",
    "bs-type",
    "bsopts",
    "bsoflags",
    "block-size",
    "write-cache",
    "mode_page",
    "params",
];

/// Options that appear outside targets.
pub(super) const GLOBAL_OPTIONS: [&str; 12] = [
    "default-driver",
    "ignore-errors",
    "control-port",
    "iSNS",
    "iSNSServerIP",
    "iSNSServerPort",
    "iSNSAccessControl",
    "incomingdiscoveryuser",
    "outgoingdiscoveryuser",
    "portal",
    "account",
    "include",
];

/// Target options other than the target's parameters.
pub(super) const TARGET_OPTIONS: [&str; 8] = [
    "driver",
    "initiator-address",
    "initiator-name",
    "incominguser",
    "outgoinguser",
    "controller_tid",
    "backing-store",
    "direct-store",
];

const DRIVER: &str = "iscsi";

/// Builds the configuration, and returns it with any warnings.
pub(super) fn build(entries: &[ConfigEntry]) -> Result<(TargetsConf, Vec<String>), ConfigError> {
    let mut conf = TargetsConf::default();
    let mut blocks: BTreeMap<&str, Vec<&ConfigBlock>> = BTreeMap::new();
    let mut duplicates = DuplicateDetector::default();
    let mut warnings = Vec::new();

    for entry in entries {
        match entry {
            ConfigEntry::Block(block) if block.kind == "target" => {
                blocks.entry(&block.name).or_default().push(block);
            }
            ConfigEntry::Block(block) => {
                let text =
                    format!("<{}> is not allowed at the top level: expected <target NAME>", block.kind);
                return Err(ConfigError::new(&block.at, text));
            }
            ConfigEntry::Option(setting) if has_no_effect(&setting.name) => warnings.push(format!(
                "{}: {} has no effect outside a target; move it between <target NAME> and </target>",
                setting.at, setting.name
            )),
            ConfigEntry::Option(setting) => apply_global_option(&mut conf, &mut duplicates, setting)?,
        }
    }

    // tgt-admin sets the server before it enables iSNS.
    conf.isns.shared_sort_by_key(|(name, _)| (name == "iSNS", name.clone()));
    find_passwords(&conf.accounts, conf.incoming_discovery.iter_mut().chain(&mut conf.outgoing_discovery))?;

    for (name, parts) in blocks {
        let target = target(name, &parts).and_then(|mut target| {
            find_passwords(&conf.accounts, target.incoming.iter_mut().chain(&mut target.outgoing))?;
            check_tid(&conf, &target)?;
            Ok(target)
        });
        match target {
            Ok(target) => drop(conf.targets.insert(name.to_owned(), target)),
            Err(e) => drop(conf.refused.insert(name.to_owned(), e)),
        }
    }

    Ok((conf, warnings))
}

/// Whether `name` is a target or LUN option that is ignored outside a target, as in tgt-admin. Options that restrict access are errors
/// there instead, because ignoring them would leave a target open that the administrator believes is protected.
fn has_no_effect(name: &str) -> bool {
    let is_known = target_parameters().any(|n| n == name)
        || LUN_OPTIONS.contains(&name)
        || LUN_DIRECTIVES.contains(&name);
    is_known
        && !matches!(
            name,
            crate::initiator_access::PORTALS_PARAMETER
                | crate::initiator_access::ACCOUNTS_PARAMETER
                | "initiators"
        )
}

fn check_tid(conf: &TargetsConf, target: &TargetConf) -> Result<(), ConfigError> {
    let same = |other: &&TargetConf| target.tid.is_some() && other.tid == target.tid;
    match conf.targets.values().find(same) {
        Some(other) => {
            let text = format!("controller_tid is already used by {} ({})", other.name, other.at);
            Err(ConfigError::new(&target.at, text))
        }
        None => Ok(()),
    }
}

/// Detects repeats of options that may appear only once.
#[derive(Default)]
struct DuplicateDetector(BTreeMap<String, SourceLocation>);

impl DuplicateDetector {
    fn check(&mut self, name: &str, at: &SourceLocation) -> Result<(), ConfigError> {
        match self.0.insert(name.to_owned(), at.clone()) {
            Some(first) => Err(ConfigError::new(at, format!("{name} is already set at {first}"))),
            None => Ok(()),
        }
    }
}

/// Fills in the passwords of users that were given without one.
fn find_passwords<'a>(
    accounts: &[AccountConf],
    logins: impl Iterator<Item = &'a mut AccountConf>,
) -> Result<(), ConfigError> {
    for login in logins.filter(|l| l.password.is_empty()) {
        let account = accounts.iter().find(|a| a.user == login.user);
        let account = account.ok_or_else(|| {
            ConfigError::new(
                &login.at,
                format!("missing password for {}: expected 'user password'", login.user),
            )
        })?;

        login.password.clone_from(&account.password);
    }
    Ok(())
}

fn unknown_option_error(name: &str, at: &SourceLocation, known: &[&[&str]]) -> ConfigError {
    let suggestion = base::nearest(name, known.iter().flat_map(|k| k.iter().copied()));
    let hint = suggestion.map_or(String::new(), |k| format!("; did you mean {k}?"));
    ConfigError::new(at, format!("unknown or misplaced option {name}{hint}"))
}

fn apply_global_option(
    conf: &mut TargetsConf,
    duplicates: &mut DuplicateDetector,
    setting: &ConfigSetting,
) -> Result<(), ConfigError> {
    let mut v = value(setting)?;
    let ConfigSetting { name, at, .. } = setting;
    let Some(option) = GLOBAL_OPTIONS.into_iter().find(|known| known == name) else {
        return Err(match TARGET_OPTIONS.contains(&name.as_str()) {
            true => {
                let text = format!(
                    "{name} is only allowed in a target; move it between <target NAME> and </target>"
                );
                ConfigError::new(at, text)
            }
            false => unknown_option_error(name, at, &[&GLOBAL_OPTIONS]),
        });
    };

    if !matches!(option, "incomingdiscoveryuser" | "portal" | "account") {
        duplicates.check(name, at)?;
    }

    match option {
        "default-driver" => {
            check_driver(name, &v.text, at)?;
            conf.default_driver_given = true;
        }
        "ignore-errors" => conf.ignore_errors = yes_no(setting)?,
        "control-port" => {
            conf.control_port = Some(number(name, &v.text, at, "a number from 0 to 32767")?);
        }
        "iSNSServerPort" => {
            number::<u16>(name, &v.text, at, "a port number")?;
            conf.isns.push((name.clone(), v));
        }
        "iSNS" | "iSNSAccessControl" => {
            v.text = on_off(setting)?.to_owned();
            conf.isns.push((name.clone(), v));
        }
        "iSNSServerIP" => conf.isns.push((name.clone(), v)),
        "incomingdiscoveryuser" => conf.incoming_discovery.push(login(setting)?),
        "outgoingdiscoveryuser" => conf.outgoing_discovery = Some(login(setting)?),
        "account" => conf.accounts.push(login(setting)?),
        "portal" => conf.portals.push(v),
        _ => return Err(unknown_option_error(name, at, &[])),
    }

    Ok(())
}

fn check_driver(name: &str, text: &str, at: &SourceLocation) -> Result<(), ConfigError> {
    if text == DRIVER {
        return Ok(());
    }
    Err(ConfigError::new(at, format!("{name} {text}: the only driver is {DRIVER}")))
}

/// A LUN before the target-wide LUN options are merged into it.
struct LunDraft<'a> {
    direct: bool,
    path: String,
    at: &'a SourceLocation,
    entries: &'a [ConfigEntry],
}

fn target(name: &str, parts: &[&ConfigBlock]) -> Result<TargetConf, ConfigError> {
    let at = parts.first().map(|b| b.at.clone());
    let at = at.unwrap_or(SourceLocation { file: std::sync::Arc::from(Path::new("")), line: 0 });
    check_target_name(name).map_err(|r| ConfigError::new(&at, format!("target \"{name}\": {}", r.detail)))?;

    let mut conf = TargetConf {
        name: name.to_owned(),
        at,
        tid: None,
        stores: Vec::new(),
        addresses: Vec::new(),
        names: Vec::new(),
        closed: false,
        incoming: Vec::new(),
        outgoing: None,
        keys: BTreeMap::new(),
    };

    let mut duplicates = DuplicateDetector::default();
    let mut shared = LunOptionSet::default();
    let mut drafts = Vec::new();

    for entry in parts.iter().flat_map(|b| &b.entries) {
        match entry {
            ConfigEntry::Block(ConfigBlock { kind, name: path, at, entries })
                if kind == "backing-store" || kind == "direct-store" =>
            {
                drafts.push(LunDraft { direct: kind == "direct-store", path: path.clone(), at, entries });
            }
            ConfigEntry::Block(block) => {
                let text =
                    format!("<{}> is not allowed in a target: expected <backing-store PATH>", block.kind);
                return Err(ConfigError::new(&block.at, text));
            }
            ConfigEntry::Option(setting)
                if setting.name == "backing-store" || setting.name == "direct-store" =>
            {
                let path = value(setting)?.text;
                drafts.push(LunDraft {
                    direct: setting.name == "direct-store",
                    path,
                    at: &setting.at,
                    entries: &[],
                });
            }
            ConfigEntry::Option(setting) => {
                if !shared.try_apply(setting)? {
                    target_option(&mut conf, &mut duplicates, setting)?;
                }
            }
        }
    }

    let is_unspecified = |rule: &LocatedValue| ["0.0.0.0", "::", "[::]"].contains(&&*rule.text);
    if let Some(rule) = conf.addresses.first()
        && conf.addresses.iter().all(is_unspecified)
        && conf.names.is_empty()
    {
        let text =
            format!("initiator-address {} matches no initiator; use ALL to admit every address", rule.text);
        return Err(ConfigError::new(&rule.at, text));
    }

    if conf.closed && !(conf.addresses.is_empty() && conf.names.is_empty()) {
        let text =
            "initiator-address none cannot be combined with another initiator-address or initiator-name";
        return Err(ConfigError::new(&conf.at, text));
    }

    conf.stores = stores(drafts, &shared)?;
    Ok(conf)
}

fn target_option(
    conf: &mut TargetConf,
    duplicates: &mut DuplicateDetector,
    setting: &ConfigSetting,
) -> Result<(), ConfigError> {
    let v = value(setting)?;
    let ConfigSetting { name, at, .. } = setting;
    if !matches!(name.as_str(), "initiator-address" | "initiator-name" | "incominguser") {
        duplicates.check(name, at)?;
    }

    let keys: Vec<_> = target_parameters().collect();
    if keys.contains(&name.as_str()) {
        check_target_parameter(name, &v.text).map_err(|r| ConfigError::new(at, r.detail))?;
        conf.keys.insert(name.clone(), v);
        return Ok(());
    }

    let Some(option) = TARGET_OPTIONS.into_iter().find(|known| known == name) else {
        return Err(unknown_option_error(name, at, &[&TARGET_OPTIONS, &keys, &LUN_OPTIONS, &LUN_DIRECTIVES]));
    };

    match option {
        "driver" => check_driver(name, &v.text, at)?,
        "controller_tid" => {
            let tid: i32 = number(name, &v.text, at, "a number greater than 0")?;
            if tid <= 0 {
                return Err(ConfigError::new(at, "controller_tid must be greater than 0"));
            }

            conf.tid = Some(tid);
        }
        "initiator-address" if v.text.eq_ignore_ascii_case("none") => conf.closed = true,
        "initiator-address" => add_rules(&mut conf.addresses, name, addresses(&v)?)?,
        "initiator-name" => initiator_names(conf, &v)?,
        "incominguser" => {
            let login = login(setting)?;
            if conf.incoming.iter().any(|l| l.user == login.user) {
                return Err(duplicate_error(name, &login.user, at));
            }

            conf.incoming.push(login);
        }
        "outgoinguser" => conf.outgoing = Some(login(setting)?),
        _ => return Err(unknown_option_error(name, at, &[])),
    }

    Ok(())
}

/// Parses `initiator-name`. Names may contain spaces, but not commas. tgt's own dump also writes addresses here.
fn initiator_names(conf: &mut TargetConf, value: &LocatedValue) -> Result<(), ConfigError> {
    let is_list = value.text.contains(',') || split_list(&value.text).all(|w| address(w).is_ok());
    let rules = match is_list {
        true => split_list(&value.text).map(str::to_owned).collect(),
        false => vec![value.text.clone()],
    };

    for text in rules {
        let rule = |text| LocatedValue { text, at: value.at.clone() };
        match address(&text) {
            Ok(network) if conf.addresses.iter().any(|a| a.text == network) => {}
            Ok(network) => conf.addresses.push(rule(network)),
            Err(_) => add_rules(&mut conf.names, "initiator-name", vec![rule(text)])?,
        }
    }

    Ok(())
}

fn add_rules(list: &mut Vec<LocatedValue>, name: &str, rules: Vec<LocatedValue>) -> Result<(), ConfigError> {
    for rule in rules {
        if list.iter().any(|r| r.text == rule.text) {
            return Err(duplicate_error(name, &rule.text, &rule.at));
        }
        list.push(rule);
    }
    Ok(())
}

fn duplicate_error(name: &str, text: &str, at: &SourceLocation) -> ConfigError {
    ConfigError::new(at, format!("duplicate {name} {text}"))
}

/// The options for one LUN, or for all LUNs of a target.
#[derive(Clone, Default)]
struct LunOptionSet {
    single: BTreeMap<&'static str, LocatedValue>,
    mode_pages: Vec<LocatedValue>,
    raw: Vec<LocatedValue>,
}

impl LunOptionSet {
    /// Validates and records `setting`. Returns false if it is not a LUN option.
    fn try_apply(&mut self, setting: &ConfigSetting) -> Result<bool, ConfigError> {
        let known = LUN_OPTIONS.iter().chain(&*LUN_DIRECTIVES);
        let Some(name) = known.copied().find(|k| *k == setting.name) else { return Ok(false) };
        let v = value(setting)?;
        let text = v.text.as_str();
        let at = &setting.at;
        let invalid =
            |r: crate::error::MgmtError| ConfigError::new(at, format!("{name} {text}: {}", r.detail));
        let option = |key: &str| check_lun_options(&format!("{key}={text}")).map_err(invalid);

        match name {
            "lun" => {
                let lun: u64 = number(name, text, at, "a number from 1 to 16383")?;
                if !(1..16384).contains(&lun) {
                    return Err(ConfigError::new(at, "lun must be from 1 to 16383 (0 is the controller)"));
                }
            }
            "allow-in-use" => {}
            "create" => {
                size(text).filter(|bytes| *bytes >= 512).ok_or_else(|| {
                    ConfigError::new(at, format!("create {text}: expected a size such as 512M, 10G or 1T"))
                })?;
            }
            "device-type" if text != "disk" => {
                return Err(ConfigError::new(
                    at,
                    format!("unsupported device-type {text}: only disk is supported"),
                ));
            }
            "device-type" => {}
            "bs-type" => option("bstype")?,
            "bsopts" => option("bsopts")?,
            "bsoflags" => option("bsoflags")?,
            "block-size" => option("blocksize")?,
            "params" => {
                text.split(',')
                    .filter(|w| !w.is_empty())
                    .try_for_each(check_lun_parameter)
                    .map_err(invalid)?;
            }
            _ => check_lun_parameter(&format!("{name}={text}")).map_err(invalid)?,
        }

        match name {
            "mode_page" => self.mode_pages.push(v),
            "params" => self.raw.push(v),
            _ => {
                if let Some(first) = self.single.insert(name, v) {
                    return Err(ConfigError::new(at, format!("{name} is already set at {}", first.at)));
                }
            }
        }

        Ok(true)
    }

    /// Merges in the target-wide options. For single-valued options, the LUN's own value takes precedence. The target's `mode_page`
    /// and `params` entries are appended after the LUN's.
    fn with_target_defaults(mut self, shared: &LunOptionSet) -> Self {
        for (name, value) in &shared.single {
            self.single.entry(name).or_insert_with(|| value.clone());
        }

        self.mode_pages.extend(shared.mode_pages.iter().cloned());
        self.raw.extend(shared.raw.iter().cloned());
        self
    }
}

/// Builds the LUNs in tgt-admin's order (backing stores, then direct stores, each sorted by path). As in tgt-admin, a LUN without
/// an explicit number gets the lowest unused one.
fn stores(mut drafts: Vec<LunDraft<'_>>, shared: &LunOptionSet) -> Result<Vec<StoreConf>, ConfigError> {
    drafts.shared_sort_by(|a, b| (a.direct, &a.path).cmp(&(b.direct, &b.path)));
    for pair in drafts.windows(2) {
        if let [a, b] = pair
            && a.path == b.path
            && a.direct == b.direct
            && !a.path.is_empty()
        {
            return Err(ConfigError::new(b.at, format!("{} is already listed at {}", b.path, a.at)));
        }
    }

    let mut options = Vec::new();
    for draft in &drafts {
        let mut lun_options = LunOptionSet::default();
        for entry in draft.entries {
            match entry {
                ConfigEntry::Option(setting) => {
                    if !lun_options.try_apply(setting)? {
                        return Err(unknown_option_error(
                            &setting.name,
                            &setting.at,
                            &[&LUN_OPTIONS, &LUN_DIRECTIVES],
                        ));
                    }
                }
                ConfigEntry::Block(b) => {
                    return Err(ConfigError::new(
                        &b.at,
                        format!("<{}> is not allowed in a LUN's block", b.kind),
                    ));
                }
            }
        }

        options.push(lun_options.with_target_defaults(shared));
    }

    let mut taken: BTreeMap<u64, &SourceLocation> = BTreeMap::new();
    for (draft, options) in drafts.iter().zip(&options) {
        if let Some((lun, v)) = options.single.get("lun").and_then(|v| Some((v.text.parse().ok()?, v)))
            && let Some(other) = taken.insert(lun, draft.at)
        {
            return Err(ConfigError::new(
                &v.at,
                format!("LUN {lun} is already assigned to the backing store at {other}"),
            ));
        }
    }

    let mut result = Vec::new();
    for (draft, options) in drafts.iter().zip(options) {
        let lun = match options.single.get("lun").and_then(|v| v.text.parse().ok()) {
            Some(lun) => lun,
            None => {
                let free = (1..16384).find(|n| !taken.contains_key(n));
                let free =
                    free.ok_or_else(|| ConfigError::new(draft.at, "the target has no free LUN number"))?;
                taken.insert(free, draft.at);
                free
            }
        };
        result.push(store(draft, lun, options)?);
    }

    check_mappings(&result)?;
    Ok(result)
}

/// Checks that no initiator sees two LUNs under the same number.
fn check_mappings(stores: &[StoreConf]) -> Result<(), ConfigError> {
    let mapping =
        |s: &StoreConf| LunMapping::parse(s.parameter("initiators").unwrap_or(OTHER_INITIATORS), s.lun);
    let mappings: Vec<LunMapping> = stores.iter().map(|s| mapping(s).unwrap_or_default()).collect();
    for initiator in mappings.iter().flat_map(LunMapping::initiators).collect::<BTreeSet<_>>() {
        let mut taken = BTreeMap::new();
        for (store, mapping) in stores.iter().zip(&mappings) {
            let Some(MappedLun { lun, .. }) = mapping.view_for(initiator) else { continue };
            if let Some(other) = taken.insert(lun, &store.at) {
                let text = format!("{initiator} already sees the backing store at {other} as LUN {lun}");
                return Err(ConfigError::new(&store.at, text));
            }
        }
    }

    Ok(())
}

/// Whether a backing store is a local file or device, rather than null, a Ceph image or a URI.
fn is_file(path: &str, bs_type: Option<&LocatedValue>) -> bool {
    let is_other = bs_type.is_some_and(|v| v.text == "null" || v.text == "rbd");
    !is_other && (path.starts_with('/') || !(path.starts_with("rbd:") || path.contains("://")))
}

/// Resolves a relative path against the directory of the file that names it.
fn resolve(draft: &LunDraft<'_>, is_file: bool) -> Result<String, ConfigError> {
    if !is_file || draft.path.is_empty() || draft.path.starts_with('/') {
        return Ok(draft.path.clone());
    }

    let base = draft.at.file.parent().unwrap_or(Path::new(""));
    match base.join(&draft.path).to_str() {
        Some(path) if !path.contains(',') => Ok(path.to_owned()),
        _ => Err(ConfigError::new(
            draft.at,
            "cannot resolve the relative path: the configuration file's directory name contains a comma or is not valid UTF-8",
        )),
    }
}

fn store(draft: &LunDraft<'_>, lun: u64, mut options: LunOptionSet) -> Result<StoreConf, ConfigError> {
    if draft.path.contains(',') {
        return Err(ConfigError::new(
            draft.at,
            "a path that contains a comma cannot be passed to the daemon",
        ));
    }

    let yes = |v: &LocatedValue| v.text == "yes";
    let is_file = is_file(&draft.path, options.single.get("bs-type"));
    let parameters =
        LUN_DIRECTIVES.iter().filter_map(|name| Some((*name, options.single.remove(name)?))).collect();

    let store = StoreConf {
        renamed_to: None,
        path: resolve(draft, is_file)?,
        at: draft.at.clone(),
        direct: draft.direct,
        lun,
        allow_in_use: options.single.get("allow-in-use").is_some_and(yes),
        create: options.single.get("create").and_then(|v| size(&v.text)),
        device_type: options.single.remove("device-type"),
        bs_type: options.single.remove("bs-type"),
        bsopts: options.single.remove("bsopts"),
        bsoflags: options.single.remove("bsoflags"),
        block_size: options.single.remove("block-size"),
        write_cache: options.single.remove("write-cache"),
        mode_pages: options.mode_pages,
        parameters,
        raw: options.raw,
    };

    check_lun_options(&store.options(false)).map_err(|r| ConfigError::new(draft.at, r.detail))?;
    Ok(store)
}

impl StoreConf {
    /// Where the backing store is now.
    pub fn current_path(&self) -> &str {
        self.renamed_to.as_deref().unwrap_or(&self.path)
    }

    /// Whether the backing store is a local file or device. For other kinds, only the daemon can tell whether they exist.
    pub fn is_file(&self) -> bool {
        !self.path.is_empty() && is_file(&self.path, self.bs_type.as_ref())
    }

    /// The backing store options. Adds `allow-in-use` if it is configured or `forced` is true.
    pub fn backing_options(&self, forced: bool) -> Option<String> {
        let configured = self.bsopts.as_ref().map(|v| v.text.clone());
        match (configured, self.allow_in_use || forced) {
            (configured, false) => configured,
            (None, true) => Some(ALLOW_IN_USE.to_owned()),
            (Some(configured), true) if configured.contains(ALLOW_IN_USE) => Some(configured),
            (Some(configured), true) => Some(format!("{configured}:{ALLOW_IN_USE}")),
        }
    }

    /// The options for the request that creates the LUN.
    pub fn options(&self, forced: bool) -> String {
        let path = (!self.path.is_empty()).then(|| format!("path={}", self.path));
        let option = |key: &str, v: &Option<LocatedValue>| v.as_ref().map(|v| format!("{key}={}", v.text));
        let options = [
            path,
            option("bstype", &self.bs_type),
            self.backing_options(forced).map(|o| format!("bsopts={o}")),
            option("bsoflags", &self.bsoflags),
            option("blocksize", &self.block_size),
        ];

        options.into_iter().flatten().collect::<Vec<_>>().join(",")
    }

    /// The value of a parameter.
    pub fn parameter(&self, name: &str) -> Option<&str> {
        self.parameters.iter().find(|(n, _)| *n == name).map(|(_, v)| v.text.as_str())
    }
}
