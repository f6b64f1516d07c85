//! The directories that targetcli shows for a configuration.

use base::SharedSort;
use import::saveconfig::{Map, PortalGroup, SaveConfig, text};

use crate::error::{Error, Result};

pub const BLOCK: &str = "block";
pub const FILEIO: &str = "fileio";
pub const ISCSI: &str = "iscsi";
pub const DEFAULT_PORT: u16 = 3260;

const OTHER_BACKSTORES: [&str; 3] = ["pscsi", "ramdisk", "rd_mcp"];
const OTHER_FABRICS: [&str; 10] = [
    "loopback",
    "vhost",
    "xen-pvscsi",
    "qla2xxx",
    "srpt",
    "ib_srpt",
    "tcm_fc",
    "sbp",
    "usb_gadget",
    "ibmvscsis",
];

/// A directory. Its numbers are positions in the configuration, starting with that of the target, so a change invalidates it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Node {
    Root,
    Backstores,
    Plugin(&'static str),
    Object(usize),
    Iscsi,
    Target(usize),
    Group(usize),
    Acls(usize),
    Acl(usize, usize),
    MappedLun(usize, usize, usize),
    Luns(usize),
    Lun(usize, usize),
    Portals(usize),
    Portal(usize, usize),
}

/// A node and its absolute path.
#[derive(Clone, Debug)]
pub struct Location {
    pub node: Node,
    pub path: String,
}

impl Location {
    /// The position of the target that this directory is part of.
    pub fn target(&self) -> Result<usize> {
        match self.node {
            Node::Target(target)
            | Node::Group(target)
            | Node::Acls(target)
            | Node::Acl(target, _)
            | Node::MappedLun(target, ..)
            | Node::Luns(target)
            | Node::Lun(target, _)
            | Node::Portals(target)
            | Node::Portal(target, _) => Ok(target),
            _ => Err(Error::NoSuchPath(self.path.clone())),
        }
    }
}

/// The portal group of the target at this position.
pub fn group(config: &SaveConfig, target: usize) -> &PortalGroup {
    &config.targets[target].tpgs[0]
}

pub fn group_name(group: &PortalGroup) -> String {
    format!("tpg{}", group.tag.unwrap_or(1))
}

pub fn portal_name(portal: &Map) -> String {
    let address = text(portal, "ip_address").unwrap_or_default();
    let port = text(portal, "port").unwrap_or_else(|| DEFAULT_PORT.to_string());

    format!("{address}:{port}")
}

/// Whether any target has a LUN for the storage object with this path.
pub fn is_exported(config: &SaveConfig, object_path: &str) -> bool {
    let groups = config.targets.iter().flat_map(|target| &target.tpgs);

    groups.flat_map(|group| &group.luns).any(|lun| lun.storage_object == object_path)
}

/// A node's children with their names, in the order of a listing.
pub fn children(config: &SaveConfig, node: Node) -> Vec<(String, Node)> {
    let fixed =
        |nodes: &[(&str, Node)]| Vec::from_iter(nodes.iter().map(|(name, node)| ((*name).to_owned(), *node)));

    let mut children = match node {
        Node::Root => fixed(&[("backstores", Node::Backstores), (ISCSI, Node::Iscsi)]),
        Node::Backstores => fixed(&[(BLOCK, Node::Plugin(BLOCK)), (FILEIO, Node::Plugin(FILEIO))]),
        Node::Plugin(plugin) => {
            let objects =
                config.storage_objects.iter().enumerate().filter(|(_, object)| object.plugin == plugin);
            objects.map(|(at, object)| (object.name.clone(), Node::Object(at))).collect()
        }
        Node::Iscsi => named(&config.targets, |target| target.wwn.clone(), Node::Target),
        Node::Target(t) => vec![(group_name(group(config, t)), Node::Group(t))],
        Node::Group(t) => {
            fixed(&[("acls", Node::Acls(t)), ("luns", Node::Luns(t)), ("portals", Node::Portals(t))])
        }
        Node::Acls(t) => {
            named(&group(config, t).node_acls, |acl| acl.node_wwn.clone(), |at| Node::Acl(t, at))
        }
        Node::Acl(t, acl) => named(
            &group(config, t).node_acls[acl].mapped_luns,
            |mapped| format!("mapped_lun{}", mapped.index),
            |at| Node::MappedLun(t, acl, at),
        ),
        Node::Luns(t) => {
            named(&group(config, t).luns, |lun| format!("lun{}", lun.index), |at| Node::Lun(t, at))
        }
        Node::Portals(t) => named(&group(config, t).portals, portal_name, |at| Node::Portal(t, at)),
        Node::Object(_) | Node::MappedLun(..) | Node::Lun(..) | Node::Portal(..) => Vec::new(),
    };

    children.shared_sort_by(|(a, _), (b, _)| sort_key(a).cmp(&sort_key(b)));
    children
}

fn named<T>(items: &[T], name: impl Fn(&T) -> String, node: impl Fn(usize) -> Node) -> Vec<(String, Node)> {
    items.iter().enumerate().map(|(at, item)| (name(item), node(at))).collect()
}

/// Puts `lun2` before `lun10`.
fn sort_key(name: &str) -> (&str, usize, &str) {
    let stem = name.trim_end_matches(|c: char| c.is_ascii_digit());

    (stem, name.len(), name)
}

/// Finds `path`, which may be relative to the absolute path `directory`.
pub fn resolve(config: &SaveConfig, directory: &str, path: &str) -> Result<Location> {
    let base = if path.starts_with('/') { "" } else { directory };
    let mut names = Vec::new();
    for name in base.split('/').chain(path.split('/')) {
        match name {
            "" | "." => {}
            ".." => drop(names.pop()),
            _ => names.push(name),
        }
    }

    let mut node = Node::Root;
    let mut walked = String::new();
    for name in names {
        walked = format!("{walked}/{name}");

        // iSCSI names are stored in lowercase, but guides type them as they were created.
        let ignores_case = matches!(node, Node::Iscsi | Node::Acls(_));
        let is_match = |child: &str| child == name || ignores_case && child.eq_ignore_ascii_case(name);
        match children(config, node).into_iter().find(|(child, _)| is_match(child)) {
            Some((_, child)) => node = child,
            None => return Err(missing_child(node, name, walked)),
        }
    }

    Ok(Location { node, path: if walked.is_empty() { "/".into() } else { walked } })
}

fn missing_child(parent: Node, name: &str, path: String) -> Error {
    match parent {
        Node::Root if OTHER_FABRICS.contains(&name) => Error::Unsupported(format!("the fabric {name}")),
        Node::Backstores if OTHER_BACKSTORES.contains(&name) || name.starts_with("user:") => {
            Error::Unsupported(format!("the backstore {name}"))
        }
        Node::Object(_) if name == "alua" => Error::Unsupported("the configuration of ALUA".into()),
        _ => Error::NoSuchPath(path),
    }
}

/// Removes the mapped LUNs whose LUN has been deleted.
pub fn remove_dangling_mappings(group: &mut PortalGroup) {
    for acl in &mut group.node_acls {
        acl.mapped_luns.retain(|mapped| group.luns.iter().any(|lun| lun.index == mapped.tpg_lun));
    }
}

/// A storage object's path without `/backstores/`.
pub fn short_object_name(path: &str) -> &str {
    path.strip_prefix("/backstores/").unwrap_or(path)
}

/// The short name of the storage object behind a LUN.
pub fn object_of_lun(group: &PortalGroup, number: u64) -> &str {
    let lun = group.luns.iter().find(|lun| lun.index == number);

    lun.map_or("BROKEN LUN LINK", |lun| short_object_name(&lun.storage_object))
}
