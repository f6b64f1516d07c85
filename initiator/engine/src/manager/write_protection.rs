//! Makes block devices follow the write protection of their LUNs at a rescan.
//!
//! The mode of a block device is fixed when it is created. A writable one on a protected LUN cannot even be mounted read-only, because
//! XFS then writes to its log.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use attach::Attachment;
use block::Registry;
use initiator_core::scsi::{Status, cdb, parameter_data};

use crate::api::{DiskView, PathView, Sid};
use crate::manager::node::DiskAttachments;
use crate::{Initiator, RawCommand};

/// How long a LUN may take to report its protection, and its disk to adopt it.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
const CACHING_PAGE: u8 = 0x08;

/// The write protection of one session's disks.
#[derive(Debug, Default)]
pub(crate) struct WriteProtection {
    /// The disks that were protected when they were attached. Any other read-only block device was requested as such.
    pub protected: BTreeSet<String>,
}

/// The WP bit that a path reports now.
fn is_protected(initiator: &Initiator, path: &PathView) -> Option<bool> {
    let cdb = cdb::mode_sense6(CACHING_PAGE, u8::MAX);
    let command = RawCommand { cdb, out: Vec::new(), data_in_len: u8::MAX.into(), limit: REFRESH_TIMEOUT };
    let response =
        initiator.command(path.sid, path.lun, command).ok().filter(|r| r.status == Status::Good)?;

    parameter_data::modes(&response.data, false).map(|modes| modes.write_protected)
}

impl WriteProtection {
    /// Replaces the unused block devices whose mode no longer matches their LUN.
    pub fn follow(
        &mut self,
        (initiator, sid): (&Initiator, Sid),
        disks: &[DiskView],
        registry: &Registry,
        attachments: &dyn DiskAttachments,
    ) {
        let deadline = Instant::now() + REFRESH_TIMEOUT;
        self.protected.retain(|name| disks.iter().any(|disk| disk.device == *name));

        for attachment in attachments.list() {
            let name = &attachment.name;
            let disk = disks.iter().find(|disk| disk.device == *name).zip(registry.get(name));
            let Some((disk, device)) = disk else { continue };

            // A disk rereads its features in the background after a scan.
            let path = disk.paths.iter().find(|path| path.sid == sid && path.is_usable());
            let reported = path.and_then(|path| is_protected(initiator, path));
            while reported == Some(!device.features().read_only) && Instant::now() < deadline {
                std::thread::sleep(POLL_INTERVAL);
            }

            let read_only = device.features().read_only;
            if read_only == attachment.read_only || attachment.read_only && !self.protected.contains(name) {
                continue;
            }

            if let Err(error) = attachments.detach(name, false) {
                tracing::warn!(device = %name, read_only, %error, "the LUN's write protection has changed, but its block device cannot be replaced yet");
                continue;
            }

            attachments.restore(&Attachment { read_only, ..attachment.clone() });
            self.protected.remove(name);
            self.protected.extend(read_only.then(|| name.clone()));
        }
    }
}
