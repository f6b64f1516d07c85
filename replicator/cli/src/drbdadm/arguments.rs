//! Command-line parsing. Options may precede or follow the command, and some are passed to drbdsetup or drbdmeta.

use anyhow::{anyhow, bail};
use replicator_formats::conf::options::{OptionKind, OptionSection};

use super::command;

/// The parsed command line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct DrbdadmArguments {
    pub command: Option<String>,
    /// Resources, volumes, or `all`.
    pub names: Vec<String>,
    pub stacked: bool,
    pub dry_run: bool,
    pub verbose: bool,
    pub help: bool,
    pub version: bool,
    /// `-c`
    pub configuration: Option<String>,
    /// `-t`: additional files to read.
    pub files_to_test: Vec<String>,
    /// `-s`: the program name that `-d` prints for drbdsetup.
    pub drbdsetup: Option<String>,
    /// `-m`: the program to run instead of the built-in drbdmeta.
    pub drbdmeta: Option<String>,
    /// `-P`: which of several hosts is the peer.
    pub peer: Option<String>,
    /// Options that are passed to each backend call.
    pub backend: Vec<String>,
}

/// Options of drbdadm itself: the name, the letter, whether it takes a value, and the description.
pub(super) const GENERAL_OPTIONS: &[(&str, char, bool, &str)] = &[
    ("stacked", 'S', false, "Act on stacked resources instead of normal ones"),
    ("dry-run", 'd', false, "Print the commands without running them"),
    ("verbose", 'v', false, "Print each command as it runs"),
    ("config-file", 'c', true, "Configuration file, or - for standard input"),
    ("config-to-test", 't', true, "Additional file to read after the configuration, for dump and sh-nop"),
    ("drbdsetup", 's', true, "Program name that -d prints for drbdsetup"),
    ("drbdmeta", 'm', true, "Program to run for metadata operations"),
    ("drbd-proxy-ctl", 'p', true, "Has no effect: DRBD Proxy is not included"),
    ("sh-varname", 'n', true, "Has no effect"),
    ("peer", 'P', true, "Host to use as the peer, if there are several"),
    ("version", 'V', false, "Print version information as shell variables"),
    ("setup-option", 'W', true, "Pass an option unchanged to every backend call"),
    ("help", 'h', false, "Print this help, or the help for a command"),
];

/// The options that are passed to the backend, and whether each requires a value.
fn backend_options(command: Option<&str>) -> Vec<(&'static str, bool)> {
    let found: Vec<_> = match command {
        Some(name) => command::find(name).into_iter().collect(),
        None => command::COMMANDS.iter().collect(),
    };

    let mut all: Vec<(&str, bool)> = Vec::new();
    for command in found {
        all.extend(command.flags.iter().copied());
        let section = command.section.map_or(&[][..], OptionSection::options);
        let section_specs = section
            .iter()
            .filter(|spec| !command.is_change() || !matches!(spec.name, "size" | "max-bio-bvecs"));

        all.extend(section_specs.map(|spec| (spec.name, !matches!(spec.kind, OptionKind::Boolean { .. }))));
    }

    all.sort_unstable();
    all.dedup();
    all
}

impl DrbdadmArguments {
    /// Parses `args`, whose first element is the program name.
    pub fn read(args: &[String]) -> anyhow::Result<DrbdadmArguments> {
        let mut parsed = DrbdadmArguments::default();
        let all = backend_options(None);

        // Backend options. They are checked at the end, when the command is known.
        let mut backend_names: Vec<&str> = Vec::new();
        let mut rest = args.iter().skip(1);
        let mut only_words = false;

        while let Some(arg) = rest.next() {
            if arg == "--" && !only_words {
                only_words = true;
            } else if only_words
                && (arg.starts_with('-') || (parsed.command.is_none() && command::find(arg).is_none()))
            {
                parsed.backend.push(arg.clone());
            } else if let Some(long) = arg.strip_prefix("--").filter(|_| !only_words) {
                let (name, value) =
                    long.split_once('=').map_or((long, None), |(name, value)| (name, Some(value)));
                let mut next = || rest.next().cloned();

                match find_general_option(name) {
                    Some((letter, takes_value)) => {
                        parsed.record_general_option(
                            letter,
                            takes_value,
                            name,
                            value.map(str::to_owned),
                            &mut next,
                        )?;
                    }
                    None => backend_names.push(parsed.record_backend_option(name, value, &all, &mut next)?),
                }
            } else if let Some(short_options) = arg.strip_prefix('-').filter(|c| !c.is_empty() && !only_words)
            {
                parsed.parse_short_options(short_options, &mut || rest.next().cloned())?;
            } else if parsed.command.is_none() {
                parsed.command = Some(arg.clone());
            } else {
                parsed.names.push(arg.clone());
            }
        }

        let command = parsed.command.as_deref().unwrap_or_default();
        let known = backend_options(Some(command));
        match backend_names.into_iter().find(|name| !known.iter().any(|(known, _)| known == name)) {
            Some(name) if command::find(command).is_some() => {
                Err(anyhow!("{command} has no option --{name}; see drbdadm help {command}"))
            }
            _ => Ok(parsed),
        }
    }

    fn parse_short_options(
        &mut self,
        short_options: &str,
        next: &mut dyn FnMut() -> Option<String>,
    ) -> anyhow::Result<()> {
        let mut letters = short_options.chars();
        while let Some(letter) = letters.next() {
            let Some((name, _, takes_value, _)) = GENERAL_OPTIONS.iter().find(|option| option.1 == letter)
            else {
                bail!("unknown option -{letter}; see drbdadm help");
            };

            let joined = Some(letters.as_str()).filter(|joined| *takes_value && !joined.is_empty());
            self.record_general_option(letter, *takes_value, name, joined.map(str::to_owned), next)?;

            if *takes_value {
                break;
            }
        }

        Ok(())
    }

    fn record_general_option(
        &mut self,
        letter: char,
        takes_value: bool,
        name: &str,
        value: Option<String>,
        next: &mut dyn FnMut() -> Option<String>,
    ) -> anyhow::Result<()> {
        if !takes_value && value.is_some() {
            bail!("--{name} does not take a value");
        }

        let value = if takes_value { value.or_else(next) } else { None };
        if takes_value && value.is_none() {
            bail!("--{name} needs a value");
        }

        match letter {
            'S' => self.stacked = true,
            'd' => self.dry_run = true,
            'v' => self.verbose = true,
            'V' => self.version = true,
            'h' => self.help = true,
            'c' => self.configuration = value,
            't' => self.files_to_test.extend(value),
            's' => self.drbdsetup = value,
            'm' => self.drbdmeta = value,
            'P' => self.peer = value,
            'W' => self.backend.extend(value),
            _ => {}
        }

        Ok(())
    }

    /// Records a backend option and returns its full name.
    fn record_backend_option(
        &mut self,
        name: &str,
        value: Option<&str>,
        known: &[(&'static str, bool)],
        next: &mut dyn FnMut() -> Option<String>,
    ) -> anyhow::Result<&'static str> {
        let exact = known.iter().find(|(known, _)| *known == name);
        let prefix_matches: Vec<_> = known.iter().filter(|(known, _)| known.starts_with(name)).collect();
        let (name, needs_value) = match (exact, prefix_matches.as_slice()) {
            (Some(found), _) => *found,
            (None, [found]) => **found,
            (None, []) => {
                let names =
                    known.iter().map(|(name, _)| *name).chain(GENERAL_OPTIONS.iter().map(|option| option.0));
                let hint = base::nearest(name, names)
                    .map_or(String::new(), |near| format!("; did you mean --{near}?"));

                bail!("unknown option --{name}{hint}");
            }
            (None, several) => {
                let names: Vec<String> = several.iter().map(|(name, _)| format!("--{name}")).collect();
                bail!("ambiguous option --{name}: could be {}", names.join(", "));
            }
        };

        let value = value.map(str::to_owned).or_else(|| if needs_value { next() } else { None });
        if needs_value && value.is_none() {
            bail!("--{name} needs a value");
        }

        self.backend.push(value.map_or_else(|| format!("--{name}"), |value| format!("--{name}={value}")));
        Ok(name)
    }
}

/// Looks up a general option by its name or a unique prefix.
fn find_general_option(name: &str) -> Option<(char, bool)> {
    let mut prefix_matches = GENERAL_OPTIONS.iter().filter(|option| option.0.starts_with(name));
    let exact = GENERAL_OPTIONS.iter().find(|option| option.0 == name);
    let only = prefix_matches.next().filter(|_| prefix_matches.next().is_none() && name.len() > 2);
    exact.or(only).map(|option| (option.1, option.2))
}
