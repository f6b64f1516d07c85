//! Parses the options of `pcs`. Options may appear anywhere, and a negative score is not an option.

use std::time::Duration;

use ha_conf::rm::Score;

use crate::attempt::CommandAttempt;
use crate::error::{Result, refuse};
use crate::live_cluster::DEFAULT_WAIT_TIMEOUT;
use crate::session::CommonOptions;

/// A command that reads or changes the configuration.
pub type ConfigHandlerFn = fn(&mut CommandAttempt, &PcsCommandLine, &[String]) -> Result;

/// The options of pcs 0.9, each with the section that has the same setting in later versions.
pub const LEGACY_OPTIONS: [(&str, &str); 11] = [
    ("--token", "totem"),
    ("--token_coefficient", "totem"),
    ("--join", "totem"),
    ("--consensus", "totem"),
    ("--miss_count_const", "totem"),
    ("--fail_recv_const", "totem"),
    ("--wait_for_all", "quorum"),
    ("--auto_tie_breaker", "quorum"),
    ("--last_man_standing", "quorum"),
    ("--last_man_standing_window", "quorum"),
    ("--transport", "link"),
];

const OPTIONS_WITH_VALUE: &[&str] =
    &["-f", "-u", "-p", "--group", "--before", "--after", "--node", "--name", "--output-format"];

fn takes_value(name: &str) -> bool {
    OPTIONS_WITH_VALUE.contains(&name) || LEGACY_OPTIONS.iter().any(|(option, _)| *option == name)
}

#[derive(Clone, Debug, Default)]
pub struct PcsCommandLine {
    pub args: Vec<String>,
    /// The options, with aliases replaced by their canonical names.
    pub options: Vec<(String, Option<String>)>,
}

impl PcsCommandLine {
    pub fn read(args: &[String]) -> Result<PcsCommandLine> {
        let mut line = PcsCommandLine::default();
        let mut rest = args.iter();
        while let Some(arg) = rest.next() {
            let creates = line.args.starts_with(&["resource".into(), "create".into()]);
            let has_agent = creates && line.args.len() >= 4;
            let keyword_option;

            let (name, value) = match arg.split_once('=') {
                _ if arg == "--" => {
                    line.args.extend(rest.by_ref().cloned());
                    break;
                }
                // pcs 0.12 syntax: keywords replace these options.
                _ if has_agent
                    && ["group", "before", "after"].contains(&arg.as_str())
                    && rest
                        .as_slice()
                        .first()
                        .is_some_and(|id| !id.contains('=') && !id.starts_with('-')) =>
                {
                    keyword_option = format!("--{arg}");
                    (keyword_option.as_str(), None)
                }
                _ if !arg.starts_with('-') || arg == "-" || Score::parse(arg).is_some() => {
                    line.args.push(arg.clone());
                    continue;
                }
                // pcs 0.9 syntax: the clone's attributes follow.
                _ if creates && ["--clone", "--master"].contains(&arg.as_str()) => {
                    line.args.push(if arg == "--clone" { "clone" } else { "promotable" }.into());
                    continue;
                }
                _ if arg.len() > 2 && arg.get(..2).is_some_and(takes_value) => (&arg[..2], arg.get(2..)),
                Some((name, value)) => (name, Some(value)),
                None => (arg.as_str(), None),
            };

            let value = match value {
                None if takes_value(name) => {
                    Some(rest.next().ok_or_else(|| format!("option {name} requires argument"))?.as_str())
                }
                Some(_) if !takes_value(name) && name != "--wait" => {
                    return refuse(format!("option {name} must not have an argument"));
                }
                value => value,
            };

            let (name, value) = match (name, value) {
                ("-h", _) => ("--help", None),
                ("--master", _) => ("--promoted", None),
                ("--simulate", _) => ("--dry-run", None),
                ("--output-format", Some("json")) => ("--json", None),
                ("--output-format", Some("text")) => continue,
                ("--output-format", _) => {
                    return refuse("unsupported output format: expected 'json' or 'text'");
                }
                other => other,
            };

            let earlier = line.options.iter().find(|(option, _)| option == name);
            if earlier.is_some_and(|(_, earlier)| earlier.as_deref() != value) {
                return refuse(format!("{name} can only be used once"));
            }

            line.options.push((name.into(), value.map(Into::into)));
        }

        Ok(line)
    }

    pub fn has(&self, name: &str) -> bool {
        #[cfg(test)]
        crate::tests::options::record_lookup(name);
        self.options.iter().any(|(option, _)| option == name)
    }

    pub fn value(&self, name: &str) -> Option<&str> {
        #[cfg(test)]
        crate::tests::options::record_lookup(name);
        self.options.iter().rfind(|(option, _)| option == name)?.1.as_deref()
    }

    pub fn common_options(&self) -> Result<CommonOptions> {
        let wait = match self.value("--wait").map(|time| (time, ha_conf::rm::duration_ms(time))) {
            None | Some((_, Some(0))) => self.has("--wait").then_some(DEFAULT_WAIT_TIMEOUT),
            Some((_, Some(ms))) => Some(Duration::from_millis(ms.min(u32::MAX.into()))),
            Some((time, None)) => {
                return refuse(format!("'{time}' is not a valid number of seconds to wait"));
            }
        };
        Ok(CommonOptions {
            file: self.value("-f").map(Into::into),
            json: self.has("--json"),
            dry_run: self.has("--dry-run"),
            force: self.has("--force"),
            wait,
        })
    }
}
