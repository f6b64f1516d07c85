//! Tokenises a command line as popt does for ipvsadm: clustered short options, attached or separate arguments, and no
//! abbreviations.

use std::slice::Iter;

use ArgumentRule::{Argument, Nothing, Optional};

use super::error::CommandLineError;

/// The command that a line starts with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IpvsadmCommand {
    AddService,
    EditService,
    DeleteService,
    Clear,
    List,
    AddServer,
    DeleteServer,
    EditServer,
    Set,
    StartDaemon,
    StopDaemon,
    Restore,
    Save,
    Zero,
    AddLocalAddress,
    DeleteLocalAddress,
    ListLocalAddresses,
    Help,
    Version,
}

/// An option that may be given once per line. If a line has several invalid options, the error names the first in declaration order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum OptionKind {
    Numeric,
    Connection,
    Service,
    Scheduler,
    Persistent,
    Netmask,
    Server,
    Forward,
    Weight,
    Upper,
    Lower,
    Interface,
    Timeout,
    Daemon,
    Stats,
    Rate,
    Thresholds,
    PersistentConn,
    NoSort,
    SyncId,
    Exact,
    OnePacket,
    Engine,
    Flags,
    Group,
    Port,
    Ttl,
    Length,
    TunnelInfo,
    TunnelType,
    TunnelPort,
    NoChecksum,
    Checksum,
    RemoteChecksum,
    LocalAddress,
    Json,
}

/// The meaning of a word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TokenKind {
    Command(IpvsadmCommand),
    NamedOption(OptionKind),
    Ipv6,
    Sort,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ArgumentRule {
    Nothing,
    Argument,
    /// Takes the next word, unless it starts with a dash.
    Optional,
}

/// A command or option that ipvsadm recognises.
#[derive(Clone, Copy, Debug)]
pub(super) struct OptionSpec {
    pub(super) name: &'static str,
    letters: &'static str,
    argument: ArgumentRule,
    pub(super) meaning: TokenKind,
}

const fn command(
    name: &'static str,
    letters: &'static str,
    argument: ArgumentRule,
    command: IpvsadmCommand,
) -> OptionSpec {
    OptionSpec { name, letters, argument, meaning: TokenKind::Command(command) }
}

const fn option(
    name: &'static str,
    letters: &'static str,
    argument: ArgumentRule,
    kind: OptionKind,
) -> OptionSpec {
    OptionSpec { name, letters, argument, meaning: TokenKind::NamedOption(kind) }
}

static OPTION_SPECS: &[OptionSpec] = &[
    command("add-service", "A", Nothing, IpvsadmCommand::AddService),
    command("edit-service", "E", Nothing, IpvsadmCommand::EditService),
    command("delete-service", "D", Nothing, IpvsadmCommand::DeleteService),
    command("clear", "C", Nothing, IpvsadmCommand::Clear),
    command("list", "Ll", Nothing, IpvsadmCommand::List),
    command("add-server", "a", Nothing, IpvsadmCommand::AddServer),
    command("delete-server", "d", Nothing, IpvsadmCommand::DeleteServer),
    command("edit-server", "e", Nothing, IpvsadmCommand::EditServer),
    command("set", "", Nothing, IpvsadmCommand::Set),
    command("start-daemon", "", Argument, IpvsadmCommand::StartDaemon),
    command("stop-daemon", "", Argument, IpvsadmCommand::StopDaemon),
    command("restore", "R", Nothing, IpvsadmCommand::Restore),
    command("save", "S", Nothing, IpvsadmCommand::Save),
    command("zero", "Z", Nothing, IpvsadmCommand::Zero),
    command("add-laddr", "P", Nothing, IpvsadmCommand::AddLocalAddress),
    command("del-laddr", "Q", Nothing, IpvsadmCommand::DeleteLocalAddress),
    command("get-laddr", "G", Nothing, IpvsadmCommand::ListLocalAddresses),
    command("help", "h", Nothing, IpvsadmCommand::Help),
    command("version", "v", Nothing, IpvsadmCommand::Version),
    option("numeric", "n", Nothing, OptionKind::Numeric),
    option("connection", "c", Nothing, OptionKind::Connection),
    option("tcp-service", "t", Argument, OptionKind::Service),
    option("udp-service", "u", Argument, OptionKind::Service),
    option("sctp-service", "", Argument, OptionKind::Service),
    option("fwmark-service", "f", Argument, OptionKind::Service),
    option("scheduler", "s", Argument, OptionKind::Scheduler),
    option("persistent", "p", Optional, OptionKind::Persistent),
    option("netmask", "M", Argument, OptionKind::Netmask),
    option("real-server", "r", Argument, OptionKind::Server),
    option("gatewaying", "g", Nothing, OptionKind::Forward),
    option("masquerading", "m", Nothing, OptionKind::Forward),
    option("ipip", "i", Nothing, OptionKind::Forward),
    option("fullnat", "", Nothing, OptionKind::Forward),
    option("weight", "w", Argument, OptionKind::Weight),
    option("u-threshold", "x", Argument, OptionKind::Upper),
    option("l-threshold", "y", Argument, OptionKind::Lower),
    option("mcast-interface", "", Argument, OptionKind::Interface),
    option("timeout", "", Nothing, OptionKind::Timeout),
    option("daemon", "", Nothing, OptionKind::Daemon),
    option("stats", "", Nothing, OptionKind::Stats),
    option("rate", "", Nothing, OptionKind::Rate),
    option("thresholds", "", Nothing, OptionKind::Thresholds),
    option("persistent-conn", "", Nothing, OptionKind::PersistentConn),
    option("nosort", "", Nothing, OptionKind::NoSort),
    option("syncid", "", Argument, OptionKind::SyncId),
    option("exact", "X", Nothing, OptionKind::Exact),
    option("ops", "o", Nothing, OptionKind::OnePacket),
    option("pe", "", Argument, OptionKind::Engine),
    option("sched-flags", "b", Argument, OptionKind::Flags),
    option("mcast-group", "", Argument, OptionKind::Group),
    option("mcast-port", "", Argument, OptionKind::Port),
    option("mcast-ttl", "", Argument, OptionKind::Ttl),
    option("sync-maxlen", "", Argument, OptionKind::Length),
    option("tun-info", "", Nothing, OptionKind::TunnelInfo),
    option("tun-type", "", Argument, OptionKind::TunnelType),
    option("tun-port", "", Argument, OptionKind::TunnelPort),
    option("tun-nocsum", "", Nothing, OptionKind::NoChecksum),
    option("tun-csum", "", Nothing, OptionKind::Checksum),
    option("tun-remcsum", "", Nothing, OptionKind::RemoteChecksum),
    option("laddr", "z", Argument, OptionKind::LocalAddress),
    option("json", "", Nothing, OptionKind::Json),
    OptionSpec { name: "ipv6", letters: "6", argument: Nothing, meaning: TokenKind::Ipv6 },
    OptionSpec { name: "sort", letters: "", argument: Nothing, meaning: TokenKind::Sort },
];

fn name_of(meaning: TokenKind) -> &'static str {
    OPTION_SPECS.iter().find(|spec| spec.meaning == meaning).map_or("", |spec| spec.name)
}

impl IpvsadmCommand {
    /// The name used in error messages.
    pub(super) fn name(self) -> &'static str {
        if self == IpvsadmCommand::Clear { "flush" } else { name_of(TokenKind::Command(self)) }
    }
}

impl OptionKind {
    /// The name used in error messages.
    pub(super) fn name(self) -> &'static str {
        match self {
            OptionKind::Service => "service-address",
            OptionKind::Forward => "forwarding-method",
            _ => name_of(TokenKind::NamedOption(self)),
        }
    }
}

/// A recognised word of a command line.
#[derive(Clone, Copy, Debug)]
pub(super) struct ArgToken<'a> {
    pub(super) spec: &'static OptionSpec,
    pub(super) value: Option<&'a str>,
    /// The last command-line argument consumed for this word.
    pub(super) last_arg: &'a str,
}

/// Iterates over the recognised words of a line. An invalid word yields the error message that popt would print.
pub(super) struct ArgTokenizer<'a> {
    rest: Iter<'a, &'a str>,
    last_arg: &'a str,
    /// The remaining letters of a group of short options, such as `-Ln`.
    cluster: &'a str,
    /// The non-option arguments seen so far.
    pub(super) operands: Vec<&'a str>,
}

impl<'a> ArgTokenizer<'a> {
    pub(super) fn new(line: &'a [&'a str]) -> ArgTokenizer<'a> {
        ArgTokenizer { rest: line.iter(), last_arg: "", cluster: "", operands: Vec::new() }
    }

    fn option_token(
        &mut self,
        spec: Option<&'static OptionSpec>,
        attached: Option<&'a str>,
    ) -> Result<ArgToken<'a>, CommandLineError> {
        let typed = self.last_arg;
        let refused = |problem| CommandLineError::Refused(format!("{typed}: {problem}"));
        let spec = spec.ok_or_else(|| refused("unknown option"))?;
        let next_is_value = self.rest.as_slice().first().is_some_and(|next| !next.starts_with('-'));

        let value = match (spec.argument, attached) {
            (Nothing, Some(_)) => return Err(refused("option does not take an argument")),
            (_, Some(attached)) => Some(attached),
            (Nothing, None) => None,
            (Optional, None) if !next_is_value => None,
            (_, None) => {
                self.last_arg = self.rest.next().ok_or_else(|| refused("missing argument"))?;
                Some(self.last_arg)
            }
        };

        Ok(ArgToken { spec, value, last_arg: self.last_arg })
    }
}

impl<'a> Iterator for ArgTokenizer<'a> {
    type Item = Result<ArgToken<'a>, CommandLineError>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.cluster.is_empty() {
            self.last_arg = self.rest.next()?;
            if self.last_arg == "--" {
                self.operands.extend(self.rest.by_ref());
            } else if let Some(long) = self.last_arg.strip_prefix("--") {
                let (name, attached) = long.split_once('=').map_or((long, None), |(name, v)| (name, Some(v)));
                return Some(self.option_token(OPTION_SPECS.iter().find(|spec| spec.name == name), attached));
            } else if let Some(cluster) = self.last_arg.strip_prefix('-').filter(|c| !c.is_empty()) {
                self.cluster = cluster;
            } else {
                self.operands.push(self.last_arg);
            }
        }

        let mut letters = self.cluster.chars();
        let letter = letters.next()?;
        self.cluster = letters.as_str();

        let spec = OPTION_SPECS.iter().find(|spec| spec.letters.contains(letter));
        let takes_rest = spec.is_some_and(|spec| spec.argument != Nothing) && !self.cluster.is_empty();
        let attached = takes_rest.then(|| std::mem::take(&mut self.cluster));
        Some(self.option_token(spec, attached.map(|attached| attached.strip_prefix('=').unwrap_or(attached))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ipvsadm::{NameResolver, read};

    /// A valid line for each command that takes options. Some lines also include the arguments that an option depends on.
    const LINES: [&str; 19] = [
        "--add-service -u 10.0.0.1:80",
        "--add-service -f 1 -p",
        "--edit-service -u 10.0.0.1:80",
        "--edit-service -f 1 -p",
        "--delete-service -f 1",
        "--add-server -f 1 -r 10.0.0.2",
        "--add-server -f 1 -r 10.0.0.2 -i",
        "--add-server -f 1 -r 10.0.0.2 -i --tun-type gue --tun-port 1",
        "--edit-server -f 1 -r 10.0.0.2 -i --tun-type gre",
        "--delete-server -f 1 -r 10.0.0.2",
        "--list",
        "--save",
        "--zero",
        "--clear",
        "--restore",
        "--start-daemon master",
        "--stop-daemon master",
        "--add-laddr -f 1 -z 10.0.0.3",
        "--get-laddr",
    ];
    const VALUES: [&str; 8] = ["7", "10.0.0.7:7", "239.0.0.7", "255.255.255.0", "rr", "flag-1", "gre", "sip"];

    #[test]
    fn every_accepted_option_changes_the_request_or_is_documented() {
        let manual = include_str!("../../../../../docs/reference/ipvsadm.md");
        let no_effect =
            manual.split("\n## ").find(|section| section.starts_with("Options without effect")).unwrap();
        let parse =
            |line: &str| read(&line.split_whitespace().collect::<Vec<_>>(), &NameResolver::numeric()).ok();
        let mut ignored = Vec::new();

        for spec in OPTION_SPECS.iter().filter(|spec| !matches!(spec.meaning, TokenKind::Command(_))) {
            let values = if spec.argument == Argument { &VALUES[..] } else { &[""] };
            let row = no_effect.lines().find(|row| row.starts_with(&format!("| `--{}` |", spec.name)));

            for line in LINES {
                let plain = parse(line).unwrap();
                let accepted: Vec<_> =
                    values.iter().filter_map(|v| parse(&format!("{line} --{} {v}", spec.name))).collect();
                let command = line.split(' ').next().unwrap();
                let is_documented =
                    row.is_some_and(|row| row.contains(command) || row.contains("| always |"));

                if !accepted.is_empty() && accepted.iter().all(|action| *action == plain) && !is_documented {
                    ignored.push(format!("{line} --{}", spec.name));
                }
            }
        }

        assert_eq!(ignored, [""; 0]);
    }
}
