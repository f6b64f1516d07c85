//! Command-line parsing. Options may precede or follow the command, and some are passed to drbdsetup or drbdmeta.

use anyhow::{anyhow, bail};
use replicator_conf::options::{OptionKind, OptionSection};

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
    pub test: Vec<String>,
    /// `-s`, `-m`: the program names that `-d` prints.
    pub drbdsetup: Option<String>,
    pub drbdmeta: Option<String>,
    /// `-P`: which of several hosts is the peer.
    pub peer: Option<String>,
    /// Options that are passed to each backend call.
    pub backend: Vec<String>,
}

/// Options of drbdadm itself.
pub(super) const GENERAL_OPTIONS: &[(&str, char, bool, &str)] = &[
    ("stacked", 'S', false, "Resources that stand on others, in place of all others"),
    ("dry-run", 'd', false, "Only print what would be done"),
    ("verbose", 'v', false, "Print what is done"),
    ("config-file", 'c', true, "The configuration, or - for standard input"),
    ("config-to-test", 't', true, "A file that is read behind it, for dump and sh-nop"),
    ("drbdsetup", 's', true, "What -d calls drbdsetup"),
    ("drbdmeta", 'm', true, "The program that works on metadata"),
    ("drbd-proxy-ctl", 'p', true, "Has no effect: there is no proxy"),
    ("sh-varname", 'n', true, "Has no effect"),
    ("peer", 'P', true, "Which host is the peer, where there are several"),
    ("version", 'V', false, "Print versions, for shells to evaluate"),
    ("setup-option", 'W', true, "An option for all calls, as it is"),
    ("help", 'h', false, "Print this, or the help of a command"),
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
        let added = section
            .iter()
            .filter(|spec| !command.is_change() || !matches!(spec.name, "size" | "max-bio-bvecs"));
        all.extend(added.map(|spec| (spec.name, !matches!(spec.kind, OptionKind::Switch { .. }))));
    }
    all.sort_unstable();
    all.dedup();
    all
}

impl DrbdadmArguments {
    /// Parses `args`, whose first element is the program name.
    pub fn read(args: &[String]) -> anyhow::Result<DrbdadmArguments> {
        let mut given = DrbdadmArguments::default();
        let all = backend_options(None);
        // Backend options. They are checked at the end, when the command is known.
        let mut passed: Vec<&str> = Vec::new();
        let mut rest = args.iter().skip(1);
        let mut only_words = false;
        while let Some(arg) = rest.next() {
            if arg == "--" && !only_words {
                only_words = true;
            } else if only_words
                && (arg.starts_with('-') || (given.command.is_none() && command::find(arg).is_none()))
            {
                given.backend.push(arg.clone());
            } else if let Some(long) = arg.strip_prefix("--").filter(|_| !only_words) {
                let (name, value) =
                    long.split_once('=').map_or((long, None), |(name, value)| (name, Some(value)));
                let mut next = || rest.next().cloned();
                match general(name) {
                    Some((letter, takes)) => {
                        given.general(letter, takes, name, value.map(str::to_owned), &mut next)?;
                    }
                    None => passed.push(given.passed(name, value, &all, &mut next)?),
                }
            } else if let Some(cluster) = arg.strip_prefix('-').filter(|c| !c.is_empty() && !only_words) {
                given.cluster(cluster, &mut || rest.next().cloned())?;
            } else if given.command.is_none() {
                given.command = Some(arg.clone());
            } else {
                given.names.push(arg.clone());
            }
        }
        let command = given.command.as_deref().unwrap_or_default();
        let known = backend_options(Some(command));
        match passed.into_iter().find(|name| !known.iter().any(|(known, _)| known == name)) {
            Some(name) if command::find(command).is_some() => {
                Err(anyhow!("{command} has no option --{name}; drbdadm help {command} has its options"))
            }
            _ => Ok(given),
        }
    }

    fn cluster(&mut self, cluster: &str, next: &mut dyn FnMut() -> Option<String>) -> anyhow::Result<()> {
        let mut letters = cluster.chars();
        while let Some(letter) = letters.next() {
            let Some((name, _, takes, _)) = GENERAL_OPTIONS.iter().find(|option| option.1 == letter) else {
                bail!("there is no option -{letter}; drbdadm help has all");
            };
            let joined = Some(letters.as_str()).filter(|joined| *takes && !joined.is_empty());
            self.general(letter, *takes, name, joined.map(str::to_owned), next)?;
            if *takes {
                break;
            }
        }
        Ok(())
    }

    fn general(
        &mut self,
        letter: char,
        takes: bool,
        name: &str,
        value: Option<String>,
        next: &mut dyn FnMut() -> Option<String>,
    ) -> anyhow::Result<()> {
        if !takes && value.is_some() {
            bail!("--{name} stands alone, without =");
        }
        let value = if takes { value.or_else(next) } else { None };
        if takes && value.is_none() {
            bail!("--{name} needs something behind it");
        }
        match letter {
            'S' => self.stacked = true,
            'd' => self.dry_run = true,
            'v' => self.verbose = true,
            'V' => self.version = true,
            'h' => self.help = true,
            'c' => self.configuration = value,
            't' => self.test.extend(value),
            's' => self.drbdsetup = value,
            'm' => self.drbdmeta = value,
            'P' => self.peer = value,
            'W' => self.backend.extend(value),
            _ => {}
        }
        Ok(())
    }

    /// Records a backend option and returns its full name.
    fn passed(
        &mut self,
        name: &str,
        value: Option<&str>,
        known: &[(&'static str, bool)],
        next: &mut dyn FnMut() -> Option<String>,
    ) -> anyhow::Result<&'static str> {
        let exact = known.iter().find(|(known, _)| *known == name);
        let begun: Vec<_> = known.iter().filter(|(known, _)| known.starts_with(name)).collect();
        let (name, needs) = match (exact, begun.as_slice()) {
            (Some(found), _) => *found,
            (None, [found]) => **found,
            (None, []) => {
                let names =
                    known.iter().map(|(name, _)| *name).chain(GENERAL_OPTIONS.iter().map(|option| option.0));
                let hint =
                    base::nearest(name, names).map_or(String::new(), |near| format!("; is it --{near}?"));
                bail!("there is no option --{name}{hint}");
            }
            (None, several) => {
                let names: Vec<String> = several.iter().map(|(name, _)| format!("--{name}")).collect();
                bail!("--{name} may be {}", names.join(", "));
            }
        };
        let value = value.map(str::to_owned).or_else(|| if needs { next() } else { None });
        if needs && value.is_none() {
            bail!("--{name} needs something behind it");
        }
        self.backend.push(value.map_or_else(|| format!("--{name}"), |value| format!("--{name}={value}")));
        Ok(name)
    }
}

/// Looks up a general option by its name or a unique prefix.
fn general(name: &str) -> Option<(char, bool)> {
    let mut begun = GENERAL_OPTIONS.iter().filter(|option| option.0.starts_with(name));
    let exact = GENERAL_OPTIONS.iter().find(|option| option.0 == name);
    let only = begun.next().filter(|_| begun.next().is_none() && name.len() > 2);
    exact.or(only).map(|option| (option.1, option.2))
}
