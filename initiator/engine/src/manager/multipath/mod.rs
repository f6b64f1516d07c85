//! Gives disks the names in /dev/mapper that multipathd would give them, which cannot see the disks of sessions in user space.
//!
//! A name is an alias in the registry, from which the links follow. The engine removes it together with the disk.
//!
//! # Invariants
//!
//! - A name stays with its disk for as long as the disk is present, whatever the files say meanwhile.
//! - A name that is bound to a WWID, or that another device has, is never taken.
//! - A WWID stands for one disk, even if several targets use it. That is stored before the disk gets a name.

mod bindings;
mod conf;
mod error;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::{fs, io};

use attach::Attachment;
use base::{Root, lock};
use block::Registry;
use runtime::state;
use serde::{Deserialize, Serialize};

use self::bindings::Bindings;
use self::conf::{MultipathConf, NewDisks, read_optional};
use self::error::NamingError;
use crate::api::{DiskView, InitiatorError};

const MAPPER_DIR: &str = "/dev/mapper/";
const OWNERS_PATH: &str = "/var/lib/plinth/initiator/multipath-owners.json";
/// device-mapper's limit.
const NAME_BYTES_MAX: usize = 127;

/// Lists the initiator's disks, and all block devices of the daemon.
type ListDisks<'a> = &'a dyn Fn() -> Result<(Vec<DiskView>, Vec<Attachment>), InitiatorError>;

/// The [`DiskView::id`] of the disk that each WWID stands for. It has every disk that has had a name.
#[derive(Debug, Default, Serialize, Deserialize)]
struct WwidOwners {
    disks: BTreeMap<String, u64>,
}

impl state::Stored for WwidOwners {
    const VERSION: u32 = 1;
}

/// The multipath names of a node's disks.
pub struct MultipathNames {
    root: Root,
    registry: Arc<Registry>,
    /// The keywords without an effect that have been logged. The lock is held while names are assigned.
    logged_keywords: Mutex<BTreeSet<String>>,
    problems: Mutex<Vec<String>>,
}

impl MultipathNames {
    pub fn new(root: Root, registry: Arc<Registry>) -> MultipathNames {
        MultipathNames { root, registry, logged_keywords: Mutex::default(), problems: Mutex::default() }
    }

    /// Adds the missing names, and returns the disks that got one.
    pub fn assign(&self, list_disks: ListDisks<'_>) -> Vec<String> {
        let mut logged_keywords = lock(&self.logged_keywords);
        let mut named = Vec::new();
        let mut problems = Vec::new();

        match self.start_round(list_disks) {
            Ok(None) => {}
            Ok(Some((mut round, disks))) => {
                log_unused_keywords(&round.conf, &mut logged_keywords);

                for disk in disks {
                    match round.name(&disk) {
                        Ok(is_new) => named.extend(is_new.then_some(disk.device)),
                        Err(error) => {
                            problems.push(format!("{} lacks its multipath name: {error}", disk.device));
                        }
                    }
                }
            }
            Err(error) => problems.push(format!("cannot give disks their multipath names: {error}")),
        }

        let mut known = lock(&self.problems);
        for problem in problems.iter().filter(|problem| !known.contains(problem)) {
            tracing::error!("{problem}");
        }
        *known = problems;

        named
    }

    /// Returns `None` if there is nothing to name.
    fn start_round(
        &self,
        list_disks: ListDisks<'_>,
    ) -> Result<Option<(Round<'_>, Vec<DiskView>)>, NamingError> {
        let Some(conf) = MultipathConf::read(&self.root).transpose() else { return Ok(None) };

        // Without a disk, an error in the file concerns only multipathd.
        let (mut disks, attachments) = list_disks()?;
        disks.retain(|disk| disk.device.starts_with("/dev/disk/by-id/"));
        if disks.is_empty() {
            return Ok(None);
        }

        let conf = conf?;
        let bindings_path = self.root.join(&conf.bindings_file);
        let round = Round {
            root: &self.root,
            registry: &self.registry,
            bindings: Bindings::parse(&read_optional(&bindings_path)?.unwrap_or_default()),
            bindings_path,
            known_wwids: read_optional(&self.root.join(&conf.wwids_file))?.unwrap_or_default(),
            owners: state::read(&self.root.join(OWNERS_PATH))?.unwrap_or_default(),
            attachments,
            conf,
        };

        Ok(Some((round, disks)))
    }

    /// Adds each disk's names to its aliases.
    pub fn add_to_views(&self, disks: &mut [DiskView]) {
        let address = |name: &str| self.registry.get(name).map(|device| Arc::as_ptr(&device).cast::<()>());
        let mut by_address: BTreeMap<_, _> =
            disks.iter_mut().filter_map(|disk| Some((address(&disk.device)?, disk))).collect();

        for name in self.registry.names().into_iter().filter(|name| name.starts_with(MAPPER_DIR)) {
            if let Some(disk) = address(&name).and_then(|address| by_address.get_mut(&address)) {
                disk.aliases.push(name);
            }
        }
    }

    /// Describes why disks lack their names.
    pub fn problems(&self) -> Vec<String> {
        lock(&self.problems).clone()
    }
}

fn log_unused_keywords(conf: &MultipathConf, logged: &mut BTreeSet<String>) {
    if !conf.unused_keywords.is_subset(logged) {
        let keywords = Vec::from_iter(conf.unused_keywords.iter().map(String::as_str)).join(", ");
        tracing::warn!(%keywords, "these settings of multipath.conf have no effect on the disks of Plinth's initiator");
        logged.clone_from(&conf.unused_keywords);
    }
}

fn is_name_character(c: char) -> bool {
    c.is_ascii_alphanumeric() || "+-.:=@_".contains(c)
}

fn check_name(name: &str) -> Result<(), NamingError> {
    let is_reserved = matches!(name, "" | "." | ".." | "control");
    if is_reserved || name.len() > NAME_BYTES_MAX || !name.chars().all(is_name_character) {
        return Err(NamingError::InvalidName(name.to_owned()));
    }
    Ok(())
}

/// One pass over the disks, with the files as they were at its start.
struct Round<'a> {
    root: &'a Root,
    registry: &'a Registry,
    conf: MultipathConf,
    bindings: Bindings,
    bindings_path: PathBuf,
    /// The text of multipathd's wwids file.
    known_wwids: String,
    owners: WwidOwners,
    attachments: Vec<Attachment>,
}

impl Round<'_> {
    /// Gives a disk its name if it should have one. Returns whether the name is new.
    fn name(&mut self, disk: &DiskView) -> Result<bool, NamingError> {
        let wwid = self.wwid_of(disk);
        if !self.is_selected(&wwid, disk) {
            return Ok(false);
        }

        self.record_owner(&wwid, disk)?;
        let name = self.choose_name(&wwid, disk)?;
        check_name(&name)?;

        let alias = format!("{MAPPER_DIR}{name}");
        let Some(device) = self.registry.get(&disk.device) else { return Ok(false) };
        let leads_to_disk =
            |name: &str| self.registry.get(name).is_some_and(|other| Arc::ptr_eq(&other, &device));
        if leads_to_disk(&alias) {
            return Ok(false);
        }

        self.check_unclaimed(&name, &wwid)?;
        if self.is_foreign_link(&name, disk)? || self.registry.insert(&alias, Arc::clone(&device)).is_err() {
            return Err(NamingError::Taken(name));
        }

        // If the engine has removed the disk meanwhile, it has not seen the alias.
        if !leads_to_disk(&disk.device) {
            self.registry.remove(&alias);
            return Ok(false);
        }

        tracing::info!(device = %disk.device, name = %alias, "gave the disk its multipath name");
        Ok(true)
    }

    /// The WWID as udev spells it. It gets a suffix if it stands for another disk.
    fn wwid_of(&self, disk: &DiskView) -> String {
        let words = Vec::from_iter(disk.wwid.split_whitespace());
        let wwid = words.join("_").replace(|c| !is_name_character(c), "_");

        match self.owners.disks.get(&wwid) {
            Some(owner) if *owner != disk.id => format!("{wwid}-{:016x}", disk.id),
            _ => wwid,
        }
    }

    fn is_selected(&self, wwid: &str, disk: &DiskView) -> bool {
        // A disk keeps its name if it returns with a single path.
        let is_known = || {
            self.owners.disks.contains_key(wwid)
                || self.conf.alias(wwid).is_some()
                || self.known_wwids.lines().any(|line| line.trim().trim_matches('/') == wwid)
        };
        let is_wanted = match self.conf.new_disks {
            NewDisks::All => true,
            NewDisks::WithSeveralPaths => disk.paths.len() > 1 || is_known(),
            NewDisks::None => is_known(),
        };

        is_wanted && !self.conf.is_blacklisted(wwid, disk)
    }

    fn record_owner(&mut self, wwid: &str, disk: &DiskView) -> Result<(), NamingError> {
        if self.owners.disks.contains_key(wwid) {
            return Ok(());
        }

        let mut owners = WwidOwners { disks: self.owners.disks.clone() };
        owners.disks.insert(wwid.to_owned(), disk.id);
        state::write(&self.root.join(OWNERS_PATH), &owners, 0o644)?;

        self.owners = owners;
        Ok(())
    }

    fn choose_name(&self, wwid: &str, disk: &DiskView) -> Result<String, NamingError> {
        if let Some(alias) = self.conf.alias(wwid) {
            return Ok(alias.to_owned());
        }

        let Some(prefix) = self.conf.friendly_prefix(wwid, disk) else { return Ok(wwid.to_owned()) };
        if let Some(name) = self.bindings.name_of(wwid) {
            return Ok(name.to_owned());
        }

        let is_reserved = |name: &str| {
            let path = format!("{MAPPER_DIR}{name}");
            self.conf.wwids_with_alias(name).next().is_some()
                || self.registry.get(&path).is_some()
                || fs::symlink_metadata(self.root.join(&path)).is_ok()
        };

        check_name(&format!("{prefix}a"))?;
        bindings::bind(&self.bindings_path, wwid, prefix, &is_reserved)
            .map_err(NamingError::in_file(&self.bindings_path))
    }

    /// Fails if the files give the name to another disk, which may be absent now.
    fn check_unclaimed(&self, name: &str, wwid: &str) -> Result<(), NamingError> {
        match self.bindings.wwid_of(name) {
            Some(other) if other == wwid => Ok(()),
            Some(other) => Err(NamingError::Bound {
                name: name.to_owned(),
                wwid: other.to_owned(),
                bindings: self.bindings_path.clone(),
            }),
            None => match self.conf.wwids_with_alias(name).find(|other| *other != wwid) {
                Some(other) => Err(NamingError::Aliased { name: name.to_owned(), wwid: other.to_owned() }),
                None => Ok(()),
            },
        }
    }

    /// Whether the name leads to a device of device-mapper, or to another of this daemon's block devices.
    fn is_foreign_link(&self, name: &str, disk: &DiskView) -> Result<bool, NamingError> {
        let path = self.root.join(MAPPER_DIR).join(name);
        let target = match fs::read_link(&path) {
            Ok(target) => target,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            // Without udev, device-mapper creates device nodes.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => return Ok(true),
            Err(error) => return Err(NamingError::in_file(&path)(error)),
        };

        let is_mapped = target.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"dm-"));
        let mut others = self.attachments.iter().filter(|attachment| attachment.name != disk.device);

        Ok(is_mapped || others.any(|other| other.path.file_name() == target.file_name()))
    }
}
