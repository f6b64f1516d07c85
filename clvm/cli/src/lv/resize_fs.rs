//! `--resizefs`: resizes the file system along with its volume, by running the file system's own tools on the volume's block
//! device.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use attach::api::{Attach, AttachRequest, Detach, DetachRequest, ListAttachments};
use clvm_engine::api::{self, ActivateRequest, ClusterActivation};
use clvm_formats::metadata::{LogicalVolume, VolumeGroup};

use crate::error::{CommandError, CommandResult};
use crate::inventory::Inventory;
use crate::session::CommandSession;

/// How long to wait for the kernel to see a volume's new size.
const NEW_SIZE_TIMEOUT: Duration = Duration::from_secs(20);
const SIZE_POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileSystemKind {
    Ext,
    Xfs,
}

/// The file system on an active volume. If the block device was attached for the resize, dropping this detaches it.
pub struct ResizableFs {
    kind: FileSystemKind,
    /// The volume's device name in the daemon.
    name: String,
    /// The path of the volume's kernel block device.
    device: PathBuf,
    /// The mount point, if the file system is mounted.
    mount_point: Option<PathBuf>,
    /// Skip the file system check before resizing.
    skips_fsck: bool,
    /// The root directory of the daemon that must detach the volume. Set only if the volume was attached just for this resize.
    temp_attachment_root: Option<base::Root>,
    /// Keeps the volume activated exclusively until the file system's tools have finished.
    exclusive: Option<ExclusiveActivation>,
}

/// Exclusive activation of a volume in a shared VG. Dropping it restores shared activation.
struct ExclusiveActivation {
    root: base::Root,
    restore: Option<ActivateRequest>,
}

impl ExclusiveActivation {
    /// Fails if another node has the volume active, because that node may have the file system mounted.
    fn acquire(
        session: &CommandSession<'_, '_>,
        inventory: &Inventory,
        group: &VolumeGroup,
        lv: &LogicalVolume,
    ) -> CommandResult<Self> {
        let request = |cluster_activation| {
            crate::activate::build_request(
                session,
                inventory,
                group,
                std::slice::from_ref(&lv.name),
                cluster_activation,
            )
        };

        inventory.states.daemon.request::<api::Activate>(&request(ClusterActivation::Exclusive)).map_err(
            |e| {
                let advice = "Resize it where it is mounted, or deactivate the volume on the other nodes.";
                CommandError {
                    code: 5,
                    lines: vec![format!("Cannot resize the file system: {e}"), advice.to_owned()],
                }
            },
        )?;

        let was_shared = inventory.states.active(lv).is_some_and(|active| active.is_shared);
        Ok(ExclusiveActivation {
            root: session.t.root.clone(),
            restore: was_shared.then(|| request(ClusterActivation::Local)),
        })
    }
}

impl Drop for ExclusiveActivation {
    fn drop(&mut self) {
        if let Some(request) = &self.restore {
            // If this fails, the volume stays exclusive, and a node that tries to activate it is told which node has it.
            let _ = tool::request::<api::Activate>(&self.root, request, tool::LONG_REQUEST_TIMEOUT);
        }
    }
}

impl Drop for ResizableFs {
    fn drop(&mut self) {
        if let Some(root) = &self.temp_attachment_root {
            // If this fails, `plinth status` shows the leftover attachment.
            let _ = tool::request::<Detach>(
                root,
                &DetachRequest { name: self.name.clone(), force: false },
                tool::LONG_REQUEST_TIMEOUT,
            );
        }
    }
}

fn failed(subject: &str, reason: impl Display) -> CommandError {
    CommandError::failed(format!("{subject}: {reason}"))
}

/// Runs a program whose output goes directly to the user. `success_codes` lists the exit codes that mean success.
fn run_program(program: &str, arguments: &[&str], success_codes: &[i32]) -> CommandResult {
    let status = Command::new(program).args(arguments).stdin(Stdio::null()).status();
    match status {
        Ok(status) if status.code().is_some_and(|code| success_codes.contains(&code)) => Ok(()),
        Ok(status) => Err(failed(&format!("{program} {}", arguments.join(" ")), status)),
        Err(e) => Err(failed(program, format!("{e}. This program is required to resize the file system."))),
    }
}

/// Detects the file system type with blkid(8).
fn detect_file_system(device: &Path, path: &str) -> CommandResult<FileSystemKind> {
    let found = Command::new("blkid").args(["-p", "-o", "value", "-s", "TYPE"]).arg(device).output();
    let found = found.map_err(|e| failed("blkid", e))?;
    match String::from_utf8_lossy(&found.stdout).trim() {
        "ext2" | "ext3" | "ext4" => Ok(FileSystemKind::Ext),
        "xfs" => Ok(FileSystemKind::Xfs),
        "" => Err(CommandError::failed(format!("No file system found on {path}. Omit --resizefs."))),
        other => Err(CommandError::failed(format!(
            "Cannot resize {other} on {path}: only ext2, ext3, ext4 and XFS are supported."
        ))),
    }
}

/// Finds a device's mount point in text in proc_pid_mounts(5) format.
fn find_mount_point(mounts: &str, device: &Path) -> Option<PathBuf> {
    let line = mounts
        .lines()
        .find(|line| line.split(' ').next().is_some_and(|source| Path::new(source) == device))?;
    let escaped = line.split(' ').nth(1)?;

    Some(
        escaped
            .replace("\\040", " ")
            .replace("\\011", "\t")
            .replace("\\012", "\n")
            .replace("\\134", "\\")
            .into(),
    )
}

impl ResizableFs {
    /// Finds the file system on a volume. Attaches the volume as a block device if necessary.
    ///
    /// # Errors
    /// The volume has no resizable file system, or is not active.
    pub fn of(
        session: &CommandSession<'_, '_>,
        inventory: &Inventory,
        group: &VolumeGroup,
        lv: &LogicalVolume,
    ) -> CommandResult<ResizableFs> {
        let path = format!("{}/{}", group.name, lv.name);
        if inventory.states.active(lv).is_none() {
            return Err(CommandError::failed(format!(
                "Logical volume {path} must be activated before resizing filesystem."
            )));
        }

        let t = &session.t;
        let name = format!("/dev/{path}");
        let attachments = tool::request::<ListAttachments>(&t.root, &(), tool::SHORT_REQUEST_TIMEOUT)?;
        let existing = attachments.into_iter().find(|attached| attached.name == name);
        let is_temporary = existing.is_none();

        let attached = match existing {
            Some(attached) => attached,
            None => tool::request::<Attach>(
                &t.root,
                &AttachRequest { name: name.clone(), ..AttachRequest::default() },
                tool::LONG_REQUEST_TIMEOUT,
            )?,
        };

        let mounts =
            std::fs::read_to_string("/proc/self/mounts").map_err(|e| failed("/proc/self/mounts", e))?;
        let mut file_system = ResizableFs {
            kind: FileSystemKind::Ext,
            name,
            mount_point: find_mount_point(&mounts, &attached.path),
            device: attached.path,
            skips_fsck: session.args.has("nofsck"),
            temp_attachment_root: is_temporary.then(|| t.root.clone()),
            exclusive: None,
        };

        // e2fsck and an offline resize need exclusive use of the volume. An idle attachment is not a user.
        let users = inventory.states.active(lv).map_or(&[][..], |active| &active.users[..]);
        if file_system.mount_point.is_none() && !users.is_empty() {
            return Err(CommandError::failed(format!(
                "Cannot resize the file system of {path}, which is in use: {}. Resize it where it is mounted.",
                users.join(", ")
            )));
        }

        file_system.kind = detect_file_system(&file_system.device, &path)?;
        match (session.args.value("fsmode"), &file_system.mount_point) {
            (Some("offline"), Some(mount_point)) => {
                return Err(CommandError::failed(format!(
                    "{path} is mounted at {}. Unmount it to resize it with --fsmode offline.",
                    mount_point.display()
                )));
            }
            (Some(mode @ ("nochange" | "offline")), None) if file_system.kind == FileSystemKind::Xfs => {
                return Err(CommandError::failed(format!(
                    "XFS on {path} must be mounted to resize it, which --fsmode {mode} does not allow."
                )));
            }
            _ => {}
        }

        if file_system.mount_point.is_none() && clvm_engine::is_clustered(group) {
            file_system.exclusive = Some(ExclusiveActivation::acquire(session, inventory, group, lv)?);
        }

        Ok(file_system)
    }

    fn device(&self) -> &str {
        self.device.to_str().unwrap_or_default()
    }

    /// Runs e2fsck, which an unmounted ext file system needs before a resize.
    fn run_fsck(&self) -> CommandResult {
        if self.skips_fsck || self.mount_point.is_some() {
            return Ok(());
        }
        // Exit code 1 means that errors were corrected.
        run_program("e2fsck", &["-f", "-p", self.device()], &[0, 1])
    }

    /// Checks that the file system can shrink. Call this before changing anything.
    ///
    /// # Errors
    /// The file system is XFS, or is mounted.
    pub fn check_shrinkable(&self) -> CommandResult {
        match (self.kind, &self.mount_point) {
            (FileSystemKind::Xfs, _) => {
                Err(CommandError::failed(format!("Cannot reduce {}: XFS cannot be shrunk.", self.name)))
            }
            (FileSystemKind::Ext, Some(mount_point)) => {
                let mount_point = mount_point.display();
                Err(CommandError::failed(format!(
                    "Cannot reduce {} while it is mounted at {mount_point}. Unmount it to shrink the ext file system.",
                    self.name
                )))
            }
            (FileSystemKind::Ext, None) => Ok(()),
        }
    }

    /// Shrinks the file system to fit in `sectors`.
    ///
    /// # Errors
    /// Its contents do not fit.
    pub fn shrink(&self, sectors: u64) -> CommandResult {
        self.check_shrinkable()?;
        self.run_fsck()?;
        run_program("resize2fs", &[self.device(), &format!("{}K", sectors / 2)], &[0])
    }

    /// Grows the file system to fill the volume, whose new size is `sectors`.
    ///
    /// # Errors
    /// The volume has grown, but its file system has not.
    pub fn grow(&self, sectors: u64) -> CommandResult {
        self.wait_for_device_size(sectors)?;
        match (self.kind, &self.mount_point) {
            (FileSystemKind::Ext, _) => {
                self.run_fsck()?;
                run_program("resize2fs", &[self.device()], &[0])
            }
            (FileSystemKind::Xfs, Some(mount_point)) => {
                run_program("xfs_growfs", &[mount_point.to_str().unwrap_or_default()], &[0])
            }
            (FileSystemKind::Xfs, None) => self.grow_unmounted(),
        }
    }

    /// Mounts an XFS file system temporarily, because XFS can grow only while mounted.
    fn grow_unmounted(&self) -> CommandResult {
        let directory = std::env::temp_dir().join(format!("plinth-resize.{}", std::process::id()));
        std::fs::create_dir(&directory).map_err(|e| failed(&directory.display().to_string(), e))?;

        let mount_point = directory.to_str().unwrap_or_default();
        let result = run_program("mount", &["-t", "xfs", self.device(), mount_point], &[0]).and_then(|()| {
            let grown = run_program("xfs_growfs", &[mount_point], &[0]);
            run_program("umount", &[mount_point], &[0]).and(grown)
        });

        // This fails, leaving the directory, if the file system is still mounted.
        let _ = std::fs::remove_dir(&directory);
        result
    }

    /// Waits for the block device to reach the volume's new size, which takes a moment.
    fn wait_for_device_size(&self, sectors: u64) -> CommandResult {
        let size =
            Path::new("/sys/class/block").join(self.device.file_name().unwrap_or_default()).join("size");
        let deadline = Instant::now() + NEW_SIZE_TIMEOUT;

        loop {
            let text = std::fs::read_to_string(&size).map_err(|e| failed(&size.display().to_string(), e))?;
            if text.trim().parse::<u64>().is_ok_and(|now| now >= sectors) {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(failed(self.device(), "timed out waiting for the kernel to see the new size"));
            }

            std::thread::sleep(SIZE_POLL_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_point_is_found_by_device() {
        let mounts = "/dev/loop1 /a ext4 rw 0 0\n/dev/loop10 /mnt/my\\040disk xfs rw 0 0\n";
        let of = |device: &str| find_mount_point(mounts, Path::new(device));
        assert_eq!(of("/dev/loop10"), Some("/mnt/my disk".into()));
        assert_eq!([of("/dev/loop1"), of("/dev/loop")], [Some("/a".into()), None]);
    }
}
