//! Logs in to pools and finds their disks, with open-iscsi or with Plinth's initiator. All volumes of a pool share one session.

use std::fs;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use base::{Root, lock};
use tonic::Status;

use crate::CsiResult;
use crate::address::{LunAddress, LunId};
use crate::ids::CHAP_SECRET;
use crate::messages::StringMap;
use crate::mounts::Mount;
use crate::programs::{run_tolerating, wait_for};
use crate::sysfs::{Disk, KernelSession};

const NAME_FILE: &str = "/etc/iscsi/initiatorname.iscsi";
const EXIT_SESSION_EXISTS: i32 = 15;
const EXIT_NO_OBJECTS: i32 = 21;
const RESCAN_INTERVAL: Duration = Duration::from_secs(2);
/// How long a disk that fails I/O is expected to be replaced. After that, the cause may be another node's reservation.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(6);

/// Whether this may be the disk of an earlier mapping, which Plinth's initiator has yet to replace.
fn may_be_stale(disk: &Disk) -> bool {
    !disk.is_kernel_iscsi() && fs::File::open(disk.path()).and_then(|device| device.sync_all()).is_err()
}

pub struct Initiator {
    root: Root,
    command: String,
    /// Held while records and sessions change.
    changes: Mutex<()>,
}

impl Initiator {
    pub fn new(root: &Root, command: &str) -> Initiator {
        Initiator { root: root.clone(), command: command.to_owned(), changes: Mutex::default() }
    }

    pub fn name(&self) -> anyhow::Result<String> {
        let advice = || {
            format!(
                "cannot read an InitiatorName from {NAME_FILE}; install and start an iSCSI initiator on this node"
            )
        };

        let text = fs::read_to_string(self.root.join(NAME_FILE)).with_context(advice)?;
        let name = text
            .trim_start_matches('\u{feff}')
            .lines()
            .rev()
            .find_map(|line| line.trim().strip_prefix("InitiatorName="));

        Ok(name.with_context(advice)?.trim().to_ascii_lowercase())
    }

    fn iscsiadm(&self, arguments: &[&str], tolerated: Option<i32>) -> CsiResult<bool> {
        run_tolerating(
            &Vec::from_iter(self.command.split_whitespace().chain(arguments.iter().copied())),
            tolerated,
        )
    }

    fn run_on_node_record(
        &self,
        address: &LunAddress,
        arguments: &[&str],
        tolerated: Option<i32>,
    ) -> CsiResult<bool> {
        self.iscsiadm(
            &[&["-m", "node", "-T", &address.target, "-p", &address.portal], arguments].concat(),
            tolerated,
        )
    }

    fn log_in(&self, address: &LunAddress, secrets: &StringMap) -> CsiResult<()> {
        let _guard = lock(&self.changes);
        let node = |arguments: &[&str], tolerated| self.run_on_node_record(address, arguments, tolerated);
        if !node(&[], Some(EXIT_NO_OBJECTS))? {
            node(&["-o", "new"], None)?;
            node(&["-o", "update", "-n", "node.session.scan", "-v", "manual"], None)?;
        }

        // Without a secret, the record keeps the one that an administrator has stored.
        if let Some((user, secret)) = address.chap_user.as_deref().zip(secrets.get(CHAP_SECRET)) {
            for (name, value) in [("authmethod", "CHAP"), ("username", user), ("password", secret)] {
                node(&["-o", "update", "-n", &format!("node.session.auth.{name}"), "-v", value], None)?;
            }
        }

        node(&["--login"], Some(EXIT_SESSION_EXISTS)).map(drop)
    }

    fn scan(&self, address: &LunAddress) -> CsiResult<()> {
        // Plinth's user-space initiator removes the disks of unmapped volumes itself, so it may scan everything.
        let sessions = KernelSession::to_target(&address.target)?;
        if sessions.is_empty() {
            return self.run_on_node_record(address, &["--rescan"], None).map(drop);
        }

        let paths = Disk::of_lun(&address.id)?;
        paths.iter().try_for_each(Disk::refresh)?;

        match sessions.iter().find(|session| session.is_logged_in()) {
            Some(session) if paths.is_empty() => session.scan(address.id.lun),
            _ => Ok(()),
        }
    }

    /// Finds a disk by its links. After a volume has moved to another LUN, its WWN leads to the old disk until that one is idle.
    fn linked_disk(&self, id: &LunId) -> Option<Disk> {
        let by_id = || Disk::at(&self.root.join(format!("/dev/disk/by-id/wwn-0x{}", id.wwn))).ok();
        let disk = by_id()?;
        let suffix = format!("-lun-{}", id.lun);
        let entries = fs::read_dir(self.root.join("/dev/disk/by-path")).into_iter().flatten().flatten();
        let mut links = Vec::from_iter(entries.map(|entry| entry.path()));

        links.retain(|link| Disk::at(link).is_ok_and(|found| found == disk));

        // A disk has no by-path link if the LUN's previous disk still had that name.
        let is_lun = links.is_empty() || links.iter().any(|link| link.to_string_lossy().ends_with(&suffix));

        // It also has none if it was removed during this search. Its by-id link is removed first.
        by_id().filter(|current| is_lun && *current == disk)
    }

    /// Finds a volume's disk. For the kernel's disks, udev's links are not used, because they can outlive a mapping.
    pub fn find(&self, id: &LunId) -> CsiResult<Option<Disk>> {
        let disk = Disk::of_lun(id)?.pop();
        let disk = disk.or_else(|| self.linked_disk(id).filter(|disk| !disk.is_kernel_iscsi()));

        Ok(disk.filter(Disk::is_ready))
    }

    pub fn is_disk_of(&self, disk: &Disk, id: &LunId) -> CsiResult<bool> {
        let paths = disk.paths()?;
        if paths.is_empty() {
            return Ok(self.linked_disk(id).as_ref() == Some(disk));
        }

        Ok(paths.iter().all(|path| path.is_lun(id)))
    }

    pub fn attach(&self, address: &LunAddress, secrets: &StringMap) -> CsiResult<Disk> {
        self.log_in(address, secrets)?;
        self.scan(address)?;
        let start = Instant::now();
        let mut last_scan = start;

        let disk = wait_for(&format!("LUN {} of {}", address.id.lun, address.target), || {
            // A scan skips the LUN while its session recovers, or while the volume's old disk has commands in flight.
            if last_scan.elapsed() >= RESCAN_INTERVAL {
                self.scan(address)?;
                last_scan = Instant::now();
            }

            let disk = self.find(&address.id)?;
            Ok(disk.filter(|disk| start.elapsed() >= REPLACEMENT_TIMEOUT || !may_be_stale(disk)))
        })?;

        if !disk.holders()?.is_empty() {
            return Err(Status::failed_precondition(format!(
                "multipathd or LVM has claimed {}; exclude the pool's disks from it",
                disk.path()
            )));
        }

        Ok(disk)
    }

    /// Removes the kernel's disks for a LUN, unless the volume is also staged elsewhere.
    pub fn detach(&self, id: &LunId) -> CsiResult<()> {
        for path in Disk::of_lun(id)? {
            if Mount::of_disk(&path)?.is_none() {
                path.remove()?;
            }
        }
        Ok(())
    }

    /// Waits until a disk has at least `bytes`, and returns its size.
    pub fn grow(&self, disk: &Disk, bytes: i64) -> CsiResult<i64> {
        let paths = disk.paths()?;
        paths.iter().try_for_each(Disk::refresh)?;
        if paths.is_empty() {
            self.iscsiadm(&["-m", "session", "--rescan"], None)?;
        }

        wait_for(&format!("{} to grow to {bytes} bytes", disk.path()), || {
            Ok(Some(disk.size_bytes()?).filter(|size| *size >= bytes))
        })
    }
}
