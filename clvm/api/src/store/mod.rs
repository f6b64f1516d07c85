//! The volume groups of a host: which devices are scanned, what they contain, and how a change is written to all of them.
//!
//! ```text
//!   lvm.conf ─▶ discovery ─▶ open ─▶ scanner ─▶ ScanResult: devices, PVs, VGs
//!                                                  │  a change, made with clvm/formats/src/volume under the VG lock
//!                                                  ▼
//!                                backup ─▶ commit ─▶ all devices ─▶ backup
//! ```
//!
//! | part | purpose |
//! |---|---|
//! | [`Device`] | I/O to a file, a kernel device, or a device that the caller supplies |
//! | [`conf`], [`filter`], [`discovery`] | lvm.conf, and the devices that it selects for scanning |
//! | [`identity`], [`devices_file`] | which disk a path refers to, and whether it may be used |
//! | [`device_mapper`] | volumes that are active in the kernel's device-mapper |
//! | [`zeroing`] | zeroes the start of new metadata volumes |
//! | [`inactive_lv`] | reads and writes an inactive LV on its PVs |
//! | [`scanner`] | scans devices, each with a timeout |
//! | [`system_id`] | which host owns a VG |
//! | [`lock`] | host-local VG locks |
//! | [`commit`] | writes a change, for commands and for the node daemon |
//! | [`backup`] | metadata backups and archives |
//! | [`pv`], [`signatures`] | PV labels, and the signatures of other formats |

pub mod autoactivation;
pub mod backup;
pub mod commit;
pub mod conf;
mod contested_pvs;
mod device;
pub mod device_mapper;
pub mod devices_file;
pub mod discovery;
pub mod filter;
pub mod identity;
pub mod inactive_lv;
pub mod lock;
pub mod pv;
pub mod scanner;
pub mod signatures;
pub mod system_id;
#[cfg(test)]
mod tests;
pub mod volume_lists;
pub mod zeroing;

pub use conf::LvmConf;
pub use device::{Device, FileDevice, is_used, open};
pub use identity::DiskIdentity;
pub use scanner::{ScanResult, scan_selected};
