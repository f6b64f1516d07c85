//! Validates the options that follow `--` or `-W`. DRBD's drbdadm passes them to drbdsetup unchecked. Plinth's drbdadm checks them
//! itself, so that a command either uses an option or rejects it.

use anyhow::{anyhow, bail};
use replicator_formats::conf::options::{OptionKind, OptionSection};

use super::command::DrbdadmCommand;

/// Commands whose options go to drbdmeta, which checks them.
const DRBDMETA_COMMANDS: [&str; 6] = ["create-md", "convert-md", "dump-md", "wipe-md", "apply-al", "set-gi"];

/// The options that `command` reads, and whether each needs a value.
pub(super) fn options(command: &DrbdadmCommand) -> Vec<(&'static str, bool)> {
    let (sections, extra_flags): (&[OptionSection], &[(&str, bool)]) = match command.name {
        "up" | "adjust" | "adjust-with-progress" => (
            &[OptionSection::Options, OptionSection::Disk, OptionSection::Net],
            &[("discard-my-data", false)],
        ),
        "new-resource" => (&[OptionSection::Options], &[]),
        "wait-connect" | "wait-con-int" | "wait-sync" => (&[OptionSection::Startup], &[]),
        _ => (command.section.as_slice(), &[]),
    };

    let specs = sections.iter().flat_map(|section| section.options());
    let specs = specs.filter(|spec| !command.is_change() || !matches!(spec.name, "size" | "max-bio-bvecs"));
    let section_options = specs.map(|spec| (spec.name, !matches!(spec.kind, OptionKind::Boolean { .. })));
    command.flags.iter().chain(extra_flags).copied().chain(section_options).collect()
}

/// Normalizes `args` to `--name` or `--name=value`, with full names. An error names the option that `command` does not accept.
pub(super) fn check(command: &DrbdadmCommand, args: &[String]) -> anyhow::Result<Vec<String>> {
    if DRBDMETA_COMMANDS.contains(&command.name) {
        return Ok(args.to_vec());
    }

    let mut known = options(command);

    // Accept `--force` everywhere, because scripts add it to any command. If the command itself does not use the option, its only
    // effect is to confirm drbdmeta's prompts.
    known.push(("force", false));
    known.sort_unstable();
    known.dedup();

    let mut args = args.iter();
    let mut checked = Vec::new();

    while let Some(word) = args.next() {
        let long = match word.as_str() {
            "-f" => "force",
            "-o" if command.name == "primary" => "force",
            word => word.strip_prefix("--").unwrap_or_default(),
        };

        let (typed, value) = long.split_once('=').map_or((long, None), |(name, value)| (name, Some(value)));
        let prefix_matches: Vec<_> =
            known.iter().filter(|(name, _)| !typed.is_empty() && name.starts_with(typed)).collect();
        let only = prefix_matches.first().filter(|_| prefix_matches.len() == 1);
        let Some(&&(name, needs_value)) = prefix_matches.iter().find(|(name, _)| *name == typed).or(only)
        else {
            bail!("{0} has no option {word}; see drbdadm help {0}", command.name);
        };

        checked.push(match (value, needs_value) {
            (None, false) => format!("--{name}"),
            (Some(value @ ("yes" | "no")), false) | (Some(value), true) => format!("--{name}={value}"),
            (Some(value), false) => {
                bail!("invalid value \"{value}\" for --{name}: expected yes or no");
            }
            (None, true) => {
                format!("--{name}={}", args.next().ok_or_else(|| anyhow!("--{name} needs a value"))?)
            }
        });
    }

    Ok(checked)
}
