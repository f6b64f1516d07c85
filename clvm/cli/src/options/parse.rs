//! Parses arguments into options and operands.

use std::collections::BTreeMap;
use std::sync::Mutex;

use base::SharedSort;
use tool::Terminal;
use tool::getopt::{self, LongOption, OptionSpec, ParsedOption};

use super::argument_type::ArgumentType;
use super::command::LvmCommand;
use super::table::{OPTIONS, Opt};
use super::values::{check, size};

/// A parsed command line.
#[derive(Clone, Debug, Default)]
pub struct ParsedArgs {
    options: Vec<(&'static str, String)>,
    /// How many of the first `options` are defaults from lvm.conf.
    defaults: usize,
    /// The arguments that are not options.
    pub operands: Vec<String>,
}

#[cfg(test)]
thread_local! {
    /// The options that commands on this thread have queried. An option that takes a value is recorded only if the command read the
    /// value, not if it only tested for the option.
    pub static READS: std::cell::RefCell<std::collections::BTreeSet<String>> = std::cell::RefCell::default();
}

#[cfg(test)]
fn record_read(name: &str, has_read_value: bool) {
    if has_read_value
        || OPTIONS.iter().any(|opt| opt.key == name && opt.argument_type == ArgumentType::NoArgument)
    {
        READS.with_borrow_mut(|reads| reads.insert(name.to_owned()));
    }
}

impl ParsedArgs {
    /// Every option with its argument, in order.
    pub fn all(&self) -> &[(&'static str, String)] {
        &self.options
    }

    /// Adds an option, as if it had been typed.
    pub fn push(&mut self, name: &'static str, value: String) {
        self.options.push((name, value));
    }

    /// Sets an option's default value. A value on the command line takes precedence.
    pub fn set_default(&mut self, name: &'static str, value: String) {
        self.options.insert(0, (name, value));
        self.defaults += 1;
    }

    /// Returns the options for one part of `fullreport`. `-o`, `-O` and `-S` apply to the part that the last `--configreport` before
    /// them names. If there is none, they apply to all parts.
    pub fn for_subreport(&self, name: &str) -> ParsedArgs {
        #[cfg(test)]
        record_read("configreport", true);

        let mut args = self.clone();
        let mut is_selected = true;
        args.options.retain(|(key, value)| {
            if *key == "configreport" {
                is_selected = value == name;
            }
            is_selected || !["options", "select", "sort"].contains(key)
        });
        args
    }

    /// Returns how many times an option was given.
    pub fn count(&self, name: &str) -> usize {
        #[cfg(test)]
        record_read(name, false);
        self.options.iter().filter(|(other, _)| *other == name).count()
    }

    /// Whether the option was given.
    pub fn has(&self, name: &str) -> bool {
        self.count(name) > 0
    }

    /// Returns the option's argument. If the option was repeated, the last one wins.
    pub fn value(&self, name: &str) -> Option<&str> {
        #[cfg(test)]
        record_read(name, true);
        self.options.iter().rfind(|(other, _)| *other == name).map(|(_, value)| value.as_str())
    }

    /// Returns all arguments of a repeated option.
    pub fn values(&self, name: &str) -> Vec<&str> {
        #[cfg(test)]
        record_read(name, true);
        let all = self.options.iter().filter(|(other, _)| *other == name);
        all.map(|(_, value)| value.as_str()).collect()
    }

    /// Returns the value of a `y`/`n` option.
    pub fn yes_no_value(&self, name: &str) -> Option<bool> {
        self.value(name).map(|value| value == "y" || value == "1")
    }

    /// Returns the option's argument as a size in sectors. A number without a unit is in `default_unit`.
    pub fn sectors(&self, name: &str, default_unit: char) -> Option<u64> {
        self.value(name).and_then(|text| size(text, default_unit).ok()).map(|(_, sectors)| sectors)
    }

    /// Returns the option's argument as a number.
    pub fn number(&self, name: &str) -> Option<u32> {
        self.value(name)?.parse().ok()
    }

    /// Whether any of these options is on the command line, rather than a default from lvm.conf.
    pub fn is_typed_any(&self, names: &[&str]) -> bool {
        self.options.iter().skip(self.defaults).any(|(name, _)| names.contains(name))
    }

    /// Whether any of these options was given.
    pub fn has_any(&self, names: &[&str]) -> bool {
        self.options.iter().any(|(name, _)| names.contains(name))
    }
}

/// The first of the character codes that identify long options.
const FIRST_LONG_OPTION_CODE: u32 = 0xf0000;

/// A command's options in the form that [`getopt`] needs.
struct GetoptSpec {
    short: String,
    long: Vec<LongOption>,
    options: Vec<(char, &'static Opt)>,
}

impl GetoptSpec {
    fn of(command: &LvmCommand) -> GetoptSpec {
        let mut spec = GetoptSpec { short: String::new(), long: Vec::new(), options: Vec::new() };
        for opt in command.all_options() {
            let number = OPTIONS.iter().position(|other| other.key == opt.key).unwrap_or(0) as u32;
            let code = char::from_u32(FIRST_LONG_OPTION_CODE + number).unwrap_or(' ');
            spec.long.push(match opt.argument_type {
                ArgumentType::NoArgument => LongOption::flag(opt.name(), code),
                _ => LongOption::value(opt.name(), code),
            });

            spec.options.push((code, opt));
            if let Some(letter) = opt.short_name {
                spec.short.push(letter);
                spec.short.push_str(if opt.argument_type == ArgumentType::NoArgument { "" } else { ":" });
                spec.options.push((letter, opt));
            }
        }

        spec.long.shared_sort_by_key(|long| long.name);
        spec
    }
}

/// Returns a command's getopt specification. It is built once and never freed, because the parser needs static references.
fn cached_spec(command: &LvmCommand) -> &'static GetoptSpec {
    static GRAMMARS: Mutex<BTreeMap<&str, &GetoptSpec>> = Mutex::new(BTreeMap::new());
    base::lock(&GRAMMARS).entry(command.name).or_insert_with(|| Box::leak(Box::new(GetoptSpec::of(command))))
}

/// Parses `args`, which start with the command's name. Prints the error and returns `None` if they are invalid.
pub fn read(command: &LvmCommand, args: &[String], t: &mut Terminal<'_>) -> Option<ParsedArgs> {
    let spec = cached_spec(command);
    let grammar = OptionSpec { short: &spec.short, long: &spec.long, exact_only: &[] };
    let parsed = getopt::parse(&without_hyphens(args), &grammar);
    let mut parsed_args = ParsedArgs { operands: parsed.operands, ..ParsedArgs::default() };

    for item in parsed.items {
        match item {
            ParsedOption::Invalid(message) => {
                t.print_stderr(&format!("{message}\n  Error during parsing of command line.\n"));
                return None;
            }
            ParsedOption::Option(code, value) => {
                let Some((_, opt)) = spec.options.iter().find(|(other, _)| *other == code) else { continue };
                let mut value = value.unwrap_or_default();

                // lvm2 accepts the two letters of `-a` in either order.
                if opt.key == "activate" && ["ya", "ye", "yl", "ys", "ne", "nl"].contains(&value.as_str()) {
                    value = value.chars().rev().collect();
                }

                if let Err(reason) = check(opt.argument_type, &value) {
                    let reason: String = reason.iter().map(|line| format!("  {line}\n")).collect();
                    let message = format!("  Invalid argument for --{}: {value}\n", opt.name());
                    t.print_stderr(&format!("{reason}{message}  Error during parsing of command line.\n"));
                    return None;
                }

                parsed_args.options.push((resolve_alias(command, opt.key, &value), value));
            }
        }
    }

    Some(parsed_args)
}

/// Returns the option that an alias such as `--profile` stands for in this command, or else `key`.
fn resolve_alias(command: &LvmCommand, key: &'static str, value: &str) -> &'static str {
    match (key, command.name) {
        ("profile", "lvchange" | "lvconvert" | "lvcreate" | "vgchange" | "vgcreate") => "metadataprofile",
        ("metadatacopies", "vgchange") => "vgmetadatacopies",
        // In lvm2 it always counts the VG's copies. Here, a number that is valid for one PV applies to each new PV.
        ("metadatacopies", "vgcreate") if value.parse::<u32>().is_ok_and(|copies| copies > 2) => {
            "vgmetadatacopies"
        }
        ("available", _) => "activate",
        ("profile", _) => "commandprofile",
        _ => key,
    }
}

/// Removes hyphens within long options: as in lvm2, `--use-policies` means `--usepolicies`.
fn without_hyphens(args: &[String]) -> Vec<String> {
    let mut is_past_options = false;
    let normalize = |arg: &String| {
        is_past_options |= arg == "--";
        let Some(long) = arg.strip_prefix("--").filter(|_| !is_past_options) else { return arg.clone() };
        let (name, value) = long.split_at(long.find('=').unwrap_or(long.len()));
        if OPTIONS.iter().any(|opt| opt.name() == name) {
            return arg.clone();
        }

        format!("--{}{value}", name.replace('-', ""))
    };

    args.iter().map(normalize).collect()
}

#[cfg(test)]
mod tests {
    use base::Root;

    use super::*;
    use crate::commands::{COMMANDS, find};
    use crate::options::command::COMMON_OPTIONS;

    fn parse_capturing_stderr(line: &str) -> (Option<ParsedArgs>, String) {
        let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let mut parsed_args = None;
        let (_, _, err) = Terminal::capture(&Root::default(), "", |t| {
            parsed_args = read(find(&args[0]).unwrap(), &args, t);
            0
        });

        (parsed_args, err)
    }

    #[test]
    fn options_are_parsed_per_command() {
        let (parsed_args, _) =
            parse_capturing_stderr("lvcreate -an -L4M -l 5 --add-tag a --addtag b -ndata vgx -- -x");
        let parsed_args = parsed_args.unwrap();
        assert_eq!(
            (parsed_args.value("activate"), parsed_args.sectors("size", 'm')),
            (Some("n"), Some(8192))
        );
        assert_eq!((parsed_args.values("addtag"), parsed_args.value("name")), (vec!["a", "b"], Some("data")));
        assert_eq!(parsed_args.operands, ["vgx", "-x"]);
        assert!(parse_capturing_stderr("pvs -a").0.unwrap().has("all"));
    }

    #[test]
    fn parse_errors_match_lvm2() {
        let end = "  Error during parsing of command line.\n";
        for (line, message) in [
            ("pvs --zork", "pvs: unrecognized option '--zork'\n"),
            (
                "pvs --no",
                "pvs: option '--no' is ambiguous; possibilities: '--noheadings' '--nohints' '--nolocking' '--nosuffix'\n",
            ),
            ("lvcreate -L x vgx", "  Size requires number argument.\n  Invalid argument for --size: x\n"),
            ("vgcreate --addtag a%b vgx", "  Invalid argument for --addtag: a%b\n"),
        ] {
            let (parsed_args, err) = parse_capturing_stderr(line);
            assert!(parsed_args.is_none());
            assert_eq!(err, format!("{message}{end}"));
        }
    }

    #[test]
    fn every_option_in_command_table_is_defined() {
        for command in COMMANDS {
            let names =
                command.options.split_whitespace().count() + COMMON_OPTIONS.split_whitespace().count();
            assert_eq!(command.all_options().count(), names, "{}", command.name);
        }
    }
}
