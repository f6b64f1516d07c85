//! The start of a new volume: zeroes, and no signature of what was there before.

use clvm_engine::api;
use clvm_metadata::VolumeGroup;
use clvm_store::Device;
use clvm_store::signatures;

use crate::daemon::{Daemon, Registered};
use crate::session::{Done, Fail, Session};
use crate::world::World;

/// Bytes that are zeroed.
const ZEROES: usize = 4096;

/// Wipes a volume that was activated just now.
///
/// # Errors
/// The user wants to keep what is there, or it cannot be written.
pub fn wipe(
    session: &mut Session<'_, '_>,
    world: &World,
    group: &VolumeGroup,
    name: &str,
    has_signatures: bool,
) -> Done {
    let Daemon::Runs(root) = &world.states.daemon else { return Ok(()) };
    let path = format!("/dev/{}/{name}", group.name);
    let size = group.lv(name).map_or(0, |lv| u64::from(lv.extents()) * u64::from(group.extent_size) * 512);
    let (passed_over, is_below) = (None, false);
    let device =
        api::Device { name: path.clone(), size_bytes: size, block_bytes: 512, passed_over, is_below };
    let device = Registered { device, root: root.clone() };
    let failed = |e: std::io::Error| Fail::failed(format!("Failed to wipe start of new LV {path}: {e}"));
    if has_signatures {
        let found = signatures::find(&device).map_err(failed)?;
        for signature in &found {
            let signs =
                format!("{} signature detected on {path} at offset {}", signature.name, signature.offset);
            if !session.is_sure(&format!("WARNING: {signs}. Wipe it? [y/n]: ")) {
                let words = format!("Aborted wiping of {}.", signature.name);
                return Err(Fail {
                    code: 5,
                    lines: vec![words, "Aborting. Failed to wipe start of new LV.".to_owned()],
                });
            }
            session.say(&format!("Wiping {} signature on {path}.", signature.name));
        }
        signatures::wipe(&device, &found).map_err(failed)?;
    }
    let zeroes = vec![0; ZEROES.min(usize::try_from(size).unwrap_or(ZEROES))];
    device.write(0, &zeroes).and_then(|()| device.flush()).map_err(failed)
}
