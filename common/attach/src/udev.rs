//! Integrates the block devices of logical volumes and replicas with udev and systemd.
//!
//! udev's stock rules treat a loop device as a disk of this host: they activate the volume groups and assemble the RAID arrays that they
//! find on it. On a replicated device, device-mapper would become a second writer next to the daemon's volume engine. On a logical
//! volume, the contents may belong to a guest. The rules in this module prevent both.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base::Root;
use runtime::service::program::Program;
use runtime::state;

use crate::record::DIR;

/// The size limit of the loop device of a volume or replica. It exceeds the size of any device, so it only serves as a mark. Unlike the tag, it is
/// visible in sysfs, and the kernel sets it before it sends the first uevent.
pub const VOLUME_SIZE_LIMIT: u64 = 0x7ff0_0000_0000_0000;
/// The start of the attachment ID of a volume or replica. sysfs shows the ID of an NBD device.
pub const VOLUME_ID_PREFIX: &str = "volume-";
/// The maximum size of a write-zeroes request to the ublk device of a volume or replica. sysfs shows no name for a ublk device, so this
/// unusual limit also serves as a mark.
pub const UBLK_VOLUME_MARK: u32 = 251 << 20;
/// The same limit for Plinth's other ublk devices.
pub const UBLK_DISK_MARK: u32 = 241 << 20;
/// The rules run after blkid (60) and before the rules of mdadm (63, 64) and lvm2 (69).
const RULES_FILE: &str = "/run/udev/rules.d/61-plinth.rules";
const RELOAD_TIMEOUT: Duration = Duration::from_secs(5);

fn rules() -> String {
    format!(
        r#"# Written by plinthd.
SUBSYSTEM!="block", GOTO="plinth_end"
ACTION=="remove", GOTO="plinth_end"
KERNEL=="loop*", ATTR{{loop/backing_file}}=="/", IMPORT{{file}}="{DIR}/udev/%k"
KERNEL=="nbd*", ATTR{{backend}}=="plinth:*", IMPORT{{file}}="{DIR}/udev/%k"
KERNEL=="ublkb*", ATTR{{queue/write_zeroes_max_bytes}}=="{UBLK_DISK_MARK}|{UBLK_VOLUME_MARK}", IMPORT{{file}}="{DIR}/udev/%k"
KERNEL=="loop*", ATTRS{{loop/sizelimit}}=="{VOLUME_SIZE_LIMIT}", GOTO="plinth_volume"
KERNEL=="nbd*", ATTRS{{backend}}=="plinth:{VOLUME_ID_PREFIX}*", GOTO="plinth_volume"
KERNEL=="ublkb*", ATTRS{{queue/write_zeroes_max_bytes}}=="{UBLK_VOLUME_MARK}", GOTO="plinth_volume"
GOTO="plinth_end"
LABEL="plinth_volume"
ENV{{ID_FS_TYPE}}=="LVM2_member|*_raid_member", ENV{{DM_UDEV_DISABLE_OTHER_RULES_FLAG}}="1", ENV{{SYSTEMD_READY}}="0"
LABEL="plinth_end"
"#
    )
}

/// Whether the block device at `path`, or the disk that it is a partition of, presents a volume or replica of any daemon.
pub fn is_volume_device(path: &Path) -> bool {
    use std::os::unix::fs::{FileTypeExt, MetadataExt};

    let Some(file) = fs::metadata(path).ok().filter(|file| file.file_type().is_block_device()) else {
        return false;
    };

    let dir = format!("/sys/dev/block/{}:{}", rustix::fs::major(file.rdev()), rustix::fs::minor(file.rdev()));
    let read = |name: &str| {
        fs::read_to_string(format!("{dir}/{name}"))
            .or_else(|_| fs::read_to_string(format!("{dir}/../{name}")))
    };

    let is_ublk = || {
        fs::read_link(&dir)
            .is_ok_and(|to| to.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"ublkb")))
    };

    read("loop/sizelimit").is_ok_and(|limit| limit.trim().parse() == Ok(VOLUME_SIZE_LIMIT))
        || read("backend").is_ok_and(|tag| tag.starts_with(&format!("plinth:{VOLUME_ID_PREFIX}")))
        || (is_ublk()
            && read("queue/write_zeroes_max_bytes")
                .is_ok_and(|limit| limit.trim().parse() == Ok(UBLK_VOLUME_MARK)))
}

/// The interface to the host's udev.
#[derive(Debug)]
pub struct Udev {
    /// The directory with one file of properties for each block device.
    properties: PathBuf,
}

impl Udev {
    /// Installs the rules. Returns `None` if there is no udev below `root`.
    pub fn install(root: &Root) -> io::Result<Option<Udev>> {
        if !root.join("/run/udev").is_dir() {
            return Ok(None);
        }

        let file = root.join(RULES_FILE);
        let rules = rules();
        if fs::read_to_string(&file).ok().as_ref() != Some(&rules) {
            file.parent().map_or(Ok(()), state::make_dir)?;
            state::write_durably(&file, rules.as_bytes(), 0o644)?;

            if root.join("/run/udev/control").exists() {
                reload_rules();
            }
        }

        let properties = root.join(DIR).join("udev");
        state::make_dir(&properties)?;
        Ok(Some(Udev { properties }))
    }

    /// Reports the links of `device` to systemd, which waits for a device unit before it mounts an entry of /etc/fstab.
    pub fn set_aliases(&self, device: &Path, links: &[String]) -> io::Result<()> {
        let name = device.file_name().unwrap_or_default();
        let file = self.properties.join(name);
        if links.is_empty() {
            return state::remove_if_exists(&file);
        }

        let text = format!("SYSTEMD_ALIAS={}\n", links.join(" "));
        if fs::read_to_string(&file).ok().as_ref() == Some(&text) {
            return Ok(());
        }

        fs::write(file, text)?;
        fs::write(Path::new("/sys/class/block").join(name).join("uevent"), "change")
    }
}

/// Makes udev read the rules now. It would otherwise notice them up to 3 s later.
fn reload_rules() {
    let udevadm = Program {
        path: Path::new("udevadm"),
        arguments: &["control", "--reload"],
        variables: &[],
        input: "",
        limit: RELOAD_TIMEOUT,
        output_bytes_max: 4096,
    };
    match udevadm.run() {
        Ok(exit) if exit.status.success() => {}
        Ok(exit) => tracing::warn!(error = %exit.last(500), "cannot reload udev's rules"),
        Err(e) => tracing::warn!(error = %e, "cannot reload udev's rules"),
    }
}
