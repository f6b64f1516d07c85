//! Health probes for attachments whose device was removed, or whose file was deleted or replaced.

use std::collections::BTreeMap;
use std::io;
use std::ops::ControlFlow;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::sync::Weak;
use std::time::Duration;

use base::shell_command;
use base::text::escape_unprintable;
use runtime::health::{self, FailureScope, Probe, ProbeSubject};
use runtime::task::Worker;

use super::AttachmentManager;
use crate::Attachment;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The device and inode numbers of a file, or the number of a block device.
pub fn file_identity(path: &str) -> Option<(u64, u64)> {
    let metadata = std::fs::metadata(path).ok()?;
    Some(if metadata.file_type().is_block_device() {
        (metadata.rdev(), 0)
    } else {
        (metadata.dev(), metadata.ino())
    })
}

fn failed_probe(name: String, device: &str, failure: String) -> Probe {
    let scope = FailureScope::Device(device.to_owned());
    let probe = Probe::new(ProbeSubject { name, scope, stall_timeout: Duration::MAX, remedy: String::new() });
    probe.set_failure(Some(failure));
    probe.about(health::StorageId::Device(device.to_owned()))
}

/// The health failure for an attachment whose device has left the registry.
pub fn device_lost_probe(attachment: &Attachment) -> Probe {
    let path = attachment.path.display();
    let name = escape_unprintable(&attachment.name);
    let failure = format!(
        "its users get I/O errors until the device returns; run `{}` to remove the block device",
        shell_command!("plinth detach --force {}", path)
    );

    failed_probe(format!("{path} has lost {name}"), &attachment.name, failure)
}

fn file_replaced_probe(path: &str) -> Probe {
    let name = escape_unprintable(path);
    let failure = format!(
        "it was deleted or replaced after it was attached; copy the data that you need from its block device, then run \
         `{}`",
        shell_command!("plinth detach {}", path)
    );

    failed_probe(format!("the attached file {name}"), path, failure)
}

/// Starts checking the paths of attached files, and resuming those that were unreachable. This needs its own thread, because `stat` may hang.
pub fn start_path_checks(manager: Weak<AttachmentManager>) -> io::Result<Worker> {
    let mut failures: BTreeMap<String, Probe> = BTreeMap::new();
    Worker::every("attach-health", CHECK_INTERVAL, move || {
        let Some(manager) = manager.upgrade() else { return ControlFlow::Break(()) };
        manager.resume_deferred_files();

        let mut files = manager.identities();
        drop(manager);

        files.retain(|path, opened| file_identity(path) != Some(*opened));
        failures.retain(|path, _| files.contains_key(path));

        for path in files.into_keys() {
            failures.entry(path).or_insert_with_key(|path| file_replaced_probe(path));
        }

        ControlFlow::Continue(())
    })
}
