//! tgtadm's options.

use target_config::mgmt::{Mode, Op, TID_ALL, device_type};
use target_config::strtol::{accumulate, radix};
use tool::getopt::{LongOption, OptionSpec, ParsedOption, parse};

use super::{EINVAL, help};
use crate::{Terminal, version_text};

/// `--json`
pub(super) const JSON: char = '\u{1}';
/// `--extended`
pub(super) const EXTENDED: char = '\u{2}';
/// `--root`
pub(super) const ROOT: char = '\u{3}';

/// In tgt, the short options -F and -O take an argument, but their long forms do not.
pub(super) const GRAMMAR: OptionSpec = OptionSpec {
    short: "dhVL:o:m:t:s:c:l:n:v:b:E:f:y:T:I:Q:u:p:H:F:P:B:Y:O:C:S:",
    long: &[
        LongOption::flag("debug", 'd'),
        LongOption::flag("help", 'h'),
        LongOption::flag("version", 'V'),
        LongOption::value("lld", 'L'),
        LongOption::value("op", 'o'),
        LongOption::value("mode", 'm'),
        LongOption::value("tid", 't'),
        LongOption::value("sid", 's'),
        LongOption::value("cid", 'c'),
        LongOption::value("lun", 'l'),
        LongOption::value("name", 'n'),
        LongOption::value("value", 'v'),
        LongOption::value("backing-store", 'b'),
        LongOption::value("bstype", 'E'),
        LongOption::value("bsopts", 'S'),
        LongOption::value("bsoflags", 'f'),
        LongOption::value("blocksize", 'y'),
        LongOption::value("targetname", 'T'),
        LongOption::value("initiator-address", 'I'),
        LongOption::value("initiator-name", 'Q'),
        LongOption::value("user", 'u'),
        LongOption::value("password", 'p'),
        LongOption::value("host", 'H'),
        LongOption::flag("force", 'F'),
        LongOption::value("params", 'P'),
        LongOption::value("bus", 'B'),
        LongOption::value("device-type", 'Y'),
        LongOption::flag("outgoing", 'O'),
        LongOption::value("control-port", 'C'),
        LongOption::flag("json", JSON),
        LongOption::flag("extended", EXTENDED),
        LongOption::value("root", ROOT),
    ],
    exact_only: &[],
};

/// An exit before any request is sent.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum EarlyExit {
    /// Prints to standard output and succeeds.
    Text(String),
    /// Prints to standard error.
    Error {
        text: String,
        /// Also prints a pointer to --help.
        hint: bool,
        code: i32,
    },
}

impl EarlyExit {
    /// An error that prints `tgtadm: TEXT` and has the usual exit code.
    pub fn error(text: impl AsRef<str>) -> Self {
        EarlyExit::Error { text: format!("tgtadm: {}", text.as_ref()), hint: false, code: EINVAL }
    }

    fn misuse(text: String) -> Self {
        EarlyExit::Error { text, hint: true, code: EINVAL }
    }

    pub fn print(self, terminal: &mut Terminal<'_>) -> i32 {
        match self {
            EarlyExit::Text(text) => {
                terminal.print(&text);
                0
            }
            EarlyExit::Error { text, hint, code } => {
                terminal.print_stderr(&format!("{text}\n"));
                if hint {
                    terminal.print_stderr("Try `tgtadm --help' for more information.\n");
                }
                code
            }
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct TgtadmOptions {
    pub op: Option<(Op, String)>,
    pub mode: Option<Mode>,
    pub lld: String,
    pub tid: i32,
    pub sid: u64,
    pub cid: u32,
    pub lun: u64,
    pub host_no: u32,
    pub device_type: u32,
    pub outgoing: bool,
    pub force: bool,
    pub control_port: i16,
    pub debug: bool,
    pub json: bool,
    pub extended: bool,
    pub root: Option<String>,
    /// Arguments that go into the payload, by option.
    pub payload_args: Vec<(char, String)>,
    /// `--params` for a portal. As in tgt, a `--params` before `--mode portal` is taken as a LUN's.
    pub portal_params: Option<String>,
    pub lun_params_text: Option<String>,
    /// All options, in the order given.
    pub given: Vec<char>,
}

impl TgtadmOptions {
    pub fn read(args: &[String]) -> Result<Self, EarlyExit> {
        let parsed = parse(args, &GRAMMAR);
        let mut options = TgtadmOptions {
            tid: TID_ALL,
            lun: u64::MAX,
            device_type: device_type::DISK,
            ..TgtadmOptions::default()
        };

        let mut arguments = std::collections::BTreeMap::new();
        for item in parsed.items {
            match item {
                ParsedOption::Invalid(message) => return Err(EarlyExit::misuse(message)),
                ParsedOption::Option(c, argument) => {
                    let argument = argument.unwrap_or_default();

                    // If an option is repeated with a different value, tgt uses the last value, which can silently drop an access
                    // rule. Allow such a repeat only for the control port, the driver, the mode and the operation, because wrapper
                    // scripts rely on it.
                    let differs = *arguments.entry(c).or_insert_with(|| argument.clone()) != argument;
                    if differs && !"CLmo".contains(c) {
                        return Err(EarlyExit::misuse(format!(
                            "tgtadm: option '-{c}' is given twice; use one call for each value"
                        )));
                    }

                    options.given.push(c);
                    options.apply_option(c, argument)?;
                }
            }
        }

        if let Some(operand) = parsed.operands.first() {
            // It may be a password without its option, or the rest of one that contains a space.
            let has_account =
                options.mode == Some(Mode::Account) || arguments.keys().any(|c| "up".contains(*c));
            let operand = if has_account { base::url::MASK } else { operand };

            return Err(EarlyExit::misuse(format!("tgtadm: unrecognized option '{operand}'")));
        }

        Ok(options)
    }

    fn apply_option(&mut self, c: char, argument: String) -> Result<(), EarlyExit> {
        match c {
            'L' => self.lld = argument,
            'o' => self.op = Some((parse_op(&argument)?, argument)),
            'm' => self.mode = Some(parse_mode(&argument)?),
            't' => self.tid = not_negative(c, &argument)?,
            's' => self.sid = integer(c, &argument)?,
            'c' => self.cid = narrow(c, &argument)?,
            'l' => self.lun = integer(c, &argument)?,
            'H' => self.host_no = narrow(c, &argument)?,
            'C' => self.control_port = not_negative(c, &argument)?,
            'P' if self.mode == Some(Mode::Portal) => self.portal_params = Some(argument),
            'P' => self.lun_params_text = Some(argument),
            'B' => self.host_no = bus_to_host(&argument)?,
            'Y' => self.device_type = parse_device_type(&argument)?,
            'F' => self.force = true,
            'O' => self.outgoing = true,
            'd' => self.debug = true,
            'V' => return Err(EarlyExit::Text(version_text() + "\n")),
            'h' => return Err(EarlyExit::Text(help::text())),
            JSON => self.json = true,
            EXTENDED => self.extended = true,
            ROOT => self.root = Some(argument),
            _ => self.payload_args.push((c, argument)),
        }
        Ok(())
    }

    /// The argument of an option that goes into the payload.
    pub fn payload_arg(&self, c: char) -> Option<&str> {
        self.payload_args.iter().find(|(other, _)| *other == c).map(|(_, a)| a.as_str())
    }

    /// Builds the request's payload: the arguments in tgt's order, joined by commas.
    pub fn payload(&self) -> String {
        let mut parts = Vec::new();
        if let Some(name) = self.payload_arg('n') {
            // If the operation needs no value and none is given, tgt sends C's rendering of a null string.
            parts.push(format!("{name}={}", self.payload_arg('v').unwrap_or("(null)")));
        }

        let tape = self.device_type == device_type::TAPE;
        let keys = [
            ('b', "path"),
            ('E', "bstype"),
            ('S', "bsopts"),
            ('f', "bsoflags"),
            ('y', "blocksize"),
            ('T', "targetname"),
            ('I', "initiator-address"),
            ('Q', "initiator-name"),
            ('u', "user"),
            ('p', "password"),
        ];

        for (c, key) in keys {
            match self.payload_arg(c) {
                _ if c == 'E' && tape => parts.push(format!("{key}=ssc")),
                Some(argument) => parts.push(format!("{key}={argument}")),
                None => {}
            }
        }

        if let Some(params) = &self.lun_params_text {
            parts.push(format!("targetOps {params},"));
        }

        if let Some(params) = &self.portal_params {
            parts.push(format!("portalOps {params},"));
        }

        parts.join(",")
    }
}

fn parse_mode(text: &str) -> Result<Mode, EarlyExit> {
    Ok(match text {
        "system" | "sys" => Mode::System,
        "target" | "tgt" => Mode::Target,
        "logicalunit" | "lu" => Mode::Device,
        "portal" | "pt" => Mode::Portal,
        "session" | "sess" => Mode::Session,
        "connection" | "conn" => Mode::Connection,
        "account" => Mode::Account,
        "lld" => Mode::Lld,
        _ => {
            return Err(EarlyExit::Error {
                text: format!("tgtadm: unknown mode: {text}"),
                hint: false,
                code: 1,
            });
        }
    })
}

fn parse_op(text: &str) -> Result<Op, EarlyExit> {
    Ok(match text {
        "new" => Op::New,
        "delete" => Op::Delete,
        "bind" => Op::Bind,
        "unbind" => Op::Unbind,
        "show" => Op::Show,
        "update" => Op::Update,
        "stat" => Op::Stats,
        "start" => Op::Start,
        "stop" => Op::Stop,
        _ => {
            let text = format!("tgtadm: unknown operation: {text}");
            return Err(EarlyExit::Error { text, hint: false, code: 1 });
        }
    })
}

fn parse_device_type(text: &str) -> Result<u32, EarlyExit> {
    Ok(match text {
        "disk" => device_type::DISK,
        "tape" | "ssc" => device_type::TAPE,
        "cd" => device_type::CD,
        "changer" => device_type::CHANGER,
        "osd" => device_type::OSD,
        "pt" => device_type::PASS_THROUGH,
        _ => return Err(EarlyExit::error(format!("unknown target type: {text}"))),
    })
}

fn invalid(c: char, text: &str) -> EarlyExit {
    EarlyExit::misuse(format!("-{c} argument value '{text}' invalid"))
}

fn out_of_range(c: char, text: &str) -> EarlyExit {
    EarlyExit::misuse(format!("-{c} argument value '{text}' out of range"))
}

/// Parses a number like `strtoull` with base 0: a negative number wraps around, and `u64::MAX` is invalid. Unlike tgt, this function
/// refuses text after the digits.
fn integer(c: char, text: &str) -> Result<u64, EarlyExit> {
    let trimmed = text.trim_start_matches([' ', '\t', '\n', '\x0b', '\x0c', '\r']);
    let (negative, digits) = match trimmed.strip_prefix('-') {
        Some(digits) => (true, digits),
        None => (false, trimmed.strip_prefix('+').unwrap_or(trimmed)),
    };
    if !digits.starts_with(|c: char| c.is_ascii_digit()) {
        return Err(invalid(c, text));
    }

    let (base, digits) = radix(digits);
    if !digits.trim_end().chars().all(|digit| digit.is_digit(base)) {
        return Err(invalid(c, text));
    }

    let value = accumulate(digits, base).ok_or_else(|| invalid(c, text))?;
    let value = if negative { value.wrapping_neg() } else { value };
    if value == u64::MAX { Err(invalid(c, text)) } else { Ok(value) }
}

/// Like [`integer`], for a smaller type.
fn narrow<T: TryFrom<u64>>(c: char, text: &str) -> Result<T, EarlyExit> {
    T::try_from(integer(c, text)?).map_err(|_| out_of_range(c, text))
}

/// Like [`narrow`]. Negative numbers wrap around, so they are out of range too.
fn not_negative<T: TryFrom<u64>>(c: char, text: &str) -> Result<T, EarlyExit> {
    narrow(c, text)
}

/// Looks up the SCSI host of `bus,device` in /sys/bus.
fn bus_to_host(text: &str) -> Result<u32, EarlyExit> {
    let Some((bus, device)) = text.split_once(',') else {
        // tgt continues with its error number as the host number, which matches no host.
        return Ok((-EINVAL).cast_unsigned());
    };

    let found = || -> Option<u32> {
        let entries = std::fs::read_dir(format!("/sys/bus/{bus}/devices/{device}")).ok()?;
        let names = entries.filter_map(|e| e.ok()?.file_name().into_string().ok());
        names.filter_map(|n| n.strip_prefix("host")?.parse().ok()).last()
    };

    found().ok_or_else(|| EarlyExit::error(format!("can't find bus: {bus}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_parsed_like_strtoull() {
        assert_eq!(integer('l', "0x10"), Ok(16));
        assert_eq!(integer('l', "010"), Ok(8));
        assert_eq!(integer('l', "18446744073709551614"), Ok(u64::MAX - 1));

        for text in ["", "x", "5x", "1,2", "08", "-1", "18446744073709551615", "99999999999999999999"] {
            assert_eq!(integer('l', text), Err(invalid('l', text)), "{text}");
        }

        assert_eq!(not_negative::<i32>('t', "-5"), Err(out_of_range('t', "-5")));
        assert_eq!(not_negative::<i32>('t', "4294967295"), Err(out_of_range('t', "4294967295")));
        assert_eq!(not_negative::<i16>('C', "70000"), Err(out_of_range('C', "70000")));
    }

    #[test]
    fn request_payloads_match_stock_tgtadm() {
        let payload = |line: &str| {
            let args: Vec<_> = line.split(' ').map(str::to_owned).collect();
            TgtadmOptions::read(&args).unwrap().payload()
        };

        assert_eq!(
            payload("t -y 4096 -b /x -E aio -f direct"),
            "path=/x,bstype=aio,bsoflags=direct,blocksize=4096"
        );
        assert_eq!(payload("t -m pt -P portal=a"), "portalOps portal=a,");
        assert_eq!(payload("t -P portal=a -m pt"), "targetOps portal=a,");
        assert_eq!(payload("t -n x"), "x=(null)");
        assert_eq!(payload("t -u d -p c -u d"), "user=d,password=c");
        assert_eq!(payload("t -Y tape -E x"), "bstype=ssc");
    }
}
