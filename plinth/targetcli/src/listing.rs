//! The commands that describe directories: `ls`, `status` and `info`.

use std::io::IsTerminal;

use base::text::escape_unprintable;
use import::saveconfig::{Map, PortalGroup, StorageObject, flag, text};
use serde_json::Value;

use crate::disks;
use crate::draft::Draft;
use crate::error::{Error, Result};
use crate::setting_tables::{AUTHENTICATION, DEMO_MODE};
use crate::syntax::Arguments;
use crate::tree::{self, FILEIO, Location, Node};

/// The width of a listing in a pipe, as with targetcli.
const WIDTH_MAX: usize = 132;
const TERMINAL_WIDTH: usize = 80;

pub fn ls(draft: &mut Draft, at: &Location, arguments: &Arguments) -> Result {
    let top = tree::resolve(&draft.state.config, &at.path, arguments.optional("path").unwrap_or_default())?;
    let depth = arguments.number("depth")?.filter(|depth| *depth != 0).unwrap_or(usize::MAX);
    let name = top.path.rsplit('/').next().filter(|name| !name.is_empty()).unwrap_or("/");

    let default_width = if std::io::stdout().is_terminal() { TERMINAL_WIDTH } else { WIDTH_MAX };
    let columns = draft.variables.get("COLUMNS").and_then(|columns| columns.parse().ok());
    let mut listing =
        Listing { draft, width: columns.unwrap_or(default_width).min(WIDTH_MAX), lines: Vec::new() };
    listing.add(top.node, name, ["", "  "], depth);

    draft.output = listing.lines;
    Ok(())
}

struct Listing<'a> {
    draft: &'a Draft,
    width: usize,
    lines: Vec<String>,
}

impl Listing<'_> {
    /// Adds a node and `depth` levels below it. The margins are those of its own line, and of its children.
    fn add(&mut self, node: Node, name: &str, [margin, child_margin]: [&str; 2], depth: usize) {
        let summary = summary(self.draft, node);
        let left = format!("{margin}o- {name} ");
        let right = format!(" [{}]", if summary.is_empty() { "..." } else { &summary });
        let dots = ".".repeat(self.width.saturating_sub(left.chars().count() + right.chars().count()));
        self.lines.push(escape_unprintable(&format!("{left}{dots}{right}")).into_owned());

        let Some(depth) = depth.checked_sub(1) else { return };
        let children = tree::children(&self.draft.state.config, node);
        for (at, (name, child)) in children.iter().enumerate() {
            let next_margin = format!("{child_margin}{}", if at + 1 < children.len() { "| " } else { "  " });
            self.add(*child, name, [child_margin, &next_margin], depth);
        }
    }
}

pub fn status(draft: &mut Draft, at: &Location, _: &Arguments) -> Result {
    let summary = summary(draft, at.node);

    draft.say(format!("Status for {}: {summary}", at.path));
    Ok(())
}

/// Prints a directory's own fields, as saveconfig.json has them.
pub fn info(draft: &mut Draft, at: &Location, _: &Arguments) -> Result {
    let config = &draft.state.config;
    let value = match at.node {
        Node::Object(object) => serde_json::to_value(&config.storage_objects[object]),
        Node::Target(t) => serde_json::to_value(&config.targets[t]),
        Node::Group(t) => serde_json::to_value(tree::group(config, t)),
        Node::Acl(t, acl) => serde_json::to_value(&tree::group(config, t).node_acls[acl]),
        Node::MappedLun(t, acl, at) => {
            serde_json::to_value(&tree::group(config, t).node_acls[acl].mapped_luns[at])
        }
        Node::Lun(t, lun) => serde_json::to_value(&tree::group(config, t).luns[lun]),
        Node::Portal(t, portal) => serde_json::to_value(&tree::group(config, t).portals[portal]),
        _ => return Err(Error::NoSuchCommand("info".into())),
    };

    for (name, value) in serde_json::from_value::<Map>(value?)? {
        match value {
            Value::String(text) => draft.say(format!("{name}: {}", escape_unprintable(&text))),
            Value::Bool(on) => draft.say(format!("{name}: {}", if on { "True" } else { "False" })),
            Value::Number(number) => draft.say(format!("{name}: {number}")),
            Value::Null | Value::Array(_) | Value::Object(_) => {}
        }
    }

    Ok(())
}

fn summary(draft: &Draft, node: Node) -> String {
    let config = &draft.state.config;
    let count = |label: &str| format!("{label}: {}", tree::children(config, node).len());

    match node {
        Node::Root | Node::Backstores => String::new(),
        Node::Plugin(_) => count("Storage Objects"),
        Node::Object(at) => object_summary(draft, &config.storage_objects[at]),
        Node::Iscsi => count("Targets"),
        Node::Target(_) => count("TPGs"),
        Node::Group(t) => group_summary(tree::group(config, t)),
        Node::Acls(_) => count("ACLs"),
        Node::Acl(t, acl) => {
            let group = tree::group(config, t);
            match (group.is_set(AUTHENTICATION, true), group.is_set(DEMO_MODE, false)) {
                (false, _) => count("Mapped LUNs"),
                (true, true) => count("auth via tpg, Mapped LUNs"),
                (true, false) => {
                    count(&format!("{}, Mapped LUNs", chap_kind(&group.node_acls[acl].other_fields)))
                }
            }
        }
        Node::MappedLun(t, acl, at) => {
            let group = tree::group(config, t);
            let mapped = &group.node_acls[acl].mapped_luns[at];
            let mode = if flag(Some(&mapped.write_protect)) == Some(true) { "ro" } else { "rw" };

            format!("lun{} {} ({mode})", mapped.tpg_lun, tree::object_of_lun(group, mapped.tpg_lun))
        }
        Node::Luns(_) => count("LUNs"),
        Node::Lun(t, at) => {
            let path = &tree::group(config, t).luns[at].storage_object;
            match config.storage_objects.iter().find(|object| object.path() == *path) {
                Some(object) => {
                    format!("{} ({}) (default_tg_pt_gp)", tree::short_object_name(path), object.dev)
                }
                None => "BROKEN STORAGE LINK".into(),
            }
        }
        Node::Portals(_) => count("Portals"),
        Node::Portal(..) => "OK".into(),
    }
}

fn object_summary(draft: &Draft, object: &StorageObject) -> String {
    let size = match disks::examine(&draft.root, &object.dev) {
        Ok(Some(disk)) if disk.size_bytes < 1024 => format!("{} bytes", disk.size_bytes),
        Ok(Some(disk)) => tool::size::text(disk.size_bytes).replace(' ', ""),
        Ok(None) => "missing".into(),
        Err(error) => error.to_string(),
    };

    let read_only = if flag(Some(&object.readonly)) == Some(true) { "ro " } else { "" };
    let is_write_back = object.plugin == FILEIO && flag(Some(&object.write_back)) == Some(true);
    let cache = if is_write_back { "write-back" } else { "write-thru" };
    let status =
        if tree::is_exported(&draft.state.config, &object.path()) { "activated" } else { "deactivated" };

    format!("{} ({size}) {read_only}{cache} {status}", object.dev)
}

fn group_summary(group: &PortalGroup) -> String {
    match (group.is_set(DEMO_MODE, false), group.is_set(AUTHENTICATION, true)) {
        _ if !group.is_enabled() => "disabled".into(),
        (false, false) => "no-gen-acls, no-auth".into(),
        (false, true) => "no-gen-acls, auth per-acl".into(),
        (true, false) => "gen-acls, no-auth".into(),
        (true, true) => format!("gen-acls, tpg-auth, {}", chap_kind(&group.other_fields)),
    }
}

fn chap_kind(fields: &Map) -> &'static str {
    let is_mutual =
        text(fields, "chap_mutual_userid").is_some() && text(fields, "chap_mutual_password").is_some();

    if is_mutual { "mutual auth" } else { "1-way auth" }
}
