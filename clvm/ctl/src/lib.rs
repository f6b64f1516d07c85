//! The lvm2 commands (`pvs`, `vgcreate`, `lvcreate` and the others), with lvm2's options, output and exit codes.
//!
//! ```text
//!   arguments ─▶ options ─▶ CommandSession ─▶ Inventory: devices, VGs, active volumes
//!                                               │  clvm/volume plans the changed VG
//!                                               ▼
//!                                 change: through the node daemon, or directly on the devices
//! ```
//!
//! | module | purpose |
//! |---|---|
//! | [`commands`], [`options`] | the command and option tables, which drive parsing, validation and help |
//! | `session`, `device_selection`, `inventory` | a command's context and its view of the system |
//! | `locks`, `vg_commit` | locking and committing changes |
//! | `report` | reports, with a table of fields |
//! | `pv`, `vg`, `lv`, `misc` | the commands |
//!
//! Each command is a function that takes its arguments, starting with the program name, and returns an exit code. The multi-call
//! binary calls it.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod activate;
mod commands;
mod daemon;
mod device_selection;
#[cfg(test)]
mod disk_tests;
mod inaccessible_vgs;
mod inventory;
mod locks;
mod lv;
mod misc;
mod operands;
mod options;
mod pv;
mod report;
mod session;
#[cfg(test)]
mod tests;
mod units;
mod vg;
mod vg_commit;

use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::sync::Arc;

use clvm_store::Device;
use session::{CommandError, CommandSession};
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
    vgcfgbackup vgcfgrestore vgchange vgck vgcreate vgdisplay vgexport vgextend vgimport vgreduce vgremove vgrename vgs vgscan
}

/// Runs `lvm`.
pub fn lvm(args: &[OsString]) -> i32 {
    Terminal::run("lvm", args, misc::shell::lvm)
}

/// Runs `plinth dmsetup`.
pub fn dmsetup(args: &[OsString]) -> i32 {
    Terminal::run("dmsetup", args, misc::dmsetup::run)
}

/// The names of all commands.
pub fn names() -> impl Iterator<Item = &'static str> {
    commands::COMMANDS.iter().map(|command| command.name)
}

/// A function that opens a host's files and kernel block devices.
pub type OpenDeviceFn = dyn Fn(&Path) -> io::Result<Arc<dyn Device>>;

/// Runs the command that the first argument names.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    run_on(&clvm_store::open, args, t)
}

/// Runs a command like `run`, but opens devices with `open`.
pub fn run_on(open: &OpenDeviceFn, args: &[String], t: &mut Terminal<'_>) -> i32 {
    let Some(command) = commands::find(&args[0]) else {
        t.complain("  No such command.  Try 'lvm help'.\n");
        return 2;
    };
    let Some(given) = options::read(command, args, t) else { return 3 };
    if given.has_any(&["help", "longhelp"]) {
        t.print(&options::help(command));
        return 0;
    }
    if given.has("version") {
        t.print(&misc::version(false));
        return 0;
    }
    let few = given.operands.len() < command.least && !given.has("select");
    let done = CommandSession::new(command, given, args, t, open).and_then(|mut session| {
        let done = if few {
            Err(session.syntax())
        } else {
            session.canonicalize_disk_names().and_then(|()| (command.run)(&mut session))
        };
        session.leave_stale_lockspaces();
        let done = done.map_err(|fail| session.print_failure(fail));
        session.print_deferred_warnings();
        done
    });
    match done {
        Ok(()) => 0,
        Err(CommandError { code, lines }) => {
            // Errors from reading the settings have not been printed yet.
            lines.iter().for_each(|line| t.complain(&format!("  {line}\n")));
            code
        }
    }
}

/// Implements `lvm systemid` and `lvm tags`, which print one line derived from the host's settings.
fn from_host_settings(
    args: &[String],
    t: &mut Terminal<'_>,
    line: fn(&CommandSession<'_, '_>) -> String,
) -> i32 {
    let Some(command) = commands::find("vgs") else { return 5 };
    let Some(given) = options::read(command, args, t) else { return 3 };
    let said = CommandSession::new(command, given, args, t, &clvm_store::open).map(|mut session| {
        let line = line(&session);
        if !line.is_empty() {
            session.say(&line);
        }
    });
    let Err(CommandError { code, lines }) = said else { return 0 };
    lines.iter().for_each(|line| t.complain(&format!("  {line}\n")));
    code
}
