//! Converts a LIO target's access control: its portals, its CHAP accounts, and the LUNs that each initiator sees.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::{Context as _, Result, bail};
use serde_json::Value;
use target_config::initiator_access::{self, NO_INITIATORS, OTHER_INITIATORS};
use target_config::{check_target_parameter, service_targets::covers};

use super::conf::{ChapUsers, TargetSection, TargetsConfModel, set};
use crate::plan::ImportPlan;
use crate::saveconfig::{Acl, PortalGroup, flag, text};

type Map = BTreeMap<String, Value>;
/// A user name and password.
type Account = (String, String);

/// The daemon listens on this port on all addresses by default.
const PORT: u16 = 3260;
/// A nonexistent account. An initiator that is bound to it cannot log in.
const NO_USER: &str = "-";

/// The CHAP accounts with which initiators (incoming) and the target (outgoing) authenticate.
#[derive(Clone, Default, PartialEq, Eq)]
struct Chap {
    incoming: Option<Account>,
    outgoing: Option<Account>,
}

impl Chap {
    fn of(map: &Map, prefix: &str) -> Chap {
        let account = |direction: &str| {
            text(map, &format!("{prefix}{direction}userid"))
                .zip(text(map, &format!("{prefix}{direction}password")))
        };
        Chap { incoming: account(""), outgoing: account("mutual_") }
    }

    /// Adds the accounts to `conf`, and returns their user names.
    fn users(&self, conf: &mut TargetsConfModel) -> Result<ChapUsers> {
        let Some(incoming) = &self.incoming else { return Ok(ChapUsers::default()) };
        for (user, password) in [incoming].into_iter().chain(&self.outgoing) {
            if user == NO_USER || user.contains(|c: char| c.is_whitespace() || ",/'\"".contains(c)) {
                bail!("user name '{user}' contains a space, a comma, a slash or a quote");
            }
            if conf.accounts.entry(user.clone()).or_insert_with(|| password.clone()) != password {
                bail!(
                    "user {user} has a different password elsewhere, but Plinth allows only one password per user"
                );
            }
        }

        Ok(ChapUsers {
            incoming: vec![incoming.0.clone()],
            outgoing: self.outgoing.as_ref().map(|(user, _)| user.clone()),
        })
    }
}

pub(super) fn convert_discovery(module: &Map, conf: &mut TargetsConfModel) -> Result<()> {
    if flag(module.get("discovery_enable_auth")) == Some(true) {
        conf.discovery = Chap::of(module, "discovery_").users(conf).context("discovery")?;
        if conf.discovery.incoming.is_empty() {
            bail!("discovery requires CHAP but has no account; set discovery_userid and discovery_password");
        }
    }
    Ok(())
}

/// Makes the daemon listen on each of a target's `portals` that its default listener does not cover.
pub(super) fn add_listeners(conf: &mut TargetsConfModel, portals: &[String]) {
    let addresses = portals.iter().filter_map(|portal| portal.split('/').next()?.parse::<SocketAddr>().ok());
    for new in addresses.filter(|address| address.port() != PORT) {
        let portal_matches =
            |portal: &String, test: &dyn Fn(SocketAddr) -> bool| portal.parse().is_ok_and(test);
        if !conf.portals.iter().any(|portal| portal_matches(portal, &|existing| covers(existing, new))) {
            conf.portals.retain(|portal| !portal_matches(portal, &|existing| covers(new, existing)));
            conf.portals.push(new.to_string());
        }
    }
}

impl PortalGroup {
    /// All settings that decide which initiator sees which LUN, for comparing portal groups.
    fn access_settings(&self) -> impl PartialEq + '_ {
        let object =
            |index: u64| self.luns.iter().find(|lun| lun.index == index).map(|lun| &lun.storage_object);
        let acl = |acl: &Acl| {
            let mapped =
                acl.mapped_luns.iter().map(|m| (m.index, (object(m.tpg_lun), flag(Some(&m.write_protect)))));
            let chap = (Chap::of(&acl.other_fields, "chap_"), flag(acl.attributes.get("authentication")));
            (acl.node_wwn.to_lowercase(), (mapped.collect::<BTreeMap<_, _>>(), chap))
        };

        let flags = ["authentication", "generate_node_acls", "demo_mode_write_protect"]
            .map(|name| flag(self.attributes.get(name)));
        let luns: BTreeMap<_, _> = self.luns.iter().map(|lun| (lun.index, &lun.storage_object)).collect();
        let acls: BTreeMap<_, _> = self.node_acls.iter().map(acl).collect();

        (luns, acls, flags, Chap::of(&self.other_fields, "chap_"), text(&self.parameters, "AuthMethod"))
    }

    fn addresses(&self, name: &str, plan: &mut ImportPlan) -> Vec<String> {
        let mut addresses = Vec::new();
        for portal in &self.portals {
            let host = text(portal, "ip_address").unwrap_or_default();
            let port = text(portal, "port").unwrap_or(PORT.to_string());
            let Some((ip, port)) =
                host.trim_matches(['[', ']']).parse::<IpAddr>().ok().zip(port.parse().ok())
            else {
                plan.note_not_imported(format!(
                    "{name}: portal {host} port {port} is not a valid address and port"
                ));
                continue;
            };

            if ["iser", "offload"].iter().any(|transport| flag(portal.get(*transport)) == Some(true)) {
                plan.note_not_imported(format!(
                    "{name}: iSER and offload at {host} are not supported; the portal is imported for TCP"
                ));
            }

            // In the kernel, a socket on the IPv6 wildcard address also accepts IPv4.
            let ipv4_wildcard = (ip.is_ipv6() && ip.is_unspecified()).then_some(Ipv4Addr::UNSPECIFIED.into());
            let tag = self.tag.filter(|tag| *tag != 1).map_or(String::new(), |tag| format!("/{tag}"));
            for word in
                [ip].into_iter().chain(ipv4_wildcard).map(|ip| format!("{}{tag}", SocketAddr::new(ip, port)))
            {
                match check_target_parameter(initiator_access::PORTALS_PARAMETER, &word) {
                    Ok(()) => addresses.push(word),
                    Err(_) => plan.note_not_imported(format!(
                        "{name}: portal {word}: the portal group tag must be between 1 and 4095"
                    )),
                }
            }
        }

        addresses
    }
}

/// Gives `target` the portals of its first reachable group, and of all groups with the same access settings. Returns that first
/// group.
pub(super) fn convert_portals<'a>(
    name: &str,
    groups: &'a [PortalGroup],
    target: &mut TargetSection,
    conf: &mut TargetsConfModel,
    plan: &mut ImportPlan,
) -> Option<&'a PortalGroup> {
    let first =
        groups.iter().find(|group| group.is_enabled() && !group.portals.is_empty()).or(groups.first())?;
    let mut portals = Vec::new();

    for group in groups {
        let tag = group.tag.unwrap_or(1);
        match (group.is_enabled(), group.access_settings() == first.access_settings()) {
            (true, true) => portals.extend(group.addresses(name, plan)),
            (true, false) => plan.note_not_imported(format!(
                "{name} tpg{tag} and its portals: its LUNs, initiators or passwords differ from those of tpg{}, but they must be the \
                 same on all portals of a target",
                first.tag.unwrap_or(1)
            )),
            (false, _) => plan.note_changed(format!("{name} tpg{tag} is disabled: its portals accept no logins")),
        }
    }

    if portals.is_empty() {
        set(&mut target.options, "state", "offline");
        plan.note_changed(format!("{name} is offline because LIO does not serve it on any portal"));
        portals = first.addresses(name, plan);
    } else {
        add_listeners(conf, &portals);
    }

    target.options.extend(
        (!portals.is_empty()).then(|| (initiator_access::PORTALS_PARAMETER.into(), portals.join(" "))),
    );
    Some(first)
}

/// Gives `target` the access rules, accounts and LUN mappings of `group`. `numbers` maps the group's LUN indexes to the new
/// numbers.
pub(super) fn convert_initiators(
    name: &str,
    group: &PortalGroup,
    numbers: &BTreeMap<u64, u64>,
    target: &mut TargetSection,
    conf: &mut TargetsConfModel,
    plan: &mut ImportPlan,
) {
    let is_name = |acl: &&Acl| {
        acl.node_wwn.contains('.') && !acl.node_wwn.contains(|c: char| c.is_whitespace() || ",/*".contains(c))
    };
    let (acls, invalid): (Vec<&Acl>, Vec<&Acl>) = group.node_acls.iter().partition(is_name);
    for acl in invalid.iter() {
        plan.note_not_imported(format!("{name}: '{}' is not a valid initiator name", acl.node_wwn));
    }

    let is_open = group.is_set("generate_node_acls", false);
    match is_open {
        true => target.addresses.push("ALL".into()),
        false => target.names.extend(acls.iter().map(|acl| acl.node_wwn.clone())),
    }

    convert_accounts(name, group, &acls, target, conf, plan);
    for (index, number) in numbers {
        let mapping = |lun: u64, read_only: bool| {
            format!(
                "{}{}",
                if lun == *number { String::new() } else { format!("/{lun}") },
                if read_only { "/ro" } else { "" }
            )
        };

        let hidden = format!("/{NO_INITIATORS}");
        let mut mappings: Vec<(&str, String)> = Vec::new();

        for acl in &acls {
            let mut mapped = acl.mapped_luns.iter().filter(|mapped| mapped.tpg_lun == *index);
            mappings.push((
                &acl.node_wwn,
                mapped
                    .next()
                    .map_or(hidden.clone(), |m| mapping(m.index, flag(Some(&m.write_protect)) == Some(true))),
            ));

            if let Some(second) = mapped.next() {
                plan.note_not_imported(format!(
                    "{name}: {} sees LUN {index} only once, and not as LUN {} too",
                    acl.node_wwn, second.index
                ));
            }
        }

        // An initiator that is admitted later must not see LUNs that LIO would hide from it.
        let default_mapping = is_open.then(|| mapping(*index, group.is_set("demo_mode_write_protect", true)));
        mappings.retain(|(_, acl_mapping)| acl_mapping != default_mapping.as_ref().unwrap_or(&hidden));
        mappings.extend(default_mapping.map(|mapping| (OTHER_INITIATORS, mapping)));

        let entries = mappings
            .iter()
            .map(|(initiator, mapping)| format!("{initiator}{mapping}"))
            .collect::<Vec<_>>()
            .join(" ");

        if let Some(unit) = target.luns.get_mut(number).filter(|_| entries != OTHER_INITIATORS) {
            set(&mut unit.options, "initiators", if entries.is_empty() { NO_INITIATORS } else { &entries });
        }
    }
}

fn convert_accounts(
    name: &str,
    group: &PortalGroup,
    acls: &[&Acl],
    target: &mut TargetSection,
    conf: &mut TargetsConfModel,
    plan: &mut ImportPlan,
) {
    let methods = text(&group.parameters, "AuthMethod").unwrap_or("CHAP,None".into());
    let is_required = group.is_set("authentication", true) || !methods.contains("None");

    // Returns `None` if the initiator cannot log in.
    let mut users = |initiator: &str, map: &Map, is_required: bool| {
        let chap = Chap::of(map, "chap_");
        match chap.users(conf) {
            Ok(users) if users.incoming.is_empty() && is_required => {
                plan.note_changed(format!(
                    "{name} requires CHAP but has no account for {initiator}, which therefore cannot log in, as with LIO"
                ));
                None
            }
            Ok(users) => {
                if !is_required && !users.incoming.is_empty() {
                    plan.note_changed(format!("{name} now requires a password from {initiator}; LIO had one configured, but also accepted logins without CHAP"));
                }
                Some(users)
            }
            Err(error) => {
                plan.note_not_imported(format!("{name}: {initiator} cannot log in: {error:#}"));
                None
            }
        }
    };

    let default_users = group
        .is_set("generate_node_acls", false)
        .then(|| users("an initiator without an ACL", &group.other_fields, is_required));

    let acl_users = |acl: &&Acl| {
        users(
            &acl.node_wwn,
            &acl.other_fields,
            flag(acl.attributes.get("authentication")).unwrap_or(is_required),
        )
    };

    let per_acl: Vec<Option<ChapUsers>> = acls.iter().map(acl_users).collect();
    let common = default_users.unwrap_or_else(|| match per_acl.first() {
        Some(first) if per_acl.iter().all(|other| other == first) => first.clone(),
        _ => Some(ChapUsers::default()),
    });

    let mut entries = Vec::new();
    for (acl, own_users) in acls.iter().zip(per_acl).filter(|(_, own_users)| *own_users != common) {
        let names = own_users.map_or(vec![NO_USER.into()], |users| users.all().cloned().collect());
        match names.is_empty() {
            true => plan.note_not_imported(format!(
                "{name}: {} needed no password, but now needs the one that all other initiators use",
                acl.node_wwn
            )),
            false => entries.push(format!("{}/{}", acl.node_wwn, names.join("/"))),
        }
    }

    target.options.extend(
        (!entries.is_empty()).then(|| (initiator_access::ACCOUNTS_PARAMETER.into(), entries.join(" "))),
    );

    match common {
        Some(users) => target.users = users,
        None => set(&mut target.options, "AuthMethod", "CHAP"),
    }
}
