//! Commands that apply to the host as a whole: `lvmconf`, `lvmconfig`, `lvmdevices` and `dmsetup`.

pub mod dmsetup;
pub mod lvmconf;
pub mod lvmconfig;
pub mod lvmdevices;

/// Returns the version text: the lvm2 version that is emulated, and Plinth's own.
pub fn version(has_library: bool) -> String {
    let library = if has_library { "  Library version: 1.02.187 (2022-11-10)\n" } else { "" };
    let plinth_version = env!("CARGO_PKG_VERSION");
    format!(
        "  LVM version:     {}\n{library}  Configuration:   Plinth {plinth_version}, without device-mapper\n",
        crate::session::LVM2_VERSION
    )
}
