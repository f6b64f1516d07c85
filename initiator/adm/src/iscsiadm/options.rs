//! Parses iscsiadm's options. They are checked in the same order as in open-iscsi, so that both report the same first error.

use initiator_records::VERSION;
use tool::getopt::{Grammar, Item, JSON, Long, Takes, parse};

use super::help::HELP;
use super::portal::Portal;
use crate::Terminal;
use crate::code::Code;

const ROOT: char = '\u{2}';
const FORCE: char = '\u{3}';
/// The maximum length of an interface name.
const IFACE_NAME_MAX: usize = 64;

const GRAMMAR: Grammar = Grammar {
    short: "RlDVhm:a:b:c:C:p:P:T:H:i:I:U:k:L:d:r:n:v:o:sSt:ux:A:W",
    long: &[
        Long::value("mode", 'm'),
        Long::value("portal", 'p'),
        Long::value("targetname", 'T'),
        Long::value("interface", 'I'),
        Long::value("op", 'o'),
        Long::value("type", 't'),
        Long::value("name", 'n'),
        Long::value("value", 'v'),
        Long::value("host", 'H'),
        Long::value("sid", 'r'),
        Long::flag("rescan", 'R'),
        Long::value("print", 'P'),
        Long::flag("discover", 'D'),
        Long::flag("login", 'l'),
        Long::value("loginall", 'L'),
        Long::flag("logout", 'u'),
        Long::value("logoutall", 'U'),
        Long::flag("stats", 's'),
        Long::value("killiscsid", 'k'),
        Long::value("debug", 'd'),
        Long::flag("show", 'S'),
        Long::flag("version", 'V'),
        Long::flag("help", 'h'),
        Long::value("submode", 'C'),
        Long::value("ip", 'a'),
        Long::value("packetsize", 'b'),
        Long::value("count", 'c'),
        Long::value("interval", 'i'),
        Long::value("index", 'x'),
        Long { name: "portal_type", takes: Takes::Optional, code: 'A' },
        Long::flag("no_wait", 'W'),
    ],
    whole: &[Long::flag("json", JSON), Long::value("root", ROOT), Long::flag("force", FORCE)],
};

/// The argument of `--mode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Discovers targets with the default settings, and lists discovery records.
    Discovery,
    /// Manages discovery records, and discovers targets with a record's settings.
    DiscoveryDb,
    /// Node records, and their sessions.
    Node,
    /// Sessions.
    Session,
    /// Adapters.
    Host,
    /// Interface records.
    Iface,
    /// The firmware's boot targets.
    Firmware,
}

/// For each mode: its keyword, its name in messages, and the options that it accepts.
const MODES: &[(&str, Mode, &str, &str)] = &[
    ("discovery", Mode::Discovery, "discovery", "DSIPdmntplov"),
    ("discoverydb", Mode::DiscoveryDb, "discovery", "DSIPdmntplov"),
    ("node", Mode::Node, "node", "RsPIdmlSonvupTULW"),
    ("session", Mode::Session, "session", "PiRdrmusonuSv"),
    ("host", Mode::Host, "host", "CHdmPotnvxA"),
    ("iface", Mode::Iface, "iface", "HIdnvmPoCabci"),
    ("fw", Mode::Firmware, "fw", "dmlWnv"),
];

/// A set of `--op`s.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ops(u16);

impl Ops {
    pub const NONE: Ops = Ops(0);
    pub const NEW: Ops = Ops(1);
    pub const DELETE: Ops = Ops(2);
    pub const UPDATE: Ops = Ops(4);
    pub const SHOW: Ops = Ops(8);
    pub const NONPERSISTENT: Ops = Ops(16);
    pub const APPLY: Ops = Ops(32);
    pub const APPLY_ALL: Ops = Ops(64);
    /// The default operations of a discovery: new, delete and update.
    pub const ALL_OF_A_DISCOVERY: Ops = Ops(1 | 2 | 4);

    fn of(word: &str) -> Ops {
        match word {
            "new" => Ops::NEW,
            "delete" => Ops::DELETE,
            "update" => Ops::UPDATE,
            "show" => Ops::SHOW,
            "nonpersistent" => Ops::NONPERSISTENT,
            "apply" => Ops::APPLY,
            "applyall" => Ops::APPLY_ALL,
            "login" => Ops(128),
            "logout" => Ops(256),
            _ => Ops::NONE,
        }
    }

    /// Whether the set contains `op`.
    pub fn has(self, op: Ops) -> bool {
        self.0 & op.0 != 0
    }

    /// Whether the only operation, if any, is `show`.
    pub fn only_shows(self) -> bool {
        self == Ops::NONE || self == Ops::SHOW
    }
}

/// `--type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    SendTargets,
    Isns,
    Slp,
    Firmware,
}

/// The parsed command line.
#[derive(Debug)]
pub struct Options {
    pub mode: Mode,
    pub op: Ops,
    /// `--name` and `--value`, in pairs.
    pub params: Vec<(String, String)>,
    pub kind: Option<Kind>,
    pub portal: Option<Portal>,
    pub target: Option<String>,
    pub ifaces: Vec<String>,
    pub sid: Option<u32>,
    /// The `--print` level, or -1 if it was not given.
    pub level: i32,
    pub submode: Option<String>,
    pub login: bool,
    pub logout: bool,
    pub rescan: bool,
    pub stats: bool,
    pub discover: bool,
    pub secrets: bool,
    pub login_all: Option<String>,
    pub logout_all: Option<String>,
    pub wait: bool,
    pub json: bool,
    pub force: bool,
}

/// Parses the command line. After a usage error, or an option that needs no mode such as `--help`, returns the exit code as the
/// error.
pub fn read(args: &[String], t: &mut Terminal<'_>) -> Result<Options, Code> {
    let items = parse(args, &GRAMMAR).items;
    let mut o = Options {
        mode: Mode::Node,
        op: Ops::NONE,
        params: Vec::new(),
        kind: None,
        portal: None,
        target: None,
        ifaces: Vec::new(),
        sid: None,
        level: -1,
        submode: None,
        login: false,
        logout: false,
        rescan: false,
        stats: false,
        discover: false,
        secrets: false,
        login_all: None,
        logout_all: None,
        wait: true,
        json: false,
        force: false,
    };
    let (mut mode, mut kill, mut bad) = (None, None, None);
    let (mut name, mut value) = (None, None);
    for item in &items {
        let (c, argument) = match item {
            Item::Bad(message) => {
                t.complain(&format!("{message}\n"));
                // The C library records the option's letter for a short option or a missing argument.
                bad = message.split_once("-- '").and_then(|(_, c)| c.chars().next()).or(bad);
                continue;
            }
            Item::Option(c, argument) => (*c, argument.clone().unwrap_or_default()),
        };
        match c {
            'm' => mode = Some(mode_of(&argument, &items, t)?),
            'k' => kill = Some(killed(&argument, t)?),
            'n' => name = Some(argument),
            'v' => value = Some(argument),
            'V' => {
                t.print(&format!("iscsiadm version {VERSION}\n"));
                return Err(Code::Done);
            }
            'h' => {
                t.print(HELP);
                return Err(Code::Done);
            }
            c => o.take(c, argument, t)?,
        }
        if let (Some(_), Some(_)) = (&name, &value) {
            o.params.extend(name.take().zip(value.take()));
        }
    }
    if let Some(c) = bad {
        return Err(invalid(t, &format!("unrecognized character '{c}'")));
    }
    if let Some(priority) = kill {
        return Err(refuse_to_kill(priority, t));
    }
    o.mode = mode.ok_or_else(|| usage(t))?;
    Ok(o)
}

impl Options {
    fn take(&mut self, c: char, argument: String, t: &mut Terminal<'_>) -> Result<(), Code> {
        match c {
            't' => self.kind = kind_of(&argument),
            'o' => {
                self.op = Ops(self.op.0 | Ops::of(&argument).0);
                if self.op == Ops::NONE {
                    return Err(invalid(t, &format!("can not recognize operation: '{argument}'")));
                }
            }
            'r' => match argument.parse().ok().filter(|sid| *sid > 0) {
                Some(sid) => self.sid = Some(sid),
                None => {
                    t.complain(&format!("iscsiadm: {argument} is an invalid session ID or path\n"));
                    return Err(Code::Other);
                }
            },
            'P' => self.level = number(&argument),
            'T' if argument.is_empty() => {
                return Err(invalid(t, "--targetname is empty; without it every target is meant"));
            }
            'T' => self.target = Some(argument),
            'p' => self.portal = Some(Portal::parse(&argument).map_err(|e| invalid(t, &e))?),
            'I' if argument.is_empty() || argument.len() > IFACE_NAME_MAX => {
                t.print(&format!(
                    "Invalid iface name {argument}. Must be from 1 to {IFACE_NAME_MAX} characters.\n"
                ));
                return Err(Code::Invalid);
            }
            'I' => self.ifaces.push(argument),
            'C' => self.submode = Some(argument),
            'L' => self.login_all = Some(argument),
            'U' => self.logout_all = Some(argument),
            'D' => self.discover = true,
            'l' => self.login = true,
            'u' => self.logout = true,
            'R' => self.rescan = true,
            's' => self.stats = true,
            'S' => self.secrets = true,
            'W' => self.wait = false,
            JSON => self.json = true,
            FORCE => self.force = true,
            ROOT => t.root = base::Root::new(argument),
            // Ignore the adapter options and the debug level.
            _ => {}
        }
        Ok(())
    }
}

/// Prints `Try ... --help` and returns the exit code for a usage error.
pub fn usage(t: &mut Terminal<'_>) -> Code {
    t.complain("Try `iscsiadm --help' for more information.\n");
    Code::Invalid
}

fn invalid(t: &mut Terminal<'_>, text: &str) -> Code {
    t.complain(&format!("iscsiadm: {text}\n"));
    Code::Invalid
}

/// Parses a number like atoi(3), ignoring any trailing text.
fn number(text: &str) -> i32 {
    let (sign, digits) = text.strip_prefix('-').map_or((1, text), |rest| (-1, rest));
    let end = digits.find(|c: char| !c.is_ascii_digit()).unwrap_or(digits.len());
    digits.get(..end).and_then(|d| d.parse::<i32>().ok()).unwrap_or(0) * sign
}

fn kind_of(word: &str) -> Option<Kind> {
    match word {
        "sendtargets" | "st" => Some(Kind::SendTargets),
        "slp" => Some(Kind::Slp),
        "isns" => Some(Kind::Isns),
        "fw" => Some(Kind::Firmware),
        _ => None,
    }
}

/// Parses the mode, and checks that it accepts every option on the command line.
fn mode_of(word: &str, items: &[Item], t: &mut Terminal<'_>) -> Result<Mode, Code> {
    let Some((_, mode, name, allowed)) = MODES.iter().find(|m| m.0 == word) else {
        return Err(invalid(t, &format!("mode '{word}' is not yet supported")));
    };
    for item in items {
        let c = match item {
            Item::Option(JSON | ROOT | FORCE, _) => continue,
            Item::Option(c, _) => *c,
            Item::Bad(message) => {
                t.complain(&format!("{message}\n"));
                '?'
            }
        };
        if !allowed.contains(c) {
            return Err(invalid(t, &format!("{name} mode: option '-{c}' is not allowed/supported")));
        }
    }
    Ok(*mode)
}

fn killed(argument: &str, t: &mut Terminal<'_>) -> Result<i32, Code> {
    match number(argument) {
        priority if priority < 0 => Err(invalid(
            t,
            &format!(
                "Invalid killiscsid priority {priority} Priority must be greater than or equal to zero."
            ),
        )),
        priority => Ok(priority),
    }
}

/// Refuses `--killiscsid`. The daemon runs more than iSCSI sessions, so only its supervisor or administrator should stop it.
fn refuse_to_kill(priority: i32, t: &mut Terminal<'_>) -> Code {
    if priority != 0 {
        t.complain(&format!("iscsiadm: Invalid iscsid priority {priority}. Priority must be 0.\n"));
        return Code::Done;
    }
    t.complain(
        "iscsiadm: Could not stop iscsid: sessions are in plinthd, with everything else of this node. Log out of them \
         (iscsiadm -m session -u), or stop plinthd by its supervisor or with SIGTERM\n",
    );
    Code::Invalid
}
