//! Command help, as text and as XML for programs.

use std::fmt::Write;

use replicator_formats::conf::options::{OptionKind, OptionUnit};
use tool::Terminal;

use super::arguments::unknown;
use super::command::{self, COMMANDS, DrbdsetupCommand, OptionArgument, PositionalArgument};
use crate::daemon_client::EXIT_OTHER_ERROR;

/// The width of a synopsis.
const COLUMNS: usize = 80;

/// Runs `help` or `xml-help` for the command that `args` names.
pub(super) fn run(as_xml: bool, args: &[String], t: &mut Terminal<'_>) -> i32 {
    match args.first().map(|name| (name, command::find(name))) {
        Some((_, Some(command))) => {
            t.print(&if as_xml { xml(command) } else { command_usage(command) });
            0
        }
        Some((name, None)) => {
            t.print_stderr(&format!("drbdsetup: {}\n", unknown(name)));
            EXIT_OTHER_ERROR
        }
        None if as_xml => {
            t.print_stderr(&format!("drbdsetup: xml-help needs a command\n{}", all()));
            EXIT_OTHER_ERROR
        }
        None => {
            t.print(&all());
            0
        }
    }
}

/// Lists all commands.
pub(super) fn all() -> String {
    let mut out = String::from(
        "Usage: drbdsetup COMMAND ARGUMENT... [OPTION...]\n\nSpecify a minor as 0, minor-0 or /dev/drbd0.\n\nCommands:\n",
    );

    for command in COMMANDS {
        let _ = writeln!(out, "  {:<22} {}", command.name, command.description);
    }

    out.push_str("\nRun drbdsetup help COMMAND to see a command's arguments and options.\n");
    out
}

fn command_usage(command: &DrbdsetupCommand) -> String {
    let arguments = command.arguments.iter().map(|argument| match argument {
        PositionalArgument::Local | PositionalArgument::Remote => {
            format!("[{{af}}:]{{{}}}[:{{port}}]", argument.name())
        }
        _ => format!("{{{}}}", argument.name()),
    });

    let options = command.options().map(|(name, value_kind)| match value_kind {
        OptionArgument::Flag => format!("[--{name}]"),
        OptionArgument::Address => format!("[--{name}=[{{af}}:]{{addr}}[:{{port}}]]"),
        OptionArgument::Text => format!("[--{name}=...]"),
        OptionArgument::Value(kind) => format!("[--{name}={}]", values(kind)),
    });

    let mut out = String::from("Usage:\n");
    let mut line = format!(" drbdsetup {}", command.name);

    for word in arguments.chain(options) {
        if line.len() + 1 + word.len() > COLUMNS {
            let _ = writeln!(out, "{line}");
            line = String::from("   ");
        }

        line.push(' ');
        line.push_str(&word);
    }

    let _ = writeln!(out, "{line}\n\n{}.", command.description);
    out
}

fn values(kind: OptionKind) -> String {
    match kind {
        OptionKind::Boolean { .. } => "{yes|no}".to_owned(),
        OptionKind::Number { min, max, .. } => format!("({min} ... {max})"),
        OptionKind::Choice(choices) => format!("{{{}}}", choices.join("|")),
        OptionKind::Text(_) => "<str>".to_owned(),
        OptionKind::Volume => format!("(-1 ... {})", replicator_formats::conf::options::MINOR_MAX),
    }
}

fn xml(command: &DrbdsetupCommand) -> String {
    let mut out = format!("<command name=\"{}\">\n", command.name);
    for argument in command.arguments {
        match argument.name().split_once('|') {
            None => {
                let _ = writeln!(out, "\t<argument>{}</argument>", argument.name());
            }
            Some(_) => {
                out.push_str("\t<group>\n");
                for one in argument.name().split('|') {
                    let _ = writeln!(out, "\t\t<argument>{one}</argument>");
                }

                out.push_str("\t</group>\n");
            }
        }
    }

    for (name, value_kind) in
        command.options().filter(|(name, _)| !super::command::DRBD9_OPTIONS.contains(name))
    {
        let (kind, lines) = xml_type_and_limits(name, value_kind);
        let _ = writeln!(out, "\t<option name=\"{name}\" type=\"{kind}\">");

        for (tag, value) in lines {
            let _ = writeln!(out, "\t\t<{tag}>{value}</{tag}>");
        }

        out.push_str("\t</option>\n");
    }

    out.push_str("</command>\n");
    out
}

/// An option's XML type and limits.
fn xml_type_and_limits(
    name: &str,
    value_kind: OptionArgument,
) -> (&'static str, Vec<(&'static str, String)>) {
    let kind = match value_kind {
        OptionArgument::Flag => return ("flag", Vec::new()),
        OptionArgument::Address => return ("address", Vec::new()),
        OptionArgument::Text => return ("string", Vec::new()),
        OptionArgument::Value(kind) => kind,
    };
    match kind {
        OptionKind::Boolean { default } => {
            ("boolean", vec![("default", if default { "yes" } else { "no" }.to_owned())])
        }
        OptionKind::Choice(choices) => {
            ("handler", choices.iter().map(|word| ("handler", (*word).to_owned())).collect())
        }
        OptionKind::Text(_) => ("string", Vec::new()),
        OptionKind::Volume => {
            let limits =
                [("min", "-1".to_owned()), ("max", replicator_formats::conf::options::MINOR_MAX.to_string())];
            let rest = [("default", "-1".to_owned()), ("unit_prefix", "1".to_owned())];
            ("numeric", limits.into_iter().chain(rest).collect())
        }
        OptionKind::Number { min, max, default, unit } => {
            let (prefix, unit) = match unit {
                // Stock drbdsetup prints no unit for these options.
                OptionUnit::KibPerSecond if name == "al-stripe-size-kB" => ("k", ""),
                OptionUnit::Count(_) if matches!(name, "rs-discard-granularity" | "socket-check-timeout") => {
                    ("1", "")
                }
                OptionUnit::KibPerSecond => ("k", "bytes/second"),
                OptionUnit::Sectors => ("s", "bytes"),
                OptionUnit::Count("tenths of a second") => ("1", "1/10 seconds"),
                OptionUnit::Count(unit) => ("1", unit),
            };

            let mut lines = vec![
                ("min", min.to_string()),
                ("max", max.to_string()),
                ("default", default.to_string()),
                ("unit_prefix", prefix.to_owned()),
            ];

            lines.extend((!unit.is_empty()).then(|| ("unit", unit.to_owned())));
            ("numeric", lines)
        }
    }
}
