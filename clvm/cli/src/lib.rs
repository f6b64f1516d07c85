//! The lvm2 commands (`pvs`, `vgcreate`, `lvcreate` and the others), with lvm2's options, output and exit codes.
//!
//! ```text
//!   arguments ─▶ options ─▶ CommandSession ─▶ Inventory: devices, VGs, active volumes
//!                                               │  clvm/formats/src/volume plans the changed VG
//!                                               ▼
//!                                 commit: through the node daemon, or directly on the devices
//! ```
//!
//! | module | purpose |
//! |---|---|
//! | [`commands`], [`options`] | the command and option tables, which drive parsing, validation and help |
//! | `dispatch`, `validate` | running a command line, and rejecting options that the command would ignore |
//! | `session`, `device_selection`, `devices_file`, `inventory` | a command's context and its view of the system |
//! | `locks`, `vg_commit`, `metadata_areas` | locking and committing changes |
//! | `report`, `findings` | reports, with a table of fields, and their warnings |
//! | `pv`, `vg`, `lv`, `host_commands`, `shell` | the commands |
//!
//! Each command is a function that takes its arguments, starting with the program name, and returns an exit code. The multi-call
//! binary calls it.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod activate;
mod activation_options;
pub mod admin;
mod commands;
mod daemon;
mod default_mirror_type;
mod default_vg;
mod device_selection;
mod devices_file;
#[cfg(test)]
mod disk_tests;
mod dispatch;
mod error;
mod escaping;
mod findings;
mod host_commands;
mod inaccessible_vgs;
mod inventory;
mod locks;
mod lv;
mod metadata_areas;
mod operands;
mod options;
mod pv;
mod report;
mod report_row;
mod session;
mod shell;
#[cfg(test)]
mod tests;
mod unfinished_transfers;
mod units;
mod validate;
mod vg;
mod vg_commit;

use std::ffi::OsString;

pub use dispatch::{run, run_on};
pub use session::OpenDeviceFn;
use tool::Terminal;

macro_rules! commands {
    ($($name:ident)*) => {
        $(
            #[doc = concat!("`", stringify!($name), "`")]
            pub fn $name(args: &[OsString]) -> i32 {
                Terminal::run(stringify!($name), args, run)
            }
        )*
    };
}

commands! {
    lvchange lvconvert lvcreate lvdisplay lvextend lvmconf lvmconfig lvmdevices lvreduce lvremove lvrename lvresize lvs lvscan
    pvchange pvck pvcreate pvdisplay pvmove pvremove pvresize pvs pvscan
    vgcfgbackup vgcfgrestore vgchange vgck vgcreate vgdisplay vgexport vgextend vgimport vgimportclone
    vgimportdevices vgmerge vgmknodes vgreduce vgremove vgrename vgs vgscan vgsplit
}

/// Runs `lvm`.
pub fn lvm(args: &[OsString]) -> i32 {
    Terminal::run("lvm", args, shell::lvm)
}

/// Runs `plinth dmsetup`.
pub fn dmsetup(args: &[OsString]) -> i32 {
    Terminal::run("dmsetup", args, host_commands::dmsetup::run)
}

/// The names of all commands.
pub fn names() -> impl Iterator<Item = &'static str> {
    commands::COMMANDS.iter().map(|command| command.name)
}
