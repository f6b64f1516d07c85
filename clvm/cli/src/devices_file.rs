//! How commands use and update the devices file ([`clvm_api::store::devices_file`]).

use std::path::PathBuf;

use clvm_api::store::ScanResult;
use clvm_api::store::devices_file::{DevicesFile, DevicesFileEntry};
use clvm_api::store::lock::{self, VgLock, VgLockMode};
use clvm_api::store::scanner::ScanRules;
use clvm_formats::metadata::Uuid;

use crate::error::CommandResult;
use crate::session::CommandSession;

impl CommandSession<'_, '_> {
    /// Returns the path of the devices file that applies to this command. The file may not exist.
    pub fn devices_file_path(&self) -> Option<PathBuf> {
        let configured =
            self.conf.is_on("devices/use_devicesfile").then(|| self.conf.text("devices/devicesfile"));
        let name = self.args.value("devicesfile").or(configured.as_deref());

        // As in lvm2, --devices overrides the devices file.
        name.filter(|name| !name.is_empty() && !self.args.has("devices"))
            .map(|name| DevicesFile::path(&self.conf, name))
    }

    /// Returns the rules for this command's scans. A command that adds devices to the file must see those devices.
    ///
    /// # Errors
    /// The devices file cannot be read, or `--devicesfile` names one that does not exist.
    pub fn scan_rules(&self) -> CommandResult<ScanRules> {
        let unrestricted = ScanRules::of(&self.conf, Some(""))?;
        let Some(path) = self.devices_file_path() else { return Ok(unrestricted) };
        let added = match self.command.name {
            "lvmdevices" | "vgimportclone" | "vgimportdevices" => return Ok(unrestricted),
            "pvcreate" => &self.args.operands[..],
            "vgcreate" | "vgextend" => self.args.operands.get(1..).unwrap_or_default(),
            _ => return Ok(ScanRules::of(&self.conf, self.args.value("devicesfile"))?),
        };

        let mut file = DevicesFile::load(path.clone())?
            .or_else(|| self.args.has("devicesfile").then(|| DevicesFile::empty(path)));
        if let Some(file) = &mut file {
            file.entries.extend(added.iter().map(|name| DevicesFileEntry::by_name(name, None)));
        }

        Ok(ScanRules { devices_file: file, ..unrestricted })
    }

    /// Locks a devices file against other commands that edit it, including lvm2's.
    ///
    /// # Errors
    /// Another command holds the lock for too long.
    pub fn lock_devices_file(&self, path: &std::path::Path) -> CommandResult<VgLock> {
        let name = format!("D_{}", path.file_name().unwrap_or_default().to_string_lossy());
        Ok(lock::acquire(
            &self.conf.path("global/locking_dir").join(name),
            VgLockMode::Write,
            lock::LOCK_TIMEOUT,
        )?)
    }

    /// Records new PV UUIDs in the devices file, if one is in use. Each of `pvs` is the index of a device in `scan`, which has the
    /// old labels, and the device's new UUID. Devices without an entry get one only if `adds` is set.
    ///
    /// # Errors
    /// The file cannot be read or written.
    pub fn record_devices(
        &mut self,
        scan: &ScanResult,
        pvs: &[(usize, Option<Uuid>)],
        adds: bool,
    ) -> CommandResult {
        let Some(path) = self.devices_file_path().filter(|_| !self.is_test() && !pvs.is_empty()) else {
            return Ok(());
        };

        let _lock = self.lock_devices_file(&path)?;
        let devices = scan.labeled_devices();
        let mut file = match DevicesFile::load(path.clone())? {
            Some(file) => file,
            None if adds && self.args.has("devicesfile") => DevicesFile::empty(path),
            // A new system file would hide the other PVs.
            None if adds
                && (0..devices.len())
                    .all(|at| devices[at].1.is_none() || pvs.iter().any(|(index, _)| *index == at)) =>
            {
                DevicesFile::empty(path)
            }
            None => return Ok(()),
        };

        let old = file.entries.clone();
        let listed = file.lists(&devices);
        for (index, pv) in pvs.iter().filter(|(index, _)| adds || listed[*index]) {
            file.record(&devices, *index, *pv);
        }

        if file.entries != old {
            file.save(self.command.name)?;
        }
        Ok(())
    }
}
