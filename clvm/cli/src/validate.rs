//! The check that runs before every command: it rejects each option and setting that the command would otherwise ignore.

use clvm_api::store::conf;

use crate::error::{CommandError, CommandResult};
use crate::options::modes::{self, CommandMode};
use crate::options::{ArgumentType, OPTIONS, Opt, OptionSupport, ParsedArgs, size};
use crate::session::CommandSession;

/// Options whose arguments accumulate. For any other option, a second argument would override the first.
const REPEATABLE: [&str; 8] =
    ["addtag", "config", "configreport", "deltag", "devices", "options", "replace", "sort"];

/// Options that only format the output. If one is repeated, the last argument wins.
const OVERRIDABLE: [&str; 2] = ["separator", "units"];

/// Pairs of options that cannot be combined unless they agree, because a command would honor only one of the two.
const EXCLUSIVE: [(&str, &str); 8] = [
    ("detachprofile", "metadataprofile"),
    ("poolmetadata", "poolmetadatasize"),
    ("alloc", "contiguous"),
    ("exported", "novolumegroup"),
    ("fs", "resizefs"),
    ("lockstart", "lockstop"),
    ("type", "typeconfig"),
    ("colon", "maps"),
];

/// Settings that provide an option's default. Each entry holds the setting, the option, and the unit of the setting's value.
const DEFAULTS: [(&str, &str, &str); 9] = [
    ("activation/error_when_full", "errorwhenfull", ""),
    ("activation/mirror_region_size", "regionsize", "k"),
    ("activation/raid_region_size", "regionsize", "k"),
    ("activation/polling_interval", "interval", ""),
    ("devices/default_data_alignment", "dataalignment", "m"),
    ("devices/data_alignment", "dataalignment", "k"),
    ("global/activation", "driverloaded", ""),
    ("metadata/pvmetadatasize", "metadatasize", "s"),
    ("metadata/stripesize", "stripesize", "k"),
];

/// Checks the command line and the settings, and applies the defaults of lvm.conf.
///
/// # Errors
/// The command would ignore an option, an operand or a setting.
pub fn check_command_line(session: &mut CommandSession<'_, '_>) -> CommandResult {
    #[cfg(test)]
    let reads = crate::options::READS.take();
    crate::default_mirror_type::apply_default_type(session);

    let mode = modes::select(session.command.name, &session.args);

    // Choosing the mode does not count as reading an option.
    #[cfg(test)]
    crate::options::READS.set(reads);

    let mode = mode.ok_or_else(|| session.syntax_error())?;
    for (key, value) in session.args.all() {
        let Some(opt) = OPTIONS.iter().find(|opt| opt.key == *key) else { continue };
        check_option(session, mode, opt, value)?;
    }

    if let Some((one, other)) = find_conflict(&session.args) {
        return Err(session.usage_error(format!("Options --{one} and --{other} cannot be used together.")));
    }
    if let Some(extra) = session.args.operands.get(mode.max_operands) {
        return Err(session.usage_error(format!("Command does not accept argument: {extra}.")));
    }

    check_settings(session, mode.name)?;
    warn_of_ineffective_options(session);
    apply_defaults(session, mode)
}

/// Warns about option values that are not implemented, but that cannot be rejected because earlier releases accepted them.
fn warn_of_ineffective_options(session: &mut CommandSession<'_, '_>) {
    if session.args.has("history") && session.conf.is_on("metadata/record_lvs_history") {
        session.warn("WARNING: Ignoring --history: removed volumes are not listed. See vgcfgrestore --list.");
    }

    // Without the driver, lvm2 only changes the metadata too.
    if session.args.yes_no_value("driverloaded") == Some(false) {
        return;
    }
    if session.args.all().iter().any(|(key, value)| *key == "readahead" && value != "auto") {
        session.warn("WARNING: --readahead is only stored in the metadata. To change the block device, use blockdev --setra.");
    }
    if session.args.yes_no_value("poll") == Some(false) {
        session.warn("WARNING: Ignoring --poll n: the node daemon always continues the moves and merges of active volumes.");
    }
}

fn check_option(
    session: &CommandSession<'_, '_>,
    mode: &CommandMode,
    opt: &Opt,
    value: &str,
) -> CommandResult {
    let typed = format!("--{} {value}", opt.name());
    let typed = typed.trim_end();
    let is_overridden = |(key, other): &(&str, String)| *key == opt.key && !is_same_value(opt, other, value);

    let is_repeatable = REPEATABLE.contains(&opt.key)
        || OVERRIDABLE.contains(&opt.key)
        || !matches!(opt.support, OptionSupport::Read(_))
        || opt.key == "select" && session.args.has_any(&["configreport"]);
    if !is_repeatable && session.args.all().iter().any(is_overridden) {
        return Err(session.usage_error(format!("Option --{} may not be repeated.", opt.name())));
    }

    match opt.support {
        OptionSupport::Advisory(_) | OptionSupport::Ignored(_) => Ok(()),
        OptionSupport::Only(values, _) if values.contains(&value) => Ok(()),
        OptionSupport::Only(_, hint) | OptionSupport::Unsupported(hint) => {
            Err(CommandError::failed(format!("Option {typed} is not supported: {hint}.")))
        }
        OptionSupport::Read(_) if mode.accepts(opt.key, value) => Ok(()),
        OptionSupport::Read(_) => {
            let mut error = session.usage_error(format!("Command does not accept option: {typed}."));
            let detail = match mode.ignored(opt.key) {
                Some(ignored) => format!(
                    "Only --{} {} is supported here: {}.",
                    opt.name(),
                    ignored.values.join("|"),
                    ignored.reason
                ),
                None => format!("It is not supported for: {}.", mode.name),
            };

            error.lines.insert(1, detail);
            Err(error)
        }
    }
}

fn find_conflict(args: &ParsedArgs) -> Option<(&'static str, &'static str)> {
    let agrees = |one| match one {
        "fs" => matches!(args.value("fs"), Some("resize" | "resize_fsadm")),
        "alloc" => args.yes_no_value("contiguous") == Some(args.value("alloc") == Some("contiguous")),
        "type" => args.value("type") == args.value("typeconfig"),
        _ => false,
    };

    EXCLUSIVE.into_iter().find(|&(one, other)| args.has_any(&[one]) && args.has_any(&[other]) && !agrees(one))
}

/// Whether two valid arguments of an option mean the same.
fn is_same_value(opt: &Opt, one: &str, other: &str) -> bool {
    match opt.argument_type {
        ArgumentType::Size(unit) => size(one, unit) == size(other, unit),
        ArgumentType::SignedSize => size(one, 'm') == size(other, 'm'),
        ArgumentType::YesNo => matches!(one, "y" | "1") == matches!(other, "y" | "1"),
        _ => one == other,
    }
}

/// Rejects unimplemented settings that would affect the mode named `mode`.
///
/// # Errors
/// There is such a setting.
pub fn check_settings(session: &CommandSession<'_, '_>, mode: &str) -> CommandResult {
    let is_affected = |modes: &[&str]| modes.iter().any(|prefix| mode.starts_with(prefix));
    let Some((name, _, hint)) =
        session.conf.unsupported().into_iter().find(|(_, modes, _)| is_affected(modes))
    else {
        return Ok(());
    };

    let value = session.conf.list(name).join(", ");
    Err(CommandError::failed(format!(
        "Setting {name} = {value} is not supported: {hint}. Remove it from lvm.conf, or override it with --config."
    )))
}

fn apply_defaults(session: &mut CommandSession<'_, '_>, mode: &CommandMode) -> CommandResult {
    // If two settings apply to one option, the later entry in `DEFAULTS` wins.
    for (setting, key, unit) in DEFAULTS.into_iter().rev() {
        let Some(opt) = session.command.all_options().find(|opt| opt.key == key) else { continue };
        let is_read = mode.reads(key) || matches!(opt.support, OptionSupport::Advisory(_));
        if !is_read || session.conf.get(setting) == conf::default(setting) {
            continue;
        }

        let value = match opt.argument_type {
            ArgumentType::YesNo => (if session.conf.is_on(setting) { "y" } else { "n" }).to_owned(),
            _ => format!("{}{unit}", session.conf.number(setting)?.max(0)),
        };

        session.args.set_default(opt.key, value);
    }
    Ok(())
}
