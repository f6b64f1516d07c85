//! Command help, as text and as XML for programs.

use std::fmt::Write;

use replicator_conf::options::{Kind, Unit};
use tool::Terminal;

use super::arguments::unknown;
use super::command::{self, Argument, COMMANDS, Command, Takes};
use crate::node::OTHER;

/// The width of a synopsis.
const COLUMNS: usize = 80;

/// Runs `help` or `xml-help` for the command in `about`.
pub(super) fn run(as_xml: bool, about: &[String], t: &mut Terminal<'_>) -> i32 {
    match about.first().map(|name| (name, command::find(name))) {
        Some((_, Some(command))) => {
            t.print(&if as_xml { xml(command) } else { one(command) });
            0
        }
        Some((name, None)) => {
            t.complain(&format!("drbdsetup: {}\n", unknown(name)));
            OTHER
        }
        None if as_xml => {
            t.complain(&format!("drbdsetup: xml-help needs a command\n{}", all()));
            OTHER
        }
        None => {
            t.print(&all());
            0
        }
    }
}

/// An argument's name in messages.
pub(super) fn name(argument: Argument) -> &'static str {
    match argument {
        Argument::Minor => "minor",
        Argument::Resource => "resource",
        Argument::ResourceOrAll => "resource|all",
        Argument::Any => "resource|minor|all",
        Argument::Volume => "volume",
        Argument::Disk => "lower_dev",
        Argument::MetaDisk => "meta_data_dev",
        Argument::MetaIndex => "meta_data_index",
        Argument::Local => "local_addr",
        Argument::Remote => "remote_addr",
    }
}

/// Lists all commands.
pub(super) fn all() -> String {
    let mut out = String::from(
        "Usage: drbdsetup COMMAND ARGUMENT... [OPTION...]\n\nA minor is 0, minor-0 or /dev/drbd0.\n\nCommands:\n",
    );
    for command in COMMANDS {
        let _ = writeln!(out, "  {:<22} {}", command.name, command.about);
    }
    out.push_str("\ndrbdsetup help COMMAND has the arguments and options of a command.\n");
    out
}

fn one(command: &Command) -> String {
    let arguments = command.arguments.iter().map(|argument| match argument {
        Argument::Local | Argument::Remote => format!("[{{af}}:]{{{}}}[:{{port}}]", name(*argument)),
        _ => format!("{{{}}}", name(*argument)),
    });
    let options = command.options().map(|(name, takes)| match takes {
        Takes::Nothing => format!("[--{name}]"),
        Takes::Address => format!("[--{name}=[{{af}}:]{{addr}}[:{{port}}]]"),
        Takes::Text => format!("[--{name}=...]"),
        Takes::Value(kind) => format!("[--{name}={}]", values(kind)),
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
    let _ = writeln!(out, "{line}\n\n{}.", command.about);
    out
}

fn values(kind: Kind) -> String {
    match kind {
        Kind::Switch { .. } => "{yes|no}".to_owned(),
        Kind::Number { min, max, .. } => format!("({min} ... {max})"),
        Kind::Choice(words) => format!("{{{}}}", words.join("|")),
        Kind::Text(_) => "<str>".to_owned(),
        Kind::Volume => format!("(-1 ... {})", replicator_conf::options::MINOR_MAX),
    }
}

fn xml(command: &Command) -> String {
    let mut out = format!("<command name=\"{}\">\n", command.name);
    for argument in command.arguments {
        match name(*argument).split_once('|') {
            None => {
                let _ = writeln!(out, "\t<argument>{}</argument>", name(*argument));
            }
            Some(_) => {
                out.push_str("\t<group>\n");
                for one in name(*argument).split('|') {
                    let _ = writeln!(out, "\t\t<argument>{one}</argument>");
                }
                out.push_str("\t</group>\n");
            }
        }
    }
    for (name, takes) in command.options() {
        let (kind, lines) = described(name, takes);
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
fn described(name: &str, takes: Takes) -> (&'static str, Vec<(&'static str, String)>) {
    let kind = match takes {
        Takes::Nothing => return ("flag", Vec::new()),
        Takes::Address => return ("address", Vec::new()),
        Takes::Text => return ("string", Vec::new()),
        Takes::Value(kind) => kind,
    };
    match kind {
        Kind::Switch { default } => {
            ("boolean", vec![("default", if default { "yes" } else { "no" }.to_owned())])
        }
        Kind::Choice(words) => {
            ("handler", words.iter().map(|word| ("handler", (*word).to_owned())).collect())
        }
        Kind::Text(_) => ("string", Vec::new()),
        Kind::Volume => {
            let limits = [("min", "-1".to_owned()), ("max", replicator_conf::options::MINOR_MAX.to_string())];
            let rest = [("default", "-1".to_owned()), ("unit_prefix", "1".to_owned())];
            ("numeric", limits.into_iter().chain(rest).collect())
        }
        Kind::Number { min, max, default, unit } => {
            let (prefix, unit) = match unit {
                // Stock drbdsetup prints no unit for these options.
                Unit::KibPerSecond if name == "al-stripe-size-kB" => ("k", ""),
                Unit::One(_) if matches!(name, "rs-discard-granularity" | "socket-check-timeout") => {
                    ("1", "")
                }
                Unit::KibPerSecond => ("k", "bytes/second"),
                Unit::Sectors => ("s", "bytes"),
                Unit::One("tenths of a second") => ("1", "1/10 seconds"),
                Unit::One(unit) => ("1", unit),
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
