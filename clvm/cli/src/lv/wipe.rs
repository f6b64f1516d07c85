//! Zeroes the start of a new volume and wipes old signatures.

use clvm_api::store::{Device, signatures};
use clvm_engine::api;
use clvm_formats::metadata::VolumeGroup;

use crate::daemon::{DaemonDevice, DaemonState};
use crate::error::{CommandError, CommandResult};
use crate::inventory::Inventory;
use crate::session::CommandSession;

/// The number of bytes to zero.
const ZEROED_BYTES: usize = 4096;

/// Returns the device of an active volume, or `None` if no node daemon is running or the device's name belongs to another VG.
pub fn active_device(inventory: &Inventory, group: &VolumeGroup, name: &str) -> Option<DaemonDevice> {
    let DaemonState::Running(root) = &inventory.states.daemon else { return None };
    if inventory.states.has_active_namesake(group) {
        return None;
    }

    let size_bytes = u64::from(group.lv(name)?.extents()) * u64::from(group.extent_size) * 512;
    let name = format!("/dev/{}/{name}", group.name);
    let device =
        api::CandidateDevice { name, size_bytes, block_bytes: 512, skip_reason: None, is_underlying: false };

    Some(DaemonDevice { device, root: root.clone() })
}

/// What to erase on a new volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WipeOptions {
    /// `--wipesignatures`
    pub signatures: bool,
    /// `--zero`
    pub zero_start: bool,
}

/// Wipes a volume that has just been activated.
///
/// # Errors
/// The user declines to wipe a signature, or the volume cannot be written.
pub fn wipe(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    name: &str,
    options: WipeOptions,
) -> CommandResult {
    let Some(device) = active_device(inventory, group, name).filter(|_| options != WipeOptions::default())
    else {
        return Ok(());
    };

    let path = device.name();
    let size = device.size_bytes();
    let failed =
        |e: std::io::Error| CommandError::failed(format!("Failed to wipe start of new LV {path}: {e}"));

    if options.signatures {
        let found = signatures::find(&device).map_err(failed)?;
        for signature in &found {
            let detected =
                format!("{} signature detected on {path} at offset {}", signature.name, signature.offset);
            if !session.confirm(&format!("WARNING: {detected}. Wipe it? [y/n]: ")) {
                let message = format!("Aborted wiping of {}.", signature.name);
                return Err(CommandError {
                    code: 5,
                    lines: vec![message, "Aborting. Failed to wipe start of new LV.".to_owned()],
                });
            }

            session.print_message(&format!("Wiping {} signature on {path}.", signature.name));
        }

        signatures::wipe(&device, &found).map_err(failed)?;
    }

    if !options.zero_start {
        return device.flush().map_err(failed);
    }

    let zeroes = vec![0; ZEROED_BYTES.min(usize::try_from(size).unwrap_or(ZEROED_BYTES))];
    device.write(0, &zeroes).and_then(|()| device.flush()).map_err(failed)
}
