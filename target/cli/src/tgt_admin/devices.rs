//! Inspects backing devices on this host: whether they exist, whether they are in use, and a SCSI disk's identity.

use std::fs;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::Path;

use base::text::strerror;
use linux::disks;
use runtime::{own_devices, state};
use rustix::fs::OFlags;
use rustix::io::Errno;

/// Why a device cannot back a LUN. `None` if it can, or if only the daemon can tell.
pub(super) fn unusable_reason(path: &str) -> Option<String> {
    // The daemon has its own devices under /dev that the host does not know.
    match fs::metadata(path) {
        Err(_) if path.starts_with("/dev/") => None,
        Err(e) => Some(format!("{path}: {}", strerror(&e))),
        Ok(meta) if meta.is_dir() => Some(format!("{path} is a directory")),
        Ok(meta) if !(meta.is_file() || meta.file_type().is_block_device()) => {
            Some(format!("{path} is neither a file nor a block device"))
        }
        Ok(_) => None,
    }
}

/// Creates a sparse file, unless the path already exists. Returns true if it was created.
pub(super) fn create(path: &str, bytes: u64) -> anyhow::Result<bool> {
    let failed = |e: std::io::Error| anyhow::anyhow!("cannot create {path}: {}", strerror(&e));
    own_devices::check(path).map_err(|waiting| failed(waiting.into()))?;

    if let Some(dir) = Path::new(path).parent() {
        state::make_dir(dir).map_err(failed)?;
    }

    match fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path) {
        Ok(file) => {
            let sized = file.set_len(bytes).and_then(|()| file.sync_all());
            sized.inspect_err(|_| drop(fs::remove_file(path))).map(|()| true).map_err(failed)
        }
        Err(e) if e.kind() == std::io::ErrorKind::AlreadyExists => Ok(false),
        Err(e) => Err(failed(e)),
    }
}

/// Whether the system uses the device: it is mounted, used as swap, or part of another device.
pub fn is_used_by_system(path: &str) -> bool {
    let is_device = fs::metadata(path).is_ok_and(|meta| meta.file_type().is_block_device());
    let exclusive = OFlags::EXCL.bits().cast_signed();
    let open = || fs::OpenOptions::new().read(true).custom_flags(exclusive).open(path);
    is_device && open().is_err_and(|e| e.raw_os_error() == Some(Errno::BUSY.raw_os_error()))
}

/// The properties that `direct-store` copies from the disk to the LUN.
#[derive(Debug, Default)]
pub(super) struct DirectStore {
    pub block_size: Option<String>,
    pub parameters: Vec<(&'static str, String)>,
}

impl DirectStore {
    /// Reads a disk's properties from the kernel. A regular file has none.
    pub fn probe(path: &str) -> DirectStore {
        let device = fs::canonicalize(path).ok();
        let name = device.as_deref().filter(|p| p.starts_with("/dev")).and_then(Path::file_name);
        name.map_or_else(DirectStore::default, |name| {
            Self::from_sysfs(&Path::new("/sys/class/block").join(name))
        })
    }

    fn from_sysfs(dir: &Path) -> DirectStore {
        let read = |file: &str| {
            let text = fs::read_to_string(dir.join(file)).ok()?.trim().to_owned();
            (!text.is_empty() && !text.contains([',', '"'])).then_some(text)
        };

        let number = |file: &str| read(file)?.parse::<u64>().ok();
        let mut parameters = Vec::new();

        for (name, file) in [("vendor_id", "vendor"), ("product_id", "model"), ("product_rev", "rev")] {
            parameters.extend(read(&format!("device/{file}")).map(|text| (name, text)));
        }

        parameters.extend(serial(dir).map(|text| ("scsi_sn", text)));
        let block = number("queue/logical_block_size").filter(|b| b.is_power_of_two());
        if let Some(block) = block {
            if let Some(physical) =
                number("queue/physical_block_size").filter(|p| p.is_power_of_two() && *p > block)
            {
                parameters.push(("lbppbe", (physical / block).trailing_zeros().to_string()));
            }
            if let Some(optimal) = number("queue/optimal_io_size").filter(|n| *n > 0) {
                parameters.push(("optimal_xfer_len", (optimal / block).to_string()));
            }
        }

        DirectStore { block_size: block.map(|b| b.to_string()), parameters }
    }
}

/// The text of the unit serial number page (SPC-4 7.8.17).
fn serial(dir: &Path) -> Option<String> {
    let page = fs::read(dir.join("device/vpd_pg80")).ok()?;
    let text = String::from_utf8(page.get(4..)?.to_vec()).ok()?;
    let text = text.trim_matches([' ', '\0']);
    (!text.is_empty() && !text.contains([',', '"'])).then(|| text.to_owned())
}

/// Makes checks and `direct-store` examine the disks that the daemon will open.
pub fn follow_renames(target: &mut target_config::config::TargetConf, terminal: &mut tool::Terminal<'_>) {
    for store in &mut target.stores {
        let user = disks::DiskUser::Lun(target.name.clone(), store.lun);
        let current = disks::resolve(&terminal.root, &user, &store.path, None).unwrap_or_else(|error| {
            terminal.print_stderr(&format!("{}: {error}\n", store.at));
            // No file has this name, so the LUN is treated like any other without a disk.
            format!("{} (missing)", store.path)
        });

        store.renamed_to = (current != store.path).then_some(current);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backing_files_are_created_and_checked_for_usability() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("f");
        let name = file.display().to_string();
        assert!(unusable_reason(&name).unwrap().ends_with("No such file or directory"));

        let created = dir.path().join("deep/d");
        create(&created.display().to_string(), 1 << 20).unwrap();
        assert_eq!(fs::metadata(&created).unwrap().len(), 1 << 20);

        create(&created.display().to_string(), 1).unwrap();
        assert_eq!(fs::metadata(&created).unwrap().len(), 1 << 20, "an existing file must not be modified");

        fs::write(&file, "x").unwrap();
        assert_eq!(unusable_reason(&name), None);
        assert!(unusable_reason(&dir.path().display().to_string()).unwrap().ends_with("is a directory"));
        assert!(unusable_reason("/dev/null").unwrap().ends_with("neither a file nor a block device"));
        assert!(!is_used_by_system(&name));
    }

    #[test]
    fn direct_store_parameters_are_read_from_sysfs() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("device")).unwrap();
        fs::create_dir_all(dir.path().join("queue")).unwrap();

        for (file, text) in [
            ("device/vendor", "ATA     \n"),
            ("device/model", "DISK 1\n"),
            ("device/vpd_pg80", "\0\u{80}\0\u{4} S1 "),
            ("queue/logical_block_size", "512\n"),
            ("queue/physical_block_size", "4096\n"),
        ] {
            fs::write(dir.path().join(file), text).unwrap();
        }

        fs::write(dir.path().join("device/vpd_pg80"), b"\x00\x80\x00\x04 S1 ").unwrap();
        let d = DirectStore::from_sysfs(dir.path());
        assert_eq!(d.block_size.as_deref(), Some("512"));

        let expected = [("vendor_id", "ATA"), ("product_id", "DISK 1"), ("scsi_sn", "S1"), ("lbppbe", "3")];
        assert_eq!(d.parameters, expected.map(|(n, v)| (n, v.to_owned())));
        assert!(DirectStore::probe("/dev/null").parameters.is_empty());
    }
}
