//! Parses iscsiadm's options. They are checked in the same order as in open-iscsi, so that both report the same first error.

use initiator_core::records::VERSION;
use initiator_engine::local::exit_code::AdmExitCode;
use tool::getopt::{GetoptResult, HasArg, JSON, LongOption, OptionSpec, ParsedOption, parse};

use super::help::HELP;
use super::portal::PortalArgument;
use crate::adm::Terminal;

const ROOT: char = '\u{2}';
const FORCE: char = '\u{3}';
/// The maximum length of an interface name.
const IFACE_NAME_MAX: usize = 64;

const GRAMMAR: OptionSpec = OptionSpec {
    short: "RlDVhm:a:b:c:C:p:P:T:H:i:I:U:k:L:d:r:n:v:o:sSt:ux:A:W",
    long: &[
        LongOption::value("mode", 'm'),
        LongOption::value("portal", 'p'),
        LongOption::value("targetname", 'T'),
        LongOption::value("interface", 'I'),
        LongOption::value("op", 'o'),
        LongOption::value("type", 't'),
        LongOption::value("name", 'n'),
        LongOption::value("value", 'v'),
        LongOption::value("host", 'H'),
        LongOption::value("sid", 'r'),
        LongOption::flag("rescan", 'R'),
        LongOption::value("print", 'P'),
        LongOption::flag("discover", 'D'),
        LongOption::flag("login", 'l'),
        LongOption::value("loginall", 'L'),
        LongOption::flag("logout", 'u'),
        LongOption::value("logoutall", 'U'),
        LongOption::flag("stats", 's'),
        LongOption::value("killiscsid", 'k'),
        LongOption::value("debug", 'd'),
        LongOption::flag("show", 'S'),
        LongOption::flag("version", 'V'),
        LongOption::flag("help", 'h'),
        LongOption::value("submode", 'C'),
        LongOption::value("ip", 'a'),
        LongOption::value("packetsize", 'b'),
        LongOption::value("count", 'c'),
        LongOption::value("interval", 'i'),
        LongOption::value("index", 'x'),
        LongOption { name: "portal_type", has_arg: HasArg::Optional, code: 'A' },
        LongOption::flag("no_wait", 'W'),
    ],
    exact_only: &[
        LongOption::flag("json", JSON),
        LongOption::value("root", ROOT),
        LongOption::flag("force", FORCE),
    ],
};

/// The argument of `--mode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IscsiadmMode {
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
const MODES: &[(&str, IscsiadmMode, &str, &str)] = &[
    ("discovery", IscsiadmMode::Discovery, "discovery", "DSIPdmntplov"),
    ("discoverydb", IscsiadmMode::DiscoveryDb, "discovery", "DSIPdmntplov"),
    ("node", IscsiadmMode::Node, "node", "RsPIdmlSonvupTULW"),
    ("session", IscsiadmMode::Session, "session", "PiRdrmusonuSv"),
    ("host", IscsiadmMode::Host, "host", "CHdmPotnvxA"),
    ("iface", IscsiadmMode::Iface, "iface", "HIdnvmPoCabci"),
    ("fw", IscsiadmMode::Firmware, "fw", "dmlWnv"),
];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OperationSet(u16);

impl OperationSet {
    pub const NONE: OperationSet = OperationSet(0);
    pub const NEW: OperationSet = OperationSet(1);
    pub const DELETE: OperationSet = OperationSet(2);
    pub const UPDATE: OperationSet = OperationSet(4);
    pub const SHOW: OperationSet = OperationSet(8);
    pub const NONPERSISTENT: OperationSet = OperationSet(16);
    pub const APPLY: OperationSet = OperationSet(32);
    pub const APPLY_ALL: OperationSet = OperationSet(64);
    /// The default operations of a discovery: new, delete and update.
    pub const DISCOVERY_DEFAULTS: OperationSet = OperationSet(1 | 2 | 4);

    fn of(word: &str) -> OperationSet {
        match word {
            "new" => OperationSet::NEW,
            "delete" => OperationSet::DELETE,
            "update" => OperationSet::UPDATE,
            "show" => OperationSet::SHOW,
            "nonpersistent" => OperationSet::NONPERSISTENT,
            "apply" => OperationSet::APPLY,
            "applyall" => OperationSet::APPLY_ALL,
            "login" => OperationSet(128),
            "logout" => OperationSet(256),
            _ => OperationSet::NONE,
        }
    }

    pub fn has(self, op: OperationSet) -> bool {
        self.0 & op.0 != 0
    }

    /// Whether the only operation, if any, is `show`.
    pub fn is_show_only(self) -> bool {
        self == OperationSet::NONE || self == OperationSet::SHOW
    }
}

/// `--type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiscoveryType {
    SendTargets,
    Isns,
    Slp,
    Firmware,
}

/// The parsed command line.
#[derive(Debug)]
pub struct IscsiadmOptions {
    pub mode: IscsiadmMode,
    pub op: OperationSet,
    /// `--name` and `--value`, in pairs.
    pub params: Vec<(String, String)>,
    pub kind: Option<DiscoveryType>,
    pub portal: Option<PortalArgument>,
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

impl Default for IscsiadmOptions {
    fn default() -> IscsiadmOptions {
        IscsiadmOptions {
            mode: IscsiadmMode::Node,
            op: OperationSet::NONE,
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
        }
    }
}

/// Parses the command line. Returns `Err` with the exit code in two cases: after a usage error, and after handling an option that
/// needs no mode, such as `--help`.
pub fn read(args: &[String], t: &mut Terminal<'_>) -> Result<IscsiadmOptions, AdmExitCode> {
    let GetoptResult { items, bad_short_option, .. } = parse(args, &GRAMMAR);
    let mut o = IscsiadmOptions::default();
    let mut mode = None;
    let mut kill = None;
    let mut name = None;
    let mut value = None;

    for item in &items {
        let (c, argument) = match item {
            ParsedOption::Invalid(message) => {
                t.print_stderr(&format!("{message}\n"));
                continue;
            }
            ParsedOption::Option(c, argument) => (*c, argument.clone().unwrap_or_default()),
        };

        match c {
            'm' => mode = Some(mode_of(&argument, &items, t)?),
            'k' => kill = Some(parse_kill_priority(&argument, t)?),
            'n' => name = Some(argument),
            'v' => value = Some(argument),
            'V' => {
                t.print(&format!("iscsiadm version {VERSION}\n"));
                return Err(AdmExitCode::Done);
            }
            'h' => {
                t.print(HELP);
                return Err(AdmExitCode::Done);
            }
            c => o.apply_option(c, argument, t)?,
        }

        if let (Some(_), Some(_)) = (&name, &value) {
            o.params.extend(name.take().zip(value.take()));
        }
    }

    if let Some(c) = bad_short_option {
        return Err(invalid(t, &format!("unrecognized character '{c}'")));
    }
    if let Some(priority) = kill {
        return Err(reject_killiscsid(priority, t));
    }

    o.mode = mode.ok_or_else(|| usage(t))?;
    Ok(o)
}

/// Parses a session's number, or the sysfs path of the session or of one of its disks.
fn session_number(argument: &str) -> Option<u32> {
    let from_path = || {
        let path = std::fs::canonicalize(argument).ok()?;
        path.iter().find_map(|name| name.to_str()?.strip_prefix("session")?.parse().ok())
    };

    argument.parse().ok().or_else(from_path)
}

impl IscsiadmOptions {
    fn apply_option(&mut self, c: char, argument: String, t: &mut Terminal<'_>) -> Result<(), AdmExitCode> {
        match c {
            't' => self.kind = kind_of(&argument),
            'o' => {
                self.op = OperationSet(self.op.0 | OperationSet::of(&argument).0);
                if self.op == OperationSet::NONE {
                    return Err(invalid(t, &format!("can not recognize operation: '{argument}'")));
                }
            }
            'r' => match session_number(&argument).filter(|sid| *sid > 0) {
                Some(sid) => self.sid = Some(sid),
                None => {
                    t.print_stderr(&format!("iscsiadm: {argument} is an invalid session ID or path\n"));
                    return Err(AdmExitCode::Other);
                }
            },
            'P' => self.level = number(&argument),
            'T' if argument.is_empty() => {
                return Err(invalid(t, "--targetname must not be empty; omit it to select all targets"));
            }
            'T' => self.target = Some(argument),
            'p' => {
                self.portal =
                    Some(PortalArgument::parse(&argument).map_err(|e| invalid(t, &format!("{e:#}")))?);
            }
            'I' if argument.is_empty() || argument.len() > IFACE_NAME_MAX => {
                t.print(&format!(
                    "Invalid iface name {argument}. Must be from 1 to {IFACE_NAME_MAX} characters.\n"
                ));
                return Err(AdmExitCode::Invalid);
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
pub fn usage(t: &mut Terminal<'_>) -> AdmExitCode {
    t.print_stderr("Try `iscsiadm --help' for more information.\n");
    AdmExitCode::Invalid
}

fn invalid(t: &mut Terminal<'_>, text: &str) -> AdmExitCode {
    t.print_stderr(&format!("iscsiadm: {text}\n"));
    AdmExitCode::Invalid
}

/// Parses a number like atoi(3), ignoring any trailing text.
fn number(text: &str) -> i32 {
    let (sign, digits) = text.strip_prefix('-').map_or((1, text), |rest| (-1, rest));
    let end = digits.find(|c: char| !c.is_ascii_digit()).unwrap_or(digits.len());
    digits.get(..end).and_then(|d| d.parse::<i32>().ok()).unwrap_or(0) * sign
}

fn kind_of(word: &str) -> Option<DiscoveryType> {
    match word {
        "sendtargets" | "st" => Some(DiscoveryType::SendTargets),
        "slp" => Some(DiscoveryType::Slp),
        "isns" => Some(DiscoveryType::Isns),
        "fw" => Some(DiscoveryType::Firmware),
        _ => None,
    }
}

/// Parses the mode, and checks that it accepts every option on the command line.
fn mode_of(word: &str, items: &[ParsedOption], t: &mut Terminal<'_>) -> Result<IscsiadmMode, AdmExitCode> {
    let Some((_, mode, name, allowed)) = MODES.iter().find(|m| m.0 == word) else {
        return Err(invalid(t, &format!("mode '{word}' is not yet supported")));
    };

    for item in items {
        let c = match item {
            ParsedOption::Option(JSON | ROOT | FORCE, _) => continue,
            ParsedOption::Option(c, _) => *c,
            ParsedOption::Invalid(message) => {
                t.print_stderr(&format!("{message}\n"));
                '?'
            }
        };
        if !allowed.contains(c) {
            return Err(invalid(t, &format!("{name} mode: option '-{c}' is not allowed/supported")));
        }
    }

    Ok(*mode)
}

fn parse_kill_priority(argument: &str, t: &mut Terminal<'_>) -> Result<i32, AdmExitCode> {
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
fn reject_killiscsid(priority: i32, t: &mut Terminal<'_>) -> AdmExitCode {
    if priority != 0 {
        t.print_stderr(&format!("iscsiadm: Invalid iscsid priority {priority}. Priority must be 0.\n"));
        return AdmExitCode::Done;
    }

    t.print_stderr(
        "iscsiadm: Could not stop iscsid: the sessions run in plinthd, along with all other services of this node. Log out of them \
         (iscsiadm -m session -u), or stop plinthd through its supervisor or with SIGTERM\n",
    );

    AdmExitCode::Invalid
}
