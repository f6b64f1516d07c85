//! The commands for a portal group's LUNs, and for the mapped LUNs of its ACLs.

use base::limits::LUNS_PER_TARGET_MAX;
use import::saveconfig::{Acl, Lun, MappedLun, PortalGroup};

use crate::backstores;
use crate::draft::Draft;
use crate::error::{Error, Result};
use crate::setting_tables::Preference;
use crate::syntax::Arguments;
use crate::tree::{self, Location, Node};

/// The target stores each LUN under the next higher number.
const LUN_MAX: u64 = LUNS_PER_TARGET_MAX as u64 - 2;

/// Parses a number such as `3` or `lun3`.
fn parse_number(name: &str, text: &str) -> Result<u64> {
    let text = text.to_ascii_lowercase();
    let digits = text.strip_prefix("mapped_lun").or_else(|| text.strip_prefix("lun")).unwrap_or(&text);
    let number = digits.parse().ok().filter(|number| *number <= LUN_MAX);

    number.ok_or_else(|| Error::invalid(name, format!("a number from 0 to {LUN_MAX}")))
}

fn first_free(is_taken: impl Fn(u64) -> bool) -> Result<u64> {
    let free = (0..=LUN_MAX).find(|number| !is_taken(*number));

    free.ok_or_else(|| Error::Unsupported(format!("a LUN above {LUN_MAX}")))
}

fn add_lun(group: &mut PortalGroup, storage_object: String, requested: Option<u64>) -> Result<u64> {
    let is_taken = |number: u64| group.luns.iter().any(|lun| lun.index == number);
    let index = match requested {
        Some(number) if is_taken(number) => return Err(Error::Exists("LUN")),
        Some(number) => number,
        None => first_free(is_taken)?,
    };

    group.luns.push(Lun { index, storage_object, alua_tg_pt_gp_name: None });
    Ok(index)
}

pub fn create(draft: &mut Draft, at: &Location, arguments: &Arguments) -> Result {
    let requested = arguments.optional("lun").map(|text| parse_number("lun", text)).transpose()?;
    let maps_lun = arguments.flag("add_mapped_luns", draft.prefers(Preference::MAP_LUNS))?;
    let object = backstores::find_or_create(draft, at, arguments.required("storage_object")?)?;

    let group = draft.group(at)?;
    if group.luns.iter().any(|lun| lun.storage_object == object) {
        return Err(Error::ObjectHasLun(tree::short_object_name(&object).to_owned()));
    }

    let tpg_lun = add_lun(group, object, requested)?;
    let mut lines = vec![format!("Created LUN {tpg_lun}.")];

    for acl in group.node_acls.iter_mut().filter(|_| maps_lun) {
        let is_taken = |number: u64| acl.mapped_luns.iter().any(|mapped| mapped.index == number);
        let index = requested.filter(|number| !is_taken(*number)).map_or_else(|| first_free(is_taken), Ok)?;

        acl.mapped_luns.push(MappedLun { index, tpg_lun, write_protect: false.into() });
        lines.push(format!("Created LUN {tpg_lun}->{index} mapping in node ACL {}", acl.node_wwn));
    }

    draft.output.extend(lines);
    draft.enter_created(at, &format!("lun{tpg_lun}"));
    Ok(())
}

pub fn delete(draft: &mut Draft, at: &Location, arguments: &Arguments) -> Result {
    let number = parse_number("lun", arguments.required("lun")?)?;
    let group = draft.group(at)?;

    let position = group.luns.iter().position(|lun| lun.index == number);
    group.luns.remove(position.ok_or_else(|| Error::NotFound("LUN", number.to_string()))?);
    tree::remove_dangling_mappings(group);

    draft.say(format!("Deleted LUN {number}."));
    Ok(())
}

fn acl<'a>(draft: &'a mut Draft, at: &Location) -> Result<&'a mut Acl> {
    let Node::Acl(_, position) = at.node else { return Err(Error::NoSuchPath(at.path.clone())) };

    Ok(&mut draft.group(at)?.node_acls[position])
}

/// The number of the LUN that `typed` names. For a storage object without a LUN, it creates one.
fn find_or_create(draft: &mut Draft, at: &Location, typed: &str) -> Result<u64> {
    if let Ok(number) = parse_number("lun", typed) {
        let exists = draft.group(at)?.luns.iter().any(|lun| lun.index == number);
        return if exists { Ok(number) } else { Err(Error::NotFound("LUN", number.to_string())) };
    }

    let object = backstores::find_or_create(draft, at, typed)?;
    let group = draft.group(at)?;
    if let Some(lun) = group.luns.iter().find(|lun| lun.storage_object == object) {
        return Ok(lun.index);
    }

    let number = add_lun(group, object, None)?;
    draft.say(format!("Created LUN {number}."));
    Ok(number)
}

pub fn create_mapping(draft: &mut Draft, at: &Location, arguments: &Arguments) -> Result {
    let index = parse_number("mapped_lun", arguments.required("mapped_lun")?)?;
    let write_protect = arguments.flag("write_protect", false)?.into();
    let tpg_lun = find_or_create(draft, at, arguments.required("tpg_lun_or_backstore")?)?;

    let mappings = &mut acl(draft, at)?.mapped_luns;
    if mappings.iter().any(|mapped| mapped.index == index) {
        return Err(Error::Exists("MappedLUN"));
    }
    if mappings.iter().any(|mapped| mapped.tpg_lun == tpg_lun) {
        return Err(Error::Unsupported(format!("a second mapping of LUN {tpg_lun} in one ACL")));
    }

    mappings.push(MappedLun { index, tpg_lun, write_protect });
    draft.say(format!("Created Mapped LUN {index}."));
    draft.enter_created(at, &format!("mapped_lun{index}"));
    Ok(())
}

pub fn delete_mapping(draft: &mut Draft, at: &Location, arguments: &Arguments) -> Result {
    let index = parse_number("mapped_lun", arguments.required("mapped_lun")?)?;
    let mappings = &mut acl(draft, at)?.mapped_luns;

    let position = mappings.iter().position(|mapped| mapped.index == index);
    mappings.remove(position.ok_or_else(|| Error::NotFound("MappedLUN", index.to_string()))?);

    draft.say(format!("Deleted Mapped LUN {index}."));
    Ok(())
}
