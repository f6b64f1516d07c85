//! The commands `get` and `set`.

use base::SharedSort;
use import::saveconfig::{Map, text};
use serde_json::Value;

use crate::draft::Draft;
use crate::error::{Error, Result};
use crate::setting_tables::{AUTH_PREFIX, BLOCK_SIZE, Group, Kind, MODEL_ALIAS, Setting, WRITE_CACHE};
use crate::syntax::Arguments;
use crate::tree::{self, BLOCK, Location, Node};

/// The configuration groups of a directory.
fn groups(draft: &Draft, node: Node) -> Vec<Group> {
    let own: &[Group] = match node {
        Node::Iscsi => &[Group::Discovery],
        Node::Object(at) if draft.state.config.storage_objects[at].plugin == BLOCK => {
            &[Group::BlockAttributes]
        }
        Node::Object(_) => &[Group::FileAttributes],
        Node::Group(_) => &[Group::PortalGroupAttributes, Group::Auth, Group::Parameters],
        Node::Acl(..) => &[Group::AclAttributes, Group::Auth],
        _ => &[],
    };

    [own, &[Group::Global]].concat()
}

/// The group that the arguments name. Without a name, this lists the groups and returns `None`.
fn chosen_group(draft: &mut Draft, at: &Location, arguments: &Arguments) -> Result<Option<Group>> {
    let groups = groups(draft, at.node);
    let Some(name) = arguments.optional("group") else {
        if !arguments.pairs.is_empty() {
            return Err(Error::MissingParameter("group"));
        }

        say_heading(draft, "AVAILABLE CONFIGURATION GROUPS");
        draft.say(Vec::from_iter(groups.iter().map(|group| group.name())).join(" "));
        return Ok(None);
    };

    let group = groups.into_iter().find(|group| group.name() == name);
    group.map(Some).ok_or_else(|| Error::NoSuchGroup(name.to_owned()))
}

fn say_heading(draft: &mut Draft, heading: &str) {
    draft.say(heading);
    draft.say("=".repeat(heading.len()));
}

/// Where a group's values are stored. Those of discovery are not, because they cannot change.
fn values<'a>(draft: &'a mut Draft, at: &Location, group: Group) -> Result<Option<&'a mut Map>> {
    Ok(Some(match (group, at.node) {
        (Group::Global, _) => &mut draft.state.preferences,
        (Group::Discovery, _) => return Ok(None),
        (_, Node::Object(object)) => &mut draft.state.config.storage_objects[object].attributes,
        (Group::Auth, Node::Acl(_, acl)) => &mut draft.group(at)?.node_acls[acl].other_fields,
        (_, Node::Acl(_, acl)) => &mut draft.group(at)?.node_acls[acl].attributes,
        (Group::Auth, _) => &mut draft.group(at)?.other_fields,
        (Group::Parameters, _) => &mut draft.group(at)?.parameters,
        _ => &mut draft.group(at)?.attributes,
    }))
}

fn field_name(group: Group, setting: &Setting) -> String {
    format!("{}{}", if group == Group::Auth { AUTH_PREFIX } else { "" }, setting.name)
}

fn current_value(draft: &mut Draft, at: &Location, group: Group, setting: &Setting) -> Result<String> {
    let stored = values(draft, at, group)?.and_then(|values| text(values, &field_name(group, setting)));

    Ok(stored.unwrap_or_else(|| setting.default.to_owned()))
}

fn list(draft: &mut Draft, at: &Location, group: Group) -> Result {
    let mut settings = group.settings();
    settings.shared_sort_by_key(|setting| setting.name);
    say_heading(draft, &format!("{} CONFIG GROUP", group.name().to_uppercase()));

    for setting in settings {
        let line = format!("{}={}", setting.name, current_value(draft, at, group, &setting)?);
        let underline = "-".repeat(line.len());

        draft.output.extend([line, underline]);
        match setting.kind {
            Kind::Fixed => draft.say("No other value is supported."),
            Kind::Tuning | Kind::Label => draft.say("This setting has no effect."),
            _ => {}
        }
        draft.say("");
    }

    Ok(())
}

pub fn get(draft: &mut Draft, at: &Location, arguments: &Arguments) -> Result {
    if let Some((name, _)) = arguments.pairs.first() {
        return Err(Error::UnexpectedKeyword(name.clone()));
    }

    let Some(group) = chosen_group(draft, at, arguments)? else { return Ok(()) };
    if arguments.words.is_empty() {
        return list(draft, at, group);
    }

    for name in &arguments.words {
        let value = current_value(draft, at, group, &group.find(name)?)?;
        draft.say(format!("{name}={value} "));
    }

    Ok(())
}

pub fn set(draft: &mut Draft, at: &Location, arguments: &Arguments) -> Result {
    if !arguments.words.is_empty() {
        return Err(Error::TooManyParameters { given: arguments.words.len() + 1, max: 1 });
    }

    let Some(group) = chosen_group(draft, at, arguments)? else { return Ok(()) };
    if arguments.pairs.is_empty() {
        return list(draft, at, group);
    }

    for (name, typed) in &arguments.pairs {
        let setting = group.find(name)?;
        let value = match setting.parse(typed) {
            Err(_) if group == Group::Discovery => return Err(Error::Unsupported("discovery_auth".into())),
            parsed => parsed?,
        };

        if value != current_value(draft, at, group, &setting)? {
            prepare_object_change(draft, at.node, name, &value)?;
        }
        if let Some(values) = values(draft, at, group)? {
            values.insert(field_name(group, &setting), stored_form(group, &value));
        }

        draft.say(format!("Parameter {name} is now '{value}'."));
    }

    Ok(())
}

/// rtslib stores attributes as numbers, and everything else as text.
fn stored_form(group: Group, value: &str) -> Value {
    match value.parse::<i64>() {
        Ok(number) if group.name() == "attribute" => number.into(),
        _ => value.into(),
    }
}

/// Handles the attributes of a storage object that affect more than their own value.
fn prepare_object_change(draft: &mut Draft, node: Node, name: &str, value: &str) -> Result {
    let Node::Object(at) = node else { return Ok(()) };
    let config = &mut draft.state.config;

    // Initiators would see another disk.
    if [BLOCK_SIZE, MODEL_ALIAS].contains(&name)
        && tree::is_exported(config, &config.storage_objects[at].path())
    {
        return Err(Error::ObjectExported(name.to_owned()));
    }
    if name == WRITE_CACHE {
        config.storage_objects[at].write_back = (value == "1").into();
    }

    Ok(())
}
