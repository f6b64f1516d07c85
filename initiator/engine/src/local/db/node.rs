//! Node records.

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};

use base::SharedSort;
use initiator_core::records::iface::DEFAULT;
use initiator_core::records::node::GROUP_UNKNOWN;
use initiator_core::records::value::{BoundedString, Method, Origin};
use initiator_core::records::{LineError, NodeRecord, Record};
use iscsi::name::IscsiName;

use super::{Database, DatabaseLock, DbError, atomic_write, names, read, validate_name_field};

/// A node record with its file.
#[derive(Clone, Debug)]
pub struct StoredNode {
    /// The path of the record's file.
    pub path: PathBuf,
    /// The record's settings.
    pub node: NodeRecord,
    /// Whether the file is empty, as after a power loss. The record is then derived from the path, with defaults for everything
    /// else.
    pub empty: bool,
}

/// The fields in the name of a link to a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[allow(missing_docs)]
pub struct RecordLink<'a> {
    pub target: &'a str,
    pub address: &'a str,
    pub port: i32,
    pub group: i32,
    pub iface: &'a str,
}

impl<'a> RecordLink<'a> {
    /// Parses a link's name. Returns `None` if it is not one.
    fn parse(name: &'a str) -> Option<RecordLink<'a>> {
        let mut parts = name.rsplitn(5, ',');
        let iface = parts.next()?;
        let group = parts.next()?;
        let port = parts.next()?;
        let address = parts.next()?;
        let target = parts.next()?;

        Some(RecordLink { target, address, port: port.parse().ok()?, group: group.parse().ok()?, iface })
    }

    /// The link to `node`.
    pub fn of(node: &'a NodeRecord) -> RecordLink<'a> {
        let target = &*node.name;
        let address = &*node.conn.address;
        let iface = &*node.iface.name;
        RecordLink { target, address, port: node.conn.port, group: node.tpgt, iface }
    }
}

/// Node records.
#[derive(Debug, Default)]
pub struct NodeRecords {
    /// The readable records, sorted by target, portal and interface.
    pub readable: Vec<StoredNode>,
    /// The unreadable records.
    pub unreadable: Vec<UnreadableRecord>,
}

/// An unreadable record, with the fields that its path provides.
#[derive(Debug)]
pub struct UnreadableRecord {
    /// The path of the record's file.
    pub path: PathBuf,
    /// What is wrong.
    pub error: DbError,
    /// The target.
    pub target: String,
    /// `ADDRESS,PORT[,TPGT]`.
    pub portal: String,
    /// The interface; `default` for a record without a portal group tag.
    pub iface: String,
}

impl Database {
    /// Loads all node records, or those of one target. A broken record does not affect the others.
    pub fn nodes(&self, target: Option<&str>) -> Result<NodeRecords, DbError> {
        let mut nodes = NodeRecords::default();
        let nodes_dir = self.dir.join("nodes");
        let targets = match target {
            None => names(&nodes_dir)?,
            Some(one) => validate_name_field(one).map(|one| vec![one.to_owned()]).unwrap_or_default(),
        };

        for target in targets {
            let target = nodes_dir.join(target);
            for portal in names(&target)? {
                let portal = target.join(portal);
                if portal.is_dir() {
                    for iface in names(&portal)? {
                        nodes.add(portal.join(&iface), &portal, &iface);
                    }
                } else {
                    nodes.add(portal.clone(), &portal, DEFAULT);
                }
            }
        }

        Ok(nodes)
    }

    /// Returns a target's name as its records spell it. Records preserve case, but names are compared case-insensitively.
    pub fn stored_target_name(&self, target: &str) -> String {
        let nodes_dir = self.dir.join("nodes");
        if validate_name_field(target).is_ok_and(|name| nodes_dir.join(name).is_dir()) {
            return target.to_owned();
        }

        let wanted = IscsiName::parse(target);
        let is_match = |name: &String| wanted.is_ok() && IscsiName::parse(name) == wanted;
        names(&nodes_dir)
            .ok()
            .and_then(|all| all.into_iter().find(is_match))
            .unwrap_or_else(|| target.to_owned())
    }

    /// Returns the records that a discovery found, skipping those for which `is_retained` is true. The records are located
    /// through the links next to the discovery record.
    pub fn nodes_discovered_by(
        &self,
        method: Method,
        address: &str,
        port: i32,
        is_retained: &dyn Fn(&RecordLink<'_>) -> bool,
    ) -> Result<Vec<StoredNode>, DbError> {
        let links = names(&self.discovery_path(method, address, port)?)?;
        let mut found = Vec::new();

        for link in links.iter().filter_map(|name| RecordLink::parse(name)).filter(|link| !is_retained(link))
        {
            let portal = format!("{},{},{}", link.address, link.port, link.group);
            let path = self.dir.join("nodes").join(link.target).join(portal).join(link.iface);
            // Skip broken records, which are removed separately, and dangling links, which are harmless.
            found.extend(read_node(&path));
        }

        Ok(found)
    }

    fn node_path(&self, node: &NodeRecord) -> Result<PathBuf, DbError> {
        let dir = self.dir.join("nodes").join(validate_name_field(&node.name)?);
        let portal = format!("{},{}", validate_name_field(&node.conn.address)?, node.conn.port);
        Ok(match node.tpgt {
            GROUP_UNKNOWN => dir.join(portal),
            group => dir.join(format!("{portal},{group}")).join(validate_name_field(&node.iface.name)?),
        })
    }

    /// Checks that `node` has a valid file name.
    pub fn check_node(&self, node: &NodeRecord) -> Result<(), DbError> {
        self.node_path(node).map(|_| ())
    }

    /// Whether there is a record for the same target, portal and interface.
    pub fn has_node(&self, node: &NodeRecord) -> Result<bool, DbError> {
        Ok(self.node_path(node)?.is_file())
    }

    /// Adds `node`, replacing any record for the same target, portal and interface.
    pub fn write_node(&self, lock: &DatabaseLock, node: &NodeRecord) -> Result<(), DbError> {
        let path = self.node_path(node)?;
        let text = node.write();
        if !atomic_write::has_content(&path, &text)
            && let Ok(StoredNode { node: old, .. }) = read_node(&path)
            && self.link_of(&old)? != self.link_of(node)?
        {
            self.remove_link(lock, &old)?;
        }

        self.remove_untagged(lock, &path, node)?;
        self.write_file(lock, &path, &text)?;
        self.make_link(lock, node, &path)
    }

    /// Writes a modified record.
    pub fn update_node(&self, lock: &DatabaseLock, stored: &StoredNode) -> Result<(), DbError> {
        self.remove_untagged(lock, &stored.path, &stored.node)?;
        self.write_file(lock, &stored.path, &stored.node.write())
    }

    /// When a record with a portal group tag is written, removes the untagged record for the same portal. `-o new` creates an untagged
    /// record alongside a discovered record.
    fn remove_untagged(&self, lock: &DatabaseLock, path: &Path, node: &NodeRecord) -> Result<(), DbError> {
        if node.tpgt == GROUP_UNKNOWN {
            return Ok(());
        }

        let portal = format!("{},{}", validate_name_field(&node.conn.address)?, node.conn.port);
        let untagged = self.dir.join("nodes").join(validate_name_field(&node.name)?).join(portal);
        if untagged != path && untagged.is_file() {
            lock.staged().unstage(&untagged).map_err(DbError::system("remove", &untagged))?;
            lock.mark_dir_modified(untagged.parent().unwrap_or(&self.dir));
            std::fs::remove_file(&untagged).map_err(DbError::system("remove", &untagged))?;
        }

        Ok(())
    }

    /// Removes a record that cannot be read, with every link to it.
    pub fn remove_unreadable(&self, lock: &DatabaseLock, broken: &UnreadableRecord) -> Result<(), DbError> {
        let link = format!("{},{},{}", broken.target, broken.portal, broken.iface);
        for kind in ["send_targets", "isns", "static", "fw"] {
            let kind = self.dir.join(kind);
            let subdirs = names(&kind)?.into_iter().map(|name| kind.join(name)).filter(|p| p.is_dir());
            for dir in subdirs.chain([kind.clone()]) {
                let link = dir.join(&link);
                if link.is_symlink() {
                    lock.mark_dir_modified(&dir);
                    std::fs::remove_file(&link).map_err(DbError::system("remove", &link))?;
                }
            }
        }

        self.remove_file(lock, &broken.path)
    }

    /// Removes a record, the link to it, and any directories that become empty.
    pub fn remove_node(&self, lock: &DatabaseLock, stored: &StoredNode) -> Result<(), DbError> {
        self.remove_link(lock, &stored.node)?;
        self.remove_file(lock, &stored.path)
    }

    fn remove_file(&self, lock: &DatabaseLock, path: &Path) -> Result<(), DbError> {
        std::fs::remove_file(path).map_err(DbError::system("remove", path))?;
        let nodes_dir = self.dir.join("nodes");
        let mut dir = path.parent();
        while let Some(empty) = dir.filter(|d| *d != nodes_dir && d.starts_with(&nodes_dir)) {
            match std::fs::remove_dir(empty) {
                Ok(()) => dir = empty.parent(),
                Err(e) if e.kind() == io::ErrorKind::DirectoryNotEmpty => break,
                Err(e) => return Err(DbError::system("remove", empty)(e)),
            }
        }

        lock.mark_dir_modified(dir.unwrap_or(&nodes_dir));
        Ok(())
    }

    /// Returns the path of a record's symlink. The link is stored in the directory for the record's origin, such as `static`, and
    /// points to the record's portal directory. Returns `None` if that origin has no links.
    /// As in open-iscsi, a record without a portal group tag has no link either.
    fn link_of(&self, node: &NodeRecord) -> Result<Option<PathBuf>, DbError> {
        let dir = match node.discovery_type {
            _ if node.tpgt == GROUP_UNKNOWN => return Ok(None),
            Origin::SendTargets => self.discovery_dir("send_targets", node)?,
            Origin::Isns => self.discovery_dir("isns", node)?,
            Origin::Static => self.dir.join("static"),
            Origin::Firmware => self.dir.join("fw"),
            Origin::Offload | Origin::Slp => return Ok(None),
        };

        let name = format!(
            "{},{},{},{},{}",
            validate_name_field(&node.name)?,
            validate_name_field(&node.conn.address)?,
            node.conn.port,
            node.tpgt,
            validate_name_field(&node.iface.name)?
        );

        // A long target name and address can exceed the file name limit. The record is still found without its link.
        Ok((name.len() <= 255).then(|| dir.join(name)))
    }

    fn discovery_dir(&self, kind: &str, node: &NodeRecord) -> Result<PathBuf, DbError> {
        let name = format!("{},{}", validate_name_field(&node.discovery_address)?, node.discovery_port);
        Ok(self.dir.join(kind).join(name))
    }

    fn make_link(&self, lock: &DatabaseLock, node: &NodeRecord, path: &Path) -> Result<(), DbError> {
        let (Some(link), Some(portal)) = (self.link_of(node)?, path.parent()) else { return Ok(()) };
        let to = self.link_target_path(portal);
        if std::fs::read_link(&link).is_ok_and(|old| old == to) {
            return Ok(());
        }

        let dir = link.parent().unwrap_or(&self.dir);
        atomic_write::make_dir(dir, &mut |d| lock.mark_dir_modified(d))
            .map_err(DbError::system("make", dir))?;
        lock.staged().link(to, link);
        Ok(())
    }

    fn remove_link(&self, lock: &DatabaseLock, node: &NodeRecord) -> Result<(), DbError> {
        let Some(link) = self.link_of(node)? else { return Ok(()) };
        lock.mark_dir_modified(link.parent().unwrap_or(&self.dir));
        atomic_write::ignore_not_found(std::fs::remove_file(&link)).map_err(DbError::system("remove", &link))
    }
}

impl NodeRecords {
    fn add(&mut self, path: PathBuf, portal: &Path, iface: &str) {
        let name = |path: Option<&Path>| {
            path.and_then(Path::file_name).unwrap_or_default().to_string_lossy().into_owned()
        };
        match read_node(&path) {
            Ok(stored) => self.readable.push(stored),
            Err(error) => self.unreadable.push(UnreadableRecord {
                path,
                error,
                target: name(portal.parent()),
                portal: name(Some(portal)),
                iface: iface.to_owned(),
            }),
        }
    }
}

fn read_node(path: &Path) -> Result<StoredNode, DbError> {
    let Some(text) = read(path)? else {
        return Err(DbError::system("read", path)(io::ErrorKind::NotFound.into()));
    };

    let stored = |node, empty| StoredNode { path: path.to_owned(), node, empty };
    if text.trim_matches(|c: char| c == '\0' || c.is_whitespace()).is_empty()
        && let Some(node) = record_from_path(path)
    {
        return Ok(stored(node, true));
    }

    let line = |source| DbError::InvalidLine { path: path.to_owned(), source };
    let node = NodeRecord::parse(&text).map_err(line)?;
    if node.name.is_empty() || node.conn.address.is_empty() {
        let message = "incomplete record: node.name and node.conn[0].address are required".to_owned();
        return Err(line(LineError { line: text.lines().count(), message }));
    }

    Ok(stored(node, false))
}

/// Derives a record from its path, which is `IQN/ADDRESS,PORT,TPGT/IFACE` or `IQN/ADDRESS,PORT`.
fn record_from_path(path: &Path) -> Option<NodeRecord> {
    let name = |path: &'_ Path| path.file_name().and_then(|n| n.to_str()).map(str::to_owned);
    let tagged = name(path.parent()?)?.contains(',');
    let (iface, portal) = if tagged { (name(path)?, path.parent()?) } else { (DEFAULT.to_owned(), path) };
    let mut node = NodeRecord::default();
    let portal_name = name(portal)?;
    let mut parts = portal_name.split(',');

    node.conn.address = BoundedString::new(parts.next()?).ok()?;
    node.conn.port = parts.next()?.parse().ok()?;
    node.tpgt = parts.next().map_or(Some(GROUP_UNKNOWN), |group| group.parse().ok())?;
    node.iface.name = BoundedString::new(&iface).ok()?;
    node.name = BoundedString::new(&name(portal.parent()?)?).ok()?;
    Some(node)
}

/// Drops each record without a portal group tag if a tagged record has the same target, portal and interface. Running `-o new` after a
/// discovery creates such a pair of records, and both describe the same session.
pub fn drop_untagged_duplicates(nodes: Vec<StoredNode>) -> Vec<NodeRecord> {
    let (tagged, untagged): (Vec<NodeRecord>, Vec<NodeRecord>) =
        nodes.into_iter().map(|s| s.node).partition(|n| n.tpgt != GROUP_UNKNOWN);
    if untagged.is_empty() {
        return tagged;
    }

    let session_key = |n: &NodeRecord| {
        (n.name.to_string(), n.conn.address.to_string(), n.conn.port, n.iface.name.to_string())
    };
    let known: HashSet<_> = tagged.iter().map(session_key).collect();
    let unique = untagged.into_iter().filter(|n| !known.contains(&session_key(n)));
    let mut all: Vec<NodeRecord> = unique.chain(tagged).collect();

    all.shared_sort_by(|a, b| {
        (&a.name, &a.conn.address, a.conn.port).cmp(&(&b.name, &b.conn.address, b.conn.port))
    });
    all
}
