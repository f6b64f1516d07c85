//! Checks names, and checks that a restored configuration is one that the commands could have built.

use std::collections::BTreeSet;
use std::path::Path;

use import::saveconfig::{FabricTarget, Map, PortalGroup, SaveConfig, StorageObject, flag, text};

use crate::disks;
use crate::error::{Error, Result};
use crate::setting_tables::Group;
use crate::tree::{BLOCK, FILEIO, ISCSI};

/// Together with the product name, a serial number must fit into a LUN's SCSI ID.
const SERIAL_BYTES_MAX: usize = 100;

/// Validates the name of a target or initiator (RFC 7143 4.2.7), and returns it in lowercase.
pub fn iscsi_name(typed: &str) -> Result<String> {
    let name = typed.to_ascii_lowercase();
    let is_dated = |rest: &str| {
        let pattern = "0000-00.".bytes();
        let is_match =
            |(found, wanted): (u8, u8)| if wanted == b'0' { found.is_ascii_digit() } else { found == wanted };

        rest.len() > pattern.len() && rest.bytes().zip(pattern).all(is_match)
    };

    let is_valid = match name.split_once('.') {
        Some(("iqn", rest)) => is_dated(rest),
        Some(("naa" | "eui", digits)) => {
            digits.len() == 16 && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
        }
        _ => false,
    };

    if is_valid && target_config::check_target_name(&name).is_ok() {
        Ok(name)
    } else {
        Err(Error::InvalidWwn)
    }
}

/// Checks a storage object, and that none of the `others` has its name, disk or serial number.
pub fn check_object(object: &StorageObject, others: &[StorageObject]) -> Result {
    let StorageObject { name, plugin, dev, wwn, .. } = object;
    let is_plain = |text: &str| text.chars().all(|c| c.is_ascii_alphanumeric() || "_.:-".contains(c));

    if plugin != BLOCK && plugin != FILEIO {
        return Err(Error::Unsupported(format!("the backstore {plugin}")));
    }
    if !is_plain(name) || name.trim_matches('.').is_empty() {
        return Err(Error::invalid("name", "letters, digits, '_', '.', ':' and '-'"));
    }
    if !is_plain(wwn) || wwn.len() > SERIAL_BYTES_MAX {
        return Err(Error::invalid("wwn", format!("at most {SERIAL_BYTES_MAX} letters, digits and '-'")));
    }
    if !dev.starts_with('/') || dev.contains(',') {
        return Err(Error::invalid("path", "an absolute path without a comma"));
    }

    if others.iter().any(|other| other.path() == object.path()) {
        return Err(Error::ObjectExists(format!("{plugin}/{name}")));
    }
    if let Some(other) = others.iter().find(|other| disks::is_same(Path::new(&other.dev), Path::new(dev))) {
        return Err(Error::DiskHasObject { path: dev.clone(), name: other.name.clone() });
    }

    match others.iter().find(|other| other.wwn == *wwn && !wwn.is_empty()) {
        Some(other) => Err(Error::DuplicateSerial(other.name.clone())),
        None => Ok(()),
    }
}

pub fn check_config(config: &SaveConfig) -> Result {
    if config.fabric_modules.iter().any(|module| flag(module.get("discovery_enable_auth")) == Some(true)) {
        return Err(Error::Unsupported("discovery_auth".into()));
    }

    for (at, object) in config.storage_objects.iter().enumerate() {
        let group = if object.plugin == BLOCK { Group::BlockAttributes } else { Group::FileAttributes };

        check_object(object, &config.storage_objects[..at])?;
        check_settings(&object.attributes, group)?;
    }

    check_unique(config.targets.iter().map(|target| target.wwn.clone()))?;
    config.targets.iter().try_for_each(check_target)
}

fn check_target(target: &FabricTarget) -> Result {
    if target.fabric != ISCSI {
        return Err(Error::Unsupported(format!("the fabric {}", target.fabric)));
    }
    check_stored_name(&target.wwn)?;

    match &target.tpgs[..] {
        [group] => check_group(group),
        _ => Err(Error::Unsupported("a target with more or less than one TPG".into())),
    }
}

fn check_group(group: &PortalGroup) -> Result {
    check_settings(&group.attributes, Group::PortalGroupAttributes)?;
    check_settings(&group.parameters, Group::Parameters)?;
    check_unique(group.node_acls.iter().map(|acl| acl.node_wwn.clone()))?;

    for acl in &group.node_acls {
        check_stored_name(&acl.node_wwn)?;
        check_settings(&acl.attributes, Group::AclAttributes)?;

        let mut numbers = acl.mapped_luns.iter().map(|mapped| mapped.tpg_lun);
        if let Some(number) = numbers.find(|number| group.luns.iter().all(|lun| lun.index != *number)) {
            return Err(Error::NotFound("LUN", number.to_string()));
        }
    }

    Ok(())
}

fn check_stored_name(name: &str) -> Result {
    if iscsi_name(name)? == name { Ok(()) } else { Err(Error::invalid(name, "a name in lowercase")) }
}

fn check_unique(mut names: impl Iterator<Item = String>) -> Result {
    let mut seen = BTreeSet::new();

    names.find(|name| !seen.insert(name.clone())).map_or(Ok(()), |name| Err(Error::DefinedTwice(name)))
}

fn check_settings(values: &Map, group: Group) -> Result {
    for name in values.keys() {
        let setting = group.find(name)?;

        if let Some(value) = text(values, name) {
            setting.parse(&value)?;
        }
    }

    Ok(())
}
