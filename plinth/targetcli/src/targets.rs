//! The commands for targets, their portal groups and their ACLs.

use base::Entropy;
use import::saveconfig::{Acl, FabricTarget, MappedLun, PortalGroup};
use reactor::SystemEntropy;

use crate::draft::Draft;
use crate::error::{Error, Result};
use crate::portals;
use crate::setting_tables::{AUTHENTICATION, DIGEST_KEYS, OPTIONAL_DIGEST, Preference};
use crate::syntax::Arguments;
use crate::tree::{ISCSI, Location};
use crate::validation::iscsi_name;

pub fn create(draft: &mut Draft, at: &Location, arguments: &Arguments) -> Result {
    let wwn = iscsi_name(&arguments.optional("wwn").map_or_else(random_name, str::to_owned))?;
    if draft.state.config.targets.iter().any(|target| target.wwn == wwn) {
        return Err(Error::Exists("Target"));
    }

    let mut group = PortalGroup {
        tag: Some(1),
        enable: draft.prefers(Preference::ENABLE_GROUP).into(),
        attributes: [(AUTHENTICATION.into(), 0.into())].into(),
        parameters: DIGEST_KEYS.map(|key| (key.into(), OPTIONAL_DIGEST.into())).into(),
        ..PortalGroup::default()
    };
    draft.say(format!("Created target {wwn}."));
    draft.say("Created TPG 1.");

    if draft.prefers(Preference::DEFAULT_PORTAL) {
        group.portals.push(portals::default_portal());
        draft.say("Global pref auto_add_default_portal=true");
        draft.say("Created default portal listening on all IPs (0.0.0.0), port 3260.");
    }

    draft.enter_created(at, &format!("{wwn}/tpg1"));
    let target = FabricTarget { wwn, fabric: ISCSI.into(), tpgs: vec![group], ..FabricTarget::default() };
    draft.state.config.targets.push(target);
    Ok(())
}

/// A name in the form that LIO generates.
fn random_name() -> String {
    let label = |text: &str| text.replace(|c: char| !c.is_ascii_alphanumeric() && c != '-', "");
    let host = ha_admin::names::host_name();
    let host = label(host.split('.').next().unwrap_or_default());
    let serial = SystemEntropy.next_u64() >> 16;

    format!("iqn.2003-01.org.linux-iscsi.{host}.{}:sn.{serial:012x}", label(std::env::consts::ARCH))
}

pub fn delete(draft: &mut Draft, _: &Location, arguments: &Arguments) -> Result {
    let wwn = iscsi_name(arguments.required("wwn")?)?;
    let targets = &mut draft.state.config.targets;

    let position = targets.iter().position(|target| target.wwn == wwn);
    targets.remove(position.ok_or_else(|| Error::NotFound("Target", wwn.clone()))?);

    draft.say(format!("Deleted Target {wwn}."));
    Ok(())
}

/// Answers `create` and `delete` in a target's directory.
pub fn change_groups(_: &mut Draft, _: &Location, _: &Arguments) -> Result {
    Err(Error::Unsupported("a target with more or less than one TPG".into()))
}

pub fn enable(draft: &mut Draft, at: &Location, _: &Arguments) -> Result {
    set_enabled(draft, at, true)
}

pub fn disable(draft: &mut Draft, at: &Location, _: &Arguments) -> Result {
    set_enabled(draft, at, false)
}

fn set_enabled(draft: &mut Draft, at: &Location, is_enabled: bool) -> Result {
    let group = draft.group(at)?;
    let verb = if group.is_enabled() == is_enabled { "is already" } else { "has been" };
    group.enable = is_enabled.into();

    draft.say(format!("The TPGT {verb} {}.", if is_enabled { "enabled" } else { "disabled" }));
    Ok(())
}

pub fn create_acl(draft: &mut Draft, at: &Location, arguments: &Arguments) -> Result {
    let node_wwn = iscsi_name(arguments.required("wwn")?)?;
    let maps_luns = arguments.flag("add_mapped_luns", draft.prefers(Preference::MAP_LUNS))?;
    let group = draft.group(at)?;
    if group.node_acls.iter().any(|acl| acl.node_wwn == node_wwn) {
        return Err(Error::Exists("NodeACL"));
    }

    let numbers = Vec::from_iter(group.luns.iter().filter(|_| maps_luns).map(|lun| lun.index));
    let mapped = |&index: &u64| MappedLun { index, tpg_lun: index, write_protect: false.into() };
    let mapped_luns = numbers.iter().map(mapped).collect();
    group.node_acls.push(Acl { node_wwn: node_wwn.clone(), mapped_luns, ..Acl::default() });

    draft.say(format!("Created Node ACL for {node_wwn}"));
    for number in numbers {
        draft.say(format!("Created mapped LUN {number}."));
    }

    draft.enter_created(at, &node_wwn);
    Ok(())
}

pub fn delete_acl(draft: &mut Draft, at: &Location, arguments: &Arguments) -> Result {
    let node_wwn = iscsi_name(arguments.required("wwn")?)?;
    let acls = &mut draft.group(at)?.node_acls;

    let position = acls.iter().position(|acl| acl.node_wwn == node_wwn);
    acls.remove(position.ok_or_else(|| Error::NotFound("NodeACL", node_wwn.clone()))?);

    draft.say(format!("Deleted Node ACL {node_wwn}."));
    Ok(())
}
