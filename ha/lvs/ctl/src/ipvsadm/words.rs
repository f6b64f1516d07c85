//! Tokenises a command line as popt does for ipvsadm: clustered short options, attached or separate arguments, and no
//! abbreviations.

use std::slice::Iter;

use Takes::{Argument, Nothing, Optional};

/// The command that a line starts with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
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

/// An option that may be given once per line. If several are invalid, the first in this order is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Topic {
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
pub(super) enum Meaning {
    Command(Command),
    Topic(Topic),
    Ipv6,
    Sort,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Takes {
    Nothing,
    Argument,
    /// Takes the next word, unless it starts with a dash.
    Optional,
}

/// A command or option that ipvsadm recognises.
#[derive(Clone, Copy, Debug)]
pub(super) struct Known {
    pub(super) name: &'static str,
    letters: &'static str,
    takes: Takes,
    pub(super) meaning: Meaning,
}

const fn command(name: &'static str, letters: &'static str, takes: Takes, command: Command) -> Known {
    Known { name, letters, takes, meaning: Meaning::Command(command) }
}

const fn option(name: &'static str, letters: &'static str, takes: Takes, topic: Topic) -> Known {
    Known { name, letters, takes, meaning: Meaning::Topic(topic) }
}

static KNOWN: &[Known] = &[
    command("add-service", "A", Nothing, Command::AddService),
    command("edit-service", "E", Nothing, Command::EditService),
    command("delete-service", "D", Nothing, Command::DeleteService),
    command("clear", "C", Nothing, Command::Clear),
    command("list", "Ll", Nothing, Command::List),
    command("add-server", "a", Nothing, Command::AddServer),
    command("delete-server", "d", Nothing, Command::DeleteServer),
    command("edit-server", "e", Nothing, Command::EditServer),
    command("set", "", Nothing, Command::Set),
    command("start-daemon", "", Argument, Command::StartDaemon),
    command("stop-daemon", "", Argument, Command::StopDaemon),
    command("restore", "R", Nothing, Command::Restore),
    command("save", "S", Nothing, Command::Save),
    command("zero", "Z", Nothing, Command::Zero),
    command("add-laddr", "P", Nothing, Command::AddLocalAddress),
    command("del-laddr", "Q", Nothing, Command::DeleteLocalAddress),
    command("get-laddr", "G", Nothing, Command::ListLocalAddresses),
    command("help", "h", Nothing, Command::Help),
    command("version", "v", Nothing, Command::Version),
    option("numeric", "n", Nothing, Topic::Numeric),
    option("connection", "c", Nothing, Topic::Connection),
    option("tcp-service", "t", Argument, Topic::Service),
    option("udp-service", "u", Argument, Topic::Service),
    option("sctp-service", "", Argument, Topic::Service),
    option("fwmark-service", "f", Argument, Topic::Service),
    option("scheduler", "s", Argument, Topic::Scheduler),
    option("persistent", "p", Optional, Topic::Persistent),
    option("netmask", "M", Argument, Topic::Netmask),
    option("real-server", "r", Argument, Topic::Server),
    option("gatewaying", "g", Nothing, Topic::Forward),
    option("masquerading", "m", Nothing, Topic::Forward),
    option("ipip", "i", Nothing, Topic::Forward),
    option("fullnat", "", Nothing, Topic::Forward),
    option("weight", "w", Argument, Topic::Weight),
    option("u-threshold", "x", Argument, Topic::Upper),
    option("l-threshold", "y", Argument, Topic::Lower),
    option("mcast-interface", "", Argument, Topic::Interface),
    option("timeout", "", Nothing, Topic::Timeout),
    option("daemon", "", Nothing, Topic::Daemon),
    option("stats", "", Nothing, Topic::Stats),
    option("rate", "", Nothing, Topic::Rate),
    option("thresholds", "", Nothing, Topic::Thresholds),
    option("persistent-conn", "", Nothing, Topic::PersistentConn),
    option("nosort", "", Nothing, Topic::NoSort),
    option("syncid", "", Argument, Topic::SyncId),
    option("exact", "X", Nothing, Topic::Exact),
    option("ops", "o", Nothing, Topic::OnePacket),
    option("pe", "", Argument, Topic::Engine),
    option("sched-flags", "b", Argument, Topic::Flags),
    option("mcast-group", "", Argument, Topic::Group),
    option("mcast-port", "", Argument, Topic::Port),
    option("mcast-ttl", "", Argument, Topic::Ttl),
    option("sync-maxlen", "", Argument, Topic::Length),
    option("tun-info", "", Nothing, Topic::TunnelInfo),
    option("tun-type", "", Argument, Topic::TunnelType),
    option("tun-port", "", Argument, Topic::TunnelPort),
    option("tun-nocsum", "", Nothing, Topic::NoChecksum),
    option("tun-csum", "", Nothing, Topic::Checksum),
    option("tun-remcsum", "", Nothing, Topic::RemoteChecksum),
    option("laddr", "z", Argument, Topic::LocalAddress),
    option("json", "", Nothing, Topic::Json),
    Known { name: "ipv6", letters: "6", takes: Nothing, meaning: Meaning::Ipv6 },
    Known { name: "sort", letters: "", takes: Nothing, meaning: Meaning::Sort },
];

fn name_of(meaning: Meaning) -> &'static str {
    KNOWN.iter().find(|known| known.meaning == meaning).map_or("", |known| known.name)
}

impl Command {
    /// The name used in error messages.
    pub(super) fn name(self) -> &'static str {
        if self == Command::Clear { "flush" } else { name_of(Meaning::Command(self)) }
    }
}

impl Topic {
    /// The name used in error messages.
    pub(super) fn name(self) -> &'static str {
        match self {
            Topic::Service => "service-address",
            Topic::Forward => "forwarding-method",
            _ => name_of(Meaning::Topic(self)),
        }
    }
}

/// A recognised word of a command line.
#[derive(Clone, Copy, Debug)]
pub(super) struct Word<'a> {
    pub(super) known: &'static Known,
    pub(super) value: Option<&'a str>,
    /// The last command-line argument consumed for this word.
    pub(super) typed: &'a str,
}

/// Iterates over the recognised words of a line, or popt's error messages.
pub(super) struct Words<'a> {
    rest: Iter<'a, &'a str>,
    typed: &'a str,
    cluster: &'a str,
    /// The non-option arguments seen so far.
    pub(super) operands: Vec<&'a str>,
}

impl<'a> Words<'a> {
    pub(super) fn new(line: &'a [&'a str]) -> Words<'a> {
        Words { rest: line.iter(), typed: "", cluster: "", operands: Vec::new() }
    }

    fn word(&mut self, known: Option<&'static Known>, joined: Option<&'a str>) -> Result<Word<'a>, String> {
        let typed = self.typed;
        let known = known.ok_or_else(|| format!("{typed}: unknown option"))?;
        let is_followed = self.rest.as_slice().first().is_some_and(|next| !next.starts_with('-'));
        let value = match (known.takes, joined) {
            (Nothing, Some(_)) => return Err(format!("{typed}: option does not take an argument")),
            (_, Some(joined)) => Some(joined),
            (Nothing, None) => None,
            (Optional, None) if !is_followed => None,
            (_, None) => {
                self.typed = self.rest.next().ok_or_else(|| format!("{typed}: missing argument"))?;
                Some(self.typed)
            }
        };
        Ok(Word { known, value, typed: self.typed })
    }
}

impl<'a> Iterator for Words<'a> {
    type Item = Result<Word<'a>, String>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.cluster.is_empty() {
            self.typed = self.rest.next()?;
            if self.typed == "--" {
                self.operands.extend(self.rest.by_ref());
            } else if let Some(long) = self.typed.strip_prefix("--") {
                let (name, joined) = long.split_once('=').map_or((long, None), |(name, v)| (name, Some(v)));
                return Some(self.word(KNOWN.iter().find(|known| known.name == name), joined));
            } else if let Some(cluster) = self.typed.strip_prefix('-').filter(|c| !c.is_empty()) {
                self.cluster = cluster;
            } else {
                self.operands.push(self.typed);
            }
        }
        let mut letters = self.cluster.chars();
        let letter = letters.next()?;
        self.cluster = letters.as_str();
        let known = KNOWN.iter().find(|known| known.letters.contains(letter));
        let takes_rest = known.is_some_and(|known| known.takes != Nothing) && !self.cluster.is_empty();
        let joined = takes_rest.then(|| std::mem::take(&mut self.cluster));
        Some(self.word(known, joined.map(|joined| joined.strip_prefix('=').unwrap_or(joined))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ipvsadm::{Names, read};

    /// A valid line for each command that takes options, with the words that these options depend on.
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
        let harmless =
            manual.split("\n## ").find(|section| section.starts_with("Options without effect")).unwrap();
        let parse = |line: &str| read(&line.split_whitespace().collect::<Vec<_>>(), &Names::none()).ok();
        let mut ignored = Vec::new();
        for known in KNOWN.iter().filter(|known| !matches!(known.meaning, Meaning::Command(_))) {
            let values = if known.takes == Argument { &VALUES[..] } else { &[""] };
            let row = harmless.lines().find(|row| row.starts_with(&format!("| `--{}` |", known.name)));
            for line in LINES {
                let plain = parse(line).unwrap();
                let accepted: Vec<_> =
                    values.iter().filter_map(|v| parse(&format!("{line} --{} {v}", known.name))).collect();
                let command = line.split(' ').next().unwrap();
                let is_documented =
                    row.is_some_and(|row| row.contains(command) || row.contains("| always |"));
                if !accepted.is_empty() && accepted.iter().all(|order| *order == plain) && !is_documented {
                    ignored.push(format!("{line} --{}", known.name));
                }
            }
        }
        assert_eq!(ignored, [""; 0]);
    }
}
