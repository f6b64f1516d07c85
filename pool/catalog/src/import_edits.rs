//! Starts, completes and ends [imports](crate::imports).

use std::collections::BTreeMap;

use crate::error::check_limit;
use crate::imports::{IMPORTS_MAX, Import, ImportSource};
use crate::mirrors::Receiver;
use crate::stream::{StreamHeader, TransferScope, invalid};
use crate::transaction::Planner;
use crate::{
    Catalog, Change, ErrorKind, Limits, PoolResult, ScsiIdentity, SectorSizes, Volume, VolumeExtras, names,
    volumes,
};

/// The maximum length of each text in an import's record.
const TEXT_BYTES_MAX: usize = 4096;

impl Import {
    fn head_digest(&self) -> Option<&str> {
        self.fingerprint.rsplit(' ').next()
    }

    fn check(&self) -> PoolResult {
        let ImportSource { location, format, initiator, secret } = &self.source;
        let texts = [location, format, &self.node, &self.fingerprint].into_iter().chain(initiator);

        for text in texts.chain(secret.iter().map(|secret| &secret.0)) {
            check_limit(text.len(), TEXT_BYTES_MAX, "bytes in the name of an import's source")?;
        }
        volumes::rounded_size(self.source_bytes)?;

        self.identity.as_ref().map_or(Ok(()), ScsiIdentity::check)
    }
}

impl ScsiIdentity {
    /// The longest serial number that the target reports.
    const SERIAL_BYTES_MAX: usize = 128;

    /// SPC-4 7.8.6.6.
    pub(crate) fn check(&self) -> PoolResult {
        let ScsiIdentity { wwn, serial } = self;
        let has_length = match wwn.chars().next() {
            Some('6') => wwn.len() == 32,
            Some('2' | '3' | '5') => wwn.len() == 16,
            _ => false,
        };

        if !has_length || !wwn.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f')) {
            return Err(
                ErrorKind::Refused.error(format!("cannot keep the WWN {wwn:?}: it is no NAA designator"))
            );
        }
        if serial.len() > Self::SERIAL_BYTES_MAX || !serial.bytes().all(|byte| (b' '..=b'~').contains(&byte))
        {
            return Err(ErrorKind::Refused.error(format!(
                "cannot keep the serial number {serial:?}: expected up to 128 ASCII characters"
            )));
        }
        Ok(())
    }
}

impl Catalog {
    /// The import into the volume `name`, unless it has failed.
    pub fn running_import(&self, name: &str) -> Option<&Import> {
        self.imports.get(name).filter(|import| import.error.is_none())
    }

    /// The import from whose source the volume `name` reads what it lacks.
    pub fn live_import(&self, name: &str) -> Option<&Import> {
        self.running_import(name).filter(|import| import.is_live)
    }

    /// Multipath software would take two volumes with one WWN for two paths to one disk.
    pub(crate) fn check_unused_identity(&self, new: &ScsiIdentity) -> PoolResult {
        let has_wwn =
            |identity: &Option<ScsiIdentity>| identity.as_ref().is_some_and(|own| own.wwn == new.wwn);
        let volume = self.volumes.iter().find(|(_, volume)| volume.has_wwn(&new.wwn)).map(|(name, _)| name);
        let import =
            self.imports.iter().find(|(_, import)| import.error.is_none() && has_wwn(&import.identity));

        match volume.or(import.map(|(name, _)| name)) {
            Some(name) => Err(ErrorKind::Exists.error(format!(
                "volume {name} has the WWN {}, and hosts would take both for one disk; delete it first",
                new.wwn
            ))),
            None => Ok(()),
        }
    }
}

impl Planner<'_> {
    pub fn start_import(&mut self, name: &str, import: &Import) -> PoolResult {
        let catalog = self.catalog;
        names::check("volume", name)?;
        import.check()?;

        if let Some(old) = catalog.running_import(name) {
            let is_repeated = *old
                == Import {
                    ticket: old.ticket,
                    digest: old.digest,
                    node: old.node.clone(),
                    ..import.clone()
                };
            return is_repeated.then_some(()).ok_or_else(|| {
                ErrorKind::Exists.error(format!(
                    "volume {name} is being imported from another source, or with other options; see `plinth volume imports`"
                ))
            });
        }

        if catalog.volumes.contains_key(name) {
            return Err(
                ErrorKind::Exists.error(format!("volume {name} already exists; choose a different name"))
            );
        }
        if let Some(identity) = &import.identity {
            catalog.check_unused_identity(identity)?;
        }

        let others = catalog.imports.keys().filter(|other| *other != name).count();
        check_limit(others + 1, IMPORTS_MAX, "running or failed imports in the pool")?;
        self.check_new_volume()?;
        import.header(name).check()?;

        self.change(Change::Import(
            name.to_owned(),
            Some(Import { error: None, digest: 0, ..import.clone() }),
        ));
        if import.is_live {
            let device = self.new_device(None);
            self.add_imported_volume(name, import, device);
        }
        Ok(())
    }

    /// Makes a live import read the same disk at another place. What was copied stays.
    pub fn replace_import_source(&mut self, name: &str, new: &Import, is_forced: bool) -> PoolResult {
        new.check()?;
        let old = self.catalog.live_import(name).ok_or_else(|| {
            ErrorKind::NotFound
                .error(format!("volume {name} has no live import; see `plinth volume imports`"))
        })?;

        if new.source_bytes != old.source_bytes {
            return Err(ErrorKind::Refused.error(format!(
                "the new source has {} bytes, but the old one had {}",
                new.source_bytes, old.source_bytes
            )));
        }

        if new.head_digest() != old.head_digest() && !is_forced {
            return Err(ErrorKind::Refused.error(format!(
                "{} starts with other data than the old source, so volume {name} would get a mix of two disks; if it is the right one, add --force",
                new.source.location
            )));
        }

        let Import { source, node, fingerprint, .. } = new.clone();
        let replaced = Import { source, node, fingerprint, ..old.clone() };
        if replaced != *old {
            self.change(Change::Import(name.to_owned(), Some(replaced)));
        }
        Ok(())
    }

    pub fn cancel_import(&mut self, name: &str) -> PoolResult {
        if self.catalog.live_import(name).is_some() {
            return Err(ErrorKind::InUse.error(format!(
                "volume {name} needs its source until the import ends, and has the writes of its hosts; to give it up, run `plinth volume delete --purge`"
            )));
        }

        self.end_import(name, None);
        Ok(())
    }

    fn add_imported_volume(&mut self, name: &str, import: &Import, device: u32) {
        let volume = Volume {
            id: self.context.entropy.next_u64(),
            device,
            size_bytes: import.volume_bytes(),
            created: self.context.now,
            source: None,
            limits: Limits::default(),
            lun: 0,
            mappings: BTreeMap::new(),
            extras: VolumeExtras {
                is_write_through: !self.context.disks_have_cache,
                was_written: import.is_live,
                ..VolumeExtras::default()
            },
            identity: import.identity.clone(),
        };

        self.store_sectors(volume.id, SectorSizes::with_logical(import.sector_bytes));
        self.put_volume(name, volume);
    }

    /// Frees an import's data. With an error, its record stays to report that.
    pub fn end_import(&mut self, name: &str, error: Option<&String>) {
        let Some(import) = self.catalog.imports.get(name) else { return };
        let failed = error.map(|error| Import {
            source: ImportSource { secret: None, ..import.source.clone() },
            error: Some(format!("{error:.TEXT_BYTES_MAX$}")),
            ..import.clone()
        });

        self.abort_stream(Receiver::Import(name.to_owned()));
        self.change(Change::Import(name.to_owned(), failed));
    }

    /// The import that a stream belongs to.
    pub(crate) fn streamed_import<'a>(
        catalog: &'a Catalog,
        name: &str,
        header: &StreamHeader,
    ) -> PoolResult<&'a Import> {
        let import = catalog.running_import(name).filter(|import| import.header(name) == *header);

        import.ok_or_else(|| ErrorKind::NotFound.error(format!("the import of volume {name} was cancelled")))
    }

    pub(crate) fn record_import_digest(&mut self, receiver: &Receiver, digest: u32) {
        if let Receiver::Import(name) = receiver
            && let Some(import) = self.catalog.live_import(name)
        {
            self.change(Change::Import(name.clone(), Some(Import { digest, ..import.clone() })));
        }
    }

    /// If the source has changed, the import's record stays to report that.
    pub(crate) fn commit_import(&mut self, name: &str, has_source_changed: bool) -> PoolResult {
        let scope = TransferScope::Import(name.to_owned());
        let stream =
            self.catalog.streams.get(&scope.receiver()?).ok_or_else(|| invalid("it has not begun"))?;
        let import = Self::streamed_import(self.catalog, name, &stream.header)?;

        if import.is_live {
            self.suspend(name);
        } else {
            self.check_new_volume()?;
            self.add_imported_volume(
                name,
                import,
                *stream.devices.first().ok_or_else(|| invalid("it has no device"))?,
            );
        }

        let problem = has_source_changed.then(|| {
            format!(
                "{} differs from what was copied, so the volume may have a mix of two versions or disks; check it, and then clear this message with `plinth volume cancel-import`",
                import.source.location
            )
        });
        self.end_import(name, problem.as_ref());
        Ok(())
    }

    /// Refuses a transaction that takes the name of a volume that is being imported, or that needs all data of a live one.
    pub fn protect_imports(&self) -> PoolResult {
        let changes = &self.transaction.changes;

        for (name, import) in self.catalog.imports.iter().filter(|(_, import)| import.error.is_none()) {
            if changes.iter().any(|change| matches!(change, Change::Import(changed, _) if changed == name)) {
                continue;
            }

            let is_refused = match self.catalog.volumes.get(name).filter(|_| import.is_live) {
                Some(volume) => {
                    self.transaction.copies(volume)
                        || self.transaction.enrolls(name)
                        || self.transaction.replaces(name, volume)
                }
                None => {
                    changes.iter().any(|change| matches!(change, Change::Volume(new, Some(_)) if new == name))
                }
            };
            if is_refused {
                let is_deleted = changes.contains(&Change::Volume(name.clone(), None));
                let advice = if is_deleted { ", or delete it with --purge" } else { "" };

                return Err(ErrorKind::InUse.error(format!(
                    "volume {name} is being imported; wait until `plinth volume imports` no longer lists it{advice}"
                )));
            }
        }

        Ok(())
    }
}
