//! The syntax of a command: its operands and options.

use super::table::{OPTIONS, Opt};

/// An lvm2 command.
pub struct LvmCommand {
    /// The command's name, such as `pvs`.
    pub name: &'static str,
    /// A one-line description.
    pub description: &'static str,
    /// The usage synopsis. `|` separates forms of the command, and `/` separates alternative words.
    pub operands: &'static str,
    /// The minimum number of operands.
    pub min_operands: usize,
    /// The keys of the command's options, in addition to [`COMMON_OPTIONS`].
    pub options: &'static str,
}

/// Options that all commands have.
pub const COMMON_OPTIONS: &str = "commandprofile config debug devices devicesfile driverloaded help ignoreskippedcluster journal lockopt longhelp \
                          nohints nolocking profile quiet select test units verbose version yes";

impl LvmCommand {
    /// Whether the command has a single form, which is then shown after a syntax error.
    pub fn has_single_form(&self) -> bool {
        !self.operands.contains('|') && !self.operands.starts_with('[') && self.min_operands > 0
    }

    /// Returns the command's own options and the common options.
    pub fn all_options(&self) -> impl Iterator<Item = &'static Opt> {
        let names = self.options.split_whitespace().chain(COMMON_OPTIONS.split_whitespace());
        names.filter_map(|name| OPTIONS.iter().find(|opt| opt.key == name))
    }
}
