//! Commands that do not operate on volumes: settings, versions, and `lvm` itself.

pub mod config;
pub mod dmsetup;
pub mod lvmconf;
pub mod shell;

use crate::session::{CommandResult, CommandSession};

/// `lvmdevices`
pub fn devices(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let options = ["adddev", "deldev", "addpvid", "delpvid", "update", "check"];
    if session.given.has_any(&options) {
        let words = "There is no devices file here: devices/filter and global_filter of lvm.conf say which devices are looked at.";
        return Err(crate::session::CommandError::failed(words));
    }
    let world = session.look()?;
    for (device, found) in world.looked.devices.iter().zip(&world.looked.found) {
        let Some(found) = found else { continue };
        let name = device.name();
        session.say(&format!(
            "Device {name} IDTYPE=devname IDNAME={name} DEVNAME={name} PVID={}",
            plain(found.label.uuid)
        ));
    }
    Ok(())
}

fn plain(uuid: clvm_metadata::Uuid) -> String {
    String::from_utf8_lossy(uuid.as_bytes()).into_owned()
}

/// Returns the version text: the lvm2 version that is emulated, and Plinth's own.
pub fn version(has_library: bool) -> String {
    let library = if has_library { "  Library version: 1.02.187 (2022-11-10)\n" } else { "" };
    let own = env!("CARGO_PKG_VERSION");
    format!(
        "  LVM version:     {}\n{library}  Configuration:   Plinth {own}, without device-mapper\n",
        crate::session::LVM2_VERSION
    )
}
