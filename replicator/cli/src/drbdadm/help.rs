//! Help and version output.

use std::fmt::Write;

use replicator_formats::conf::options::{OptionKind, OptionSection};
use tool::ExitError;

use super::arguments::GENERAL_OPTIONS;
use super::command::{self, COMMANDS, CommandAudience, DrbdadmCommand};

/// The DRBD release whose commands and files are emulated. Programs query it to choose between 8.4 and 9.
const DRBD_RELEASE: (u8, u8, u8) = (8, 4, 11);

/// Version variables for a shell to evaluate.
pub(super) fn version() -> String {
    let (major, minor, patch) = DRBD_RELEASE;
    let code = format!("0x{major:02x}{minor:02x}{patch:02x}");
    format!(
        "DRBDADM_BUILDTAG=plinth\\ {}\nDRBDADM_API_VERSION=1\nDRBD_KERNEL_VERSION_CODE={code}\n\
         DRBDADM_VERSION_CODE={code}\nDRBDADM_VERSION={major}.{minor}.{patch}\n",
        env!("CARGO_PKG_VERSION")
    )
}

/// The help for one command, or the overview.
pub(super) fn text(about: Option<&str>) -> Result<String, ExitError> {
    let command = about.map(|name| command::find(name).ok_or_else(|| unknown(name))).transpose()?;
    let mut out = String::new();
    let Some(command) = command else {
        out.push_str(
            "Usage: drbdadm [OPTION...] COMMAND [OPTION...] {all | RESOURCE[:PEER][/VOLUME]...}\n\nCommands:\n",
        );
        write_command_list(&mut out, CommandAudience::Administrators);
        write_general_options(&mut out);
        out.push_str("\nRun drbdadm help COMMAND to see a command's options.\n");
        return Ok(out);
    };

    let _ = writeln!(
        out,
        "Usage: drbdadm {} [OPTION...] {}\n\n{}.",
        command.name,
        operand_syntax(command),
        command.description
    );

    let section = command.section.map_or(&[][..], OptionSection::options);
    if !command.flags.is_empty() || !section.is_empty() {
        out.push_str("\nCommand options:\n");
    }

    for (name, needs_value) in command.flags {
        let _ = writeln!(out, "  --{name}{}", if *needs_value { "=..." } else { "" });
    }

    for spec in section {
        let value = match spec.kind {
            OptionKind::Boolean { .. } => "[=yes|no]".to_owned(),
            _ => "=...".to_owned(),
        };
        let _ =
            writeln!(out, "  {:<34} {}: {}", format!("--{}{value}", spec.name), spec.description, spec.kind);
    }

    write_general_options(&mut out);
    Ok(out)
}

fn operand_syntax(command: &DrbdadmCommand) -> &'static str {
    use super::command::CommandScope::{AnyResources, File, OneVolume, Resources, Volumes};
    match command.scope {
        File => "",
        AnyResources => "[all | RESOURCE...]",
        Resources => "{all | RESOURCE...}",
        Volumes => "{all | RESOURCE[/VOLUME]... | minor-N...}",
        OneVolume => "{RESOURCE/VOLUME | minor-N}",
    }
}

fn write_command_list(out: &mut String, group: CommandAudience) {
    for command in COMMANDS.iter().filter(|command| command.group == group) {
        let _ = writeln!(out, "  {:<22} {}", command.name, command.description);
    }
}

fn write_general_options(out: &mut String) {
    out.push_str("\nGeneral options:\n");
    for (name, letter, takes_value, about) in GENERAL_OPTIONS {
        let name = format!("-{letter}, --{name}{}", if *takes_value { "=..." } else { "" });
        let _ = writeln!(out, "  {name:<30} {about}");
    }
}

/// Lists the commands for scripts, handlers and experts.
pub(super) fn hidden() -> String {
    let mut out = String::new();
    let groups = [
        (CommandAudience::Scripts, "For scripts"),
        (CommandAudience::Handlers, "Handlers"),
        (CommandAudience::Experts, "For experts"),
    ];

    for (group, title) in groups {
        let _ = writeln!(out, "{title}:");
        write_command_list(&mut out, group);
        out.push('\n');
    }
    out
}

/// The error for an unknown command.
pub(super) fn unknown(name: &str) -> ExitError {
    let hint = base::nearest(name, COMMANDS.iter().map(|command| command.name));
    let hint = hint.map_or("see drbdadm help".to_owned(), |near| format!("did you mean {near}?"));
    ExitError::new(1, format!("unknown command {name}; {hint}"))
}
