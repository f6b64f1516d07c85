//! tgt-admin's options, parsed like Perl's Getopt::Long: one or two dashes, unique prefixes, and values after `=` or in the next
//! word.

use anyhow::{anyhow, bail};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum TgtAdminAction {
    Execute,
    Delete(String),
    Offline(String),
    Ready(String),
    Update(String),
    Show,
    Dump,
    Help,
    None,
}

/// The parsed command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TgtAdminOptions {
    pub action: TgtAdminAction,
    pub control_port: Option<String>,
    pub conf: Option<String>,
    pub ignore_errors: bool,
    pub force: bool,
    /// The node daemon is applying its file. No command line sets this.
    pub is_reload: bool,
    pub pretend: bool,
    pub verbose: bool,
}

const FLAGS: [&str; 8] = ["execute", "show", "ignore-errors", "force", "pretend", "dump", "verbose", "help"];
const VALUES: [&str; 6] = ["delete", "offline", "ready", "update", "conf", "control-port"];
const SHORT: [(&str, &str); 8] = [
    ("e", "execute"),
    ("s", "show"),
    ("c", "conf"),
    ("f", "force"),
    ("p", "pretend"),
    ("v", "verbose"),
    ("h", "help"),
    ("C", "control-port"),
];

impl TgtAdminOptions {
    /// The given action with no other options.
    pub fn new(action: TgtAdminAction) -> Self {
        TgtAdminOptions {
            action,
            control_port: None,
            conf: None,
            ignore_errors: false,
            force: false,
            is_reload: false,
            pretend: false,
            verbose: false,
        }
    }

    /// The options with which the node daemon applies its file.
    pub fn reload() -> Self {
        TgtAdminOptions { is_reload: true, ..TgtAdminOptions::new(TgtAdminAction::Update("ALL".into())) }
    }

    /// Whether to end the sessions whose initiators could no longer log in.
    pub fn ends_excluded_sessions(&self) -> bool {
        matches!(self.action, TgtAdminAction::Update(_)) && (self.force || self.is_reload)
    }

    /// Parses the arguments after the program's name. The error is the message that Perl would print.
    pub fn read(args: &[String]) -> anyhow::Result<Self> {
        let mut values: Vec<(&'static str, String)> = Vec::new();
        let mut args_left = args.iter();
        while let Some(arg) = args_left.next() {
            if arg == "--" {
                break;
            }

            let Some(text) =
                arg.strip_prefix("--").or_else(|| arg.strip_prefix('-')).filter(|t| !t.is_empty())
            else {
                bail!("Unknown argument: {arg}");
            };

            let (name, value) = match text.split_once('=') {
                Some((name, value)) => (name, Some(value.to_owned())),
                None => (text, None),
            };

            let name = find(name)?;
            if FLAGS.contains(&name) {
                if value.is_some() {
                    bail!("Option {name} does not take an argument");
                }
                values.push((name, String::new()));
            } else {
                let value = value.or_else(|| args_left.next().cloned());
                values.push((name, value.ok_or_else(|| anyhow!("Option {name} requires an argument"))?));
            }
        }

        Ok(Self::from_values(args.is_empty(), &values))
    }

    fn from_values(no_arguments: bool, values: &[(&'static str, String)]) -> Self {
        let get = |name: &str| values.iter().rev().find(|(n, _)| *n == name).map(|(_, v)| v.clone());
        let has = |name: &str| get(name).is_some();

        // tgt-admin's order of precedence.
        let action = if no_arguments || has("help") {
            TgtAdminAction::Help
        } else if has("show") {
            TgtAdminAction::Show
        } else if has("execute") {
            TgtAdminAction::Execute
        } else if let Some(selector) = get("delete") {
            TgtAdminAction::Delete(selector)
        } else if let Some(selector) = get("update") {
            TgtAdminAction::Update(selector)
        } else if has("dump") {
            TgtAdminAction::Dump
        } else if let Some(selector) = get("offline") {
            TgtAdminAction::Offline(selector)
        } else if let Some(selector) = get("ready") {
            TgtAdminAction::Ready(selector)
        } else {
            TgtAdminAction::None
        };

        TgtAdminOptions {
            is_reload: false,
            action,
            control_port: get("control-port"),
            conf: get("conf"),
            ignore_errors: has("ignore-errors"),
            force: has("force"),
            pretend: has("pretend"),
            verbose: has("verbose"),
        }
    }
}

fn find(name: &str) -> anyhow::Result<&'static str> {
    if let Some((_, long)) = SHORT.iter().find(|(s, _)| *s == name) {
        return Ok(long);
    }

    let all = FLAGS.into_iter().chain(VALUES);
    let found: Vec<_> = all.filter(|n| n.starts_with(name)).collect();
    if let Some(exact) = found.iter().find(|n| **n == name) {
        return Ok(exact);
    }

    match found.as_slice() {
        [one] => Ok(one),
        [] => Err(anyhow!("Unknown option: {name}")),
        several => Err(anyhow!("Option {name} is ambiguous ({})", several.join(", "))),
    }
}

/// What --help prints. `conf` is the configuration file that is read without -c.
pub(super) fn usage(conf: &str) -> String {
    format!(
        "Usage:
tgt-admin [OPTION]...
This tool configures tgt targets.

  -e, --execute			read {conf} and execute tgtadm commands
      --delete <value>		delete all or selected targets
				(see \"--delete help\" for more info)
      --offline <value>		put all or selected targets in offline state
				(see \"--offline help\" for more info)
      --ready <value>		put all or selected targets in ready state
				(see \"--ready help\" for more info)
      --update <value>		update configuration for all or selected targets
				(see \"--update help\" for more info)
  -s, --show			show all the targets
  -C, --control-port <NNNN>	specify the control port to connect to
  -c, --conf <conf file>	specify an alternative configuration file
      --ignore-errors		continue even if tgtadm exits with non-zero code
  -f, --force			force some operations even if the target is in use
  -p, --pretend			only print tgtadm options
      --dump			dump current tgtd configuration (note: it
				includes passwords)
  -v, --verbose			increase verbosity (show tgtadm commands)
  -h, --help			show this help

"
    )
}

/// The text that `--delete help` and similar options print.
pub(super) fn help_of(action: &str) -> String {
    let note = match action {
        "delete" => {
            "\t\t\t\tThe target will be deleted only if it's not used
\t\t\t\t(no initiator is connected to it).
\t\t\t\tIf you want to delete targets which are in use,
\t\t\t\tyou have to add \"--force\" flag.\n"
        }
        "update" => {
            "\t\t\t\tOnly the differences are applied; sessions of other LUNs
\t\t\t\tand targets continue. If a target is in use and the update
\t\t\t\twould remove one of its LUNs or the target itself,
\t\t\t\tyou have to add \"--force\" flag.\n"
        }
        _ => "",
    };
    format!(
        "      --{action} <value>\t\t{action} all or selected targets
{note}
Example usage:
      --{action} help\t      - display this help
      --{action} ALL\t      - {action} all targets
      --{action} tid=4\t      - {action} target 4 (target with tid 4)
      --{action} iqn.2008-08.com.example:some.target - {action} this target

"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<TgtAdminOptions, String> {
        TgtAdminOptions::read(&line.split_whitespace().map(str::to_owned).collect::<Vec<_>>())
            .map_err(|e| e.to_string())
    }

    #[test]
    fn command_line_options_are_parsed_or_rejected() {
        let o = read("-C 5 --conf=/x -e -p --ignore -v -f").unwrap();
        assert_eq!(o.action, TgtAdminAction::Execute);
        assert_eq!((o.control_port.as_deref(), o.conf.as_deref()), (Some("5"), Some("/x")));
        assert!(o.pretend && o.ignore_errors && o.verbose && o.force);
        assert_eq!(read("--upd ALL").unwrap().action, TgtAdminAction::Update("ALL".into()));
        assert_eq!(read("-update tid=3").unwrap().action, TgtAdminAction::Update("tid=3".into()));
        assert_eq!(read("").unwrap().action, TgtAdminAction::Help);
        assert_eq!(read("-v").unwrap().action, TgtAdminAction::None);
        assert_eq!(read("--zork"), Err("Unknown option: zork".into()));
        assert_eq!(read("--d x"), Err("Option d is ambiguous (dump, delete)".into()));
        assert_eq!(read("--delete"), Err("Option delete requires an argument".into()));
        assert_eq!(read("zork"), Err("Unknown argument: zork".into()));
    }
}
