//! The modes of each command, and the options that each mode accepts.
//!
//! A command such as `lvcreate` does different things depending on its options, and most options apply to only some of these
//! modes. An option with [`OptionSupport::Read`](super::OptionSupport::Read) is accepted only if the selected mode lists it. The
//! test `every_accepted_option_is_read` runs each mode with each option that the mode lists, and fails if the command never reads
//! the option.

mod lv;
mod mode;
mod pv_vg_reports;

pub use mode::CommandMode;

use super::parse::ParsedArgs;

/// The modes of a command, in the order in which they are tried.
pub fn of(command: &str) -> impl Iterator<Item = &'static CommandMode> {
    lv::MODES
        .iter()
        .chain(pv_vg_reports::MODES)
        .filter(move |mode| mode.name.split(' ').next() == Some(command))
}

/// The mode of a command line.
pub fn select(command: &str, args: &ParsedArgs) -> Option<&'static CommandMode> {
    of(command).find(|mode| (mode.matches)(args))
}
