//! Commands that apply to the host as a whole: `lvmconf`, `lvmconfig`, `lvmdevices`, `dmsetup` and the `lvm` shell.

pub mod dmsetup;
pub mod lvmconf;
pub mod lvmconfig;
pub mod shell;

use crate::session::{CommandResult, CommandSession};

/// `lvmdevices`
pub fn lvmdevices(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let options = ["adddev", "deldev", "addpvid", "delpvid", "update", "check"];
    if session.args.has_any(&options) {
        let message = "Cannot check or edit the devices file with this command. Use devices/filter and global_filter in lvm.conf to select \
                 devices.";
        return Err(crate::session::CommandError::failed(message));
    }
    let inventory = session.scan_inventory()?;
    for (device, found) in inventory.scan.devices.iter().zip(&inventory.scan.pvs) {
        let Some(found) = found else { continue };
        let name = device.name();
        session.print_message(&format!(
            "Device {name} IDTYPE=devname IDNAME={name} DEVNAME={name} PVID={}",
            undashed_uuid(found.label.uuid)
        ));
    }
    Ok(())
}

fn undashed_uuid(uuid: clvm_metadata::Uuid) -> String {
    String::from_utf8_lossy(uuid.as_bytes()).into_owned()
}

/// Returns the version text: the lvm2 version that is emulated, and Plinth's own.
pub fn version(has_library: bool) -> String {
    let library = if has_library { "  Library version: 1.02.187 (2022-11-10)\n" } else { "" };
    let plinth_version = env!("CARGO_PKG_VERSION");
    format!(
        "  LVM version:     {}\n{library}  Configuration:   Plinth {plinth_version}, without device-mapper\n",
        crate::session::LVM2_VERSION
    )
}
