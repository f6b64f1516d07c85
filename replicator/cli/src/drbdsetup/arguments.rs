//! Command-line parsing: `drbdsetup COMMAND ARGUMENT... OPTION...`, or with the device before the command, as in scripts for 8.3.

use anyhow::{anyhow, bail};
use replicator_formats::conf::options::{OptionKind, OptionUnit, number};
use replicator_formats::conf::{HostAddress, TransportFamily};

use super::command::{self, DrbdsetupCommand, OptionArgument};

/// The parsed command line.
#[derive(Debug)]
pub(super) struct DrbdsetupArguments {
    pub command: &'static DrbdsetupCommand,
    /// Contains all arguments that the command requires.
    pub arguments: Vec<String>,
    /// Options with their values; `yes` or `no` for a boolean option.
    pub options: Vec<(&'static str, String)>,
}

impl DrbdsetupArguments {
    /// Parses `args`, which start with the command.
    pub fn read(args: &[String]) -> anyhow::Result<DrbdsetupArguments> {
        let [name, rest @ ..] = args else { bail!("no command specified") };
        let (command, mut remaining) = match (command::find(name), rest) {
            (Some(command), _) => (command, rest.to_vec()),
            (None, [second, rest @ ..]) if command::find(second).is_some() => {
                let args = std::iter::once(name.clone()).chain(rest.iter().cloned()).collect();
                (command::find(second).ok_or_else(|| anyhow!(unknown(name)))?, args)
            }
            _ => bail!(unknown(name)),
        };

        let mut options = Vec::new();
        let mut arguments = Vec::new();
        remaining.reverse();

        while let Some(word) = remaining.pop() {
            match word.strip_prefix("--") {
                Some("") => arguments.extend(std::iter::from_fn(|| remaining.pop())),
                Some(long) => options.push(option(command, long, &mut || remaining.pop())?),
                None if word == "-f" => options.push(option(command, "force", &mut || None)?),
                None if word.starts_with('-') && word.len() > 1 => {
                    bail!("unknown option {word}; see drbdsetup help {}", command.name);
                }
                None => arguments.push(word),
            }
        }

        let wanted = command.arguments.len();
        if arguments.len() > wanted {
            bail!("Excess arguments: {}", arguments.split_off(wanted).join(" "));
        }

        // An omitted optional resource means all resources.
        let optional = matches!(
            command.arguments,
            [super::command::PositionalArgument::ResourceOrAll | super::command::PositionalArgument::Any]
        );

        match command.arguments.get(arguments.len()) {
            Some(missing) if !optional => Err(anyhow!("Missing argument '{}'", missing.name())),
            _ => Ok(DrbdsetupArguments { command, arguments, options }),
        }
    }

    pub fn option(&self, name: &str) -> Option<&str> {
        self.options.iter().rfind(|(option_name, _)| *option_name == name).map(|(_, value)| value.as_str())
    }

    /// Whether a boolean option is enabled.
    pub fn has(&self, name: &str) -> bool {
        self.option(name).is_some_and(|value| value != "no")
    }

    /// An option's value in sectors, or 0 if it is not set.
    pub fn sectors(&self, name: &str) -> u64 {
        self.option(name).and_then(|text| number(text, OptionUnit::Sectors)).unwrap_or_default()
    }

    pub fn argument(&self, at: usize) -> &str {
        self.arguments.get(at).map_or("", String::as_str)
    }

    /// The minor number in the argument at index `at`.
    pub fn minor(&self, at: usize) -> anyhow::Result<u32> {
        let text = self.argument(at);
        let unknown = || anyhow!("Cannot determine minor device number of device '{text}'");
        minor(text).ok_or_else(unknown)
    }
}

/// `0`, `minor-0` or `/dev/drbd0`
pub(super) fn minor(text: &str) -> Option<u32> {
    let number = ["/dev/drbd", "minor-"].iter().find_map(|prefix| text.strip_prefix(prefix)).unwrap_or(text);
    let digits = !number.is_empty() && number.bytes().all(|b| b.is_ascii_digit());
    number.parse().ok().filter(|minor| digits && *minor <= replicator_formats::conf::options::MINOR_MAX)
}

/// The error for an unknown command.
pub(super) fn unknown(name: &str) -> String {
    let hint = base::nearest(name, command::COMMANDS.iter().map(|command| command.name));
    let hint = hint.map_or("see drbdsetup help".to_owned(), |near| format!("did you mean {near}?"));
    format!("unknown command {name}; {hint}")
}

fn option(
    command: &DrbdsetupCommand,
    text: &str,
    next: &mut dyn FnMut() -> Option<String>,
) -> anyhow::Result<(&'static str, String)> {
    let (typed, value) = text.split_once('=').map_or((text, None), |(name, value)| (name, Some(value)));
    let all: Vec<_> = command.options().collect();
    let exact = all.iter().find(|(name, _)| *name == typed);
    let prefix_matches: Vec<_> = all.iter().filter(|(name, _)| name.starts_with(typed)).collect();
    let (name, value_kind) = match (exact, prefix_matches.as_slice()) {
        (Some(found), _) => *found,
        (None, [found]) => **found,
        (None, []) if command.name == "primary" && typed == "overwrite-data-of-peer" => {
            ("force", OptionArgument::Value(OptionKind::Boolean { default: false }))
        }
        (None, []) => {
            let hint = base::nearest(typed, all.iter().map(|(name, _)| *name));
            let hint = hint.map_or(String::new(), |near| format!("; did you mean --{near}?"));
            bail!("{} has no option --{typed}{hint}", command.name);
        }
        (None, several) => {
            let names: Vec<String> = several.iter().map(|(name, _)| format!("--{name}")).collect();
            bail!("ambiguous option --{typed}: could be {}", names.join(", "));
        }
    };

    let value = match (value_kind, value) {
        (OptionArgument::Flag, Some(_)) => bail!("--{name} does not take a value"),
        (OptionArgument::Flag, None) | (OptionArgument::Value(OptionKind::Boolean { .. }), None) => {
            "yes".to_owned()
        }
        // In 8.3 this option was a flag, so its value is optional.
        (OptionArgument::Text, None) if name == "wait-after-sb" => "yes".to_owned(),
        (_, Some(value)) => value.to_owned(),
        (_, None) => next().ok_or_else(|| anyhow!("--{name} needs a value"))?,
    };

    if let OptionArgument::Value(kind) = value_kind {
        kind.check(&value)
            .map_err(|reason| anyhow!("Option --{name}: invalid argument '{value}': {reason}"))?;
    }

    Ok((name, value))
}

/// Parses `ipv4:10.0.0.1:7789` or `ipv6:[::1]:7789`. The family and the port are optional.
pub(super) fn address(text: &str) -> anyhow::Result<HostAddress> {
    let invalid = || {
        anyhow!("invalid address {text}: expected a form such as ipv4:10.0.0.1:7789 or ipv6:[fd00::1]:7789")
    };
    let families =
        [TransportFamily::Ipv4, TransportFamily::Ipv6, TransportFamily::Ssocks, TransportFamily::Sdp];
    let named = families.into_iter().find_map(|f| Some((f, text.strip_prefix(f.name())?.strip_prefix(':')?)));
    let (family, rest) = named.unwrap_or((TransportFamily::Ipv4, text));
    let (ip, port) = match rest.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((ip, port)) => (ip, port.strip_prefix(':')),
        None => rest.rsplit_once(':').map_or((rest, None), |(ip, port)| (ip, Some(port))),
    };

    let port = port.map_or(Ok(DEFAULT_PORT), str::parse).map_err(|_| invalid())?;
    let fits = match ip.parse::<std::net::IpAddr>() {
        Ok(std::net::IpAddr::V6(_)) => family == TransportFamily::Ipv6,
        Ok(std::net::IpAddr::V4(_)) => family != TransportFamily::Ipv6,
        // An IPv6 address with a zone.
        Err(_) => family == TransportFamily::Ipv6 && ip.contains('%'),
    };

    fits.then(|| HostAddress { family, ip: ip.to_owned(), port }).ok_or_else(invalid)
}

const DEFAULT_PORT: u16 = 7788;

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> anyhow::Result<DrbdsetupArguments> {
        DrbdsetupArguments::read(&line.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn valid_command_lines_are_parsed() {
        let parsed =
            read("connect r ipv4:1.2.3.4:5 ipv6:[::1]:6 --proto=A --timeout 30 --discard-my-data").unwrap();
        assert_eq!(parsed.arguments.len(), 3);

        let options: Vec<_> = parsed.options.iter().map(|(name, value)| format!("{name}={value}")).collect();
        assert_eq!(options, ["protocol=A", "timeout=30", "discard-my-data=yes"]);

        let old = read("/dev/drbd3 primary -f").unwrap();
        assert_eq!((old.command.name, old.minor(0).unwrap(), old.has("force")), ("primary", 3, true));
        assert!(read("primary 0 --overwrite-data-of-peer").unwrap().has("force"));
        assert!(!read("primary 0 --force=no").unwrap().has("force"));
        assert_eq!(read("verify 0 --start=1M").unwrap().sectors("start"), 2048);
        assert!(read("status").unwrap().arguments.is_empty());
    }

    #[test]
    fn invalid_command_lines_are_rejected_with_a_reason() {
        for (line, reason) in [
            ("primry 0", "unknown command primry; did you mean primary?"),
            ("primary", "Missing argument 'minor'"),
            ("primary 0 1 2", "Excess arguments: 1 2"),
            ("primary 0 --froce", "primary has no option --froce; did you mean --force?"),
            ("primary 0 -x", "unknown option -x; see drbdsetup help primary"),
            (
                "attach 0 a b internal --c-",
                "ambiguous option --c-: could be --c-plan-ahead, --c-delay-target, ",
            ),
            (
                "attach 0 a b internal --al-extents=3",
                "Option --al-extents: invalid argument '3': expected a number",
            ),
            ("status --verbose=1", "--verbose does not take a value"),
            ("wait-connect 0 --wfc-timeout", "--wfc-timeout needs a value"),
        ] {
            let message = read(line).unwrap_err().to_string();
            assert!(message.starts_with(reason), "{line}: {message}");
        }
    }

    #[test]
    fn minors_and_addresses_are_parsed() {
        for (text, found) in [
            ("0", Some(0)),
            ("minor-7", Some(7)),
            ("/dev/drbd12", Some(12)),
            ("+1", None),
            ("9999999", None),
            ("", None),
        ] {
            assert_eq!(minor(text), found, "{text}");
        }

        let read = |text| address(text).map(|a| (a.family.name(), a.ip, a.port));
        assert_eq!(read("ipv4:10.0.0.1:7789").unwrap(), ("ipv4", "10.0.0.1".into(), 7789));
        assert_eq!(read("10.0.0.1").unwrap(), ("ipv4", "10.0.0.1".into(), 7788));
        assert_eq!(read("ipv6:[fe80::1%eth0]:1").unwrap(), ("ipv6", "fe80::1%eth0".into(), 1));

        for text in ["", "ipv4:[::1]:1", "10.0.0.1:x", "10.0.0.1:70000", "host:1"] {
            assert!(address(text).is_err(), "{text}");
        }
    }
}
