//! Command-line handling. One option table for all commands drives parsing, validation and help.

mod argument_type;
mod command;
mod create_kind;
mod help;
mod metadata_changes;
pub mod modes;
mod parse;
mod table;
mod values;

pub use argument_type::ArgumentType;
pub use command::LvmCommand;
pub use create_kind::VolumeKind;
pub use help::help;
pub use metadata_changes::{
    VG_METADATA_OPTIONS, changes_lv_metadata, changes_vg_metadata, converts_to_pool, converts_to_thin,
};
#[cfg(test)]
pub use parse::READS;
pub use parse::{ParsedArgs, read};
pub use table::{OPTIONS, Opt, OptionSupport};
pub use values::{ValueSign, extents, number, size};
