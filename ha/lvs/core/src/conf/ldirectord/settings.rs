//! The keywords of ldirectord.cf and the settings that they produce.

use std::net::IpAddr;

use self::KeywordScope::{Both, Global, Section};
use self::SettingAction::{Reject, Set, Skip};
use crate::conf::diagnostics::SourceLocation;
use crate::conf::value::ValueError;
use crate::conf::value::{self, COUNT_MAX, SECONDS_MAX, ValueResult};
use crate::model::{LOCAL_ADDRESSES_MAX, Protocol, Scheduler, SchedulerFlags};

/// A value that is interpreted once the rest of its section is known.
#[derive(Clone, Debug)]
pub(super) struct DeferredValue {
    pub text: String,
    pub location: SourceLocation,
}

impl DeferredValue {
    /// The value without its surrounding quotes.
    pub fn unquoted_text(&self) -> &str {
        self.text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(&self.text)
    }

    fn unquoted(&self) -> ValueResult<Option<DeferredValue>> {
        if self.text.starts_with('"') && self.unquoted_text().len() == self.text.len() {
            return Err(ValueError::UnclosedQuote);
        }
        Ok(Some(DeferredValue { text: self.unquoted_text().into(), location: self.location.clone() }))
    }

    fn seconds(&self) -> ValueResult<Option<u32>> {
        value::seconds(self.unquoted_text(), 10).map(Some)
    }

    fn count(&self) -> ValueResult<Option<u32>> {
        value::number(self.unquoted_text(), 1..=COUNT_MAX).map(Some)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CheckType {
    Negotiate,
    Connect,
    Ping,
    External,
    Perl,
    On,
    Off,
    /// Runs the given number of connect checks between two negotiate checks.
    Combined(u32),
}

/// The settings of the top level, or of one section.
#[derive(Default)]
pub(super) struct LdirectordSettings {
    pub check_timeout_ms: Option<u32>,
    pub negotiate_timeout_ms: Option<u32>,
    pub interval_ms: Option<u32>,
    pub pings: Option<u32>,
    pub fall: Option<u32>,
    pub rise: Option<u32>,
    pub is_quiescent: Option<bool>,
    pub fallback: Option<DeferredValue>,
    pub fallback6: Option<DeferredValue>,
    pub fallback_command: Option<DeferredValue>,
    pub slow_start_ms: Option<u32>,
    pub drain_ms: Option<u32>,
    pub auto_reloads: bool,
    pub maintenance: Option<DeferredValue>,
    pub servers: Vec<DeferredValue>,
    pub check_type: Option<CheckType>,
    pub check_port: Option<u16>,
    pub command: Option<DeferredValue>,
    pub service: Option<DeferredValue>,
    pub request: Option<DeferredValue>,
    pub receive: Option<DeferredValue>,
    pub is_head: bool,
    pub host: Option<DeferredValue>,
    pub login: Option<DeferredValue>,
    pub password: Option<DeferredValue>,
    pub database: Option<DeferredValue>,
    pub secret: Option<DeferredValue>,
    pub scheduler: Option<Scheduler>,
    pub flags: SchedulerFlags,
    pub persistence_s: Option<u32>,
    pub mask: Option<IpAddr>,
    /// An inner `None` means `fwm`.
    pub protocol: Option<(Option<Protocol>, SourceLocation)>,
    pub one_packet: bool,
    pub local: Vec<IpAddr>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum KeywordScope {
    Global,
    Section,
    Both,
}

pub(super) enum SettingAction {
    Set(fn(&mut LdirectordSettings, &DeferredValue) -> ValueResult<()>),
    /// The keyword has no effect, for the given reason.
    Skip(&'static str),
    /// The keyword is unsupported, so the file is rejected. The text describes a workaround.
    Reject(&'static str),
}

/// All keywords. Alternative spellings are separated by spaces.
pub(super) const KEYWORDS: &[(&str, KeywordScope, SettingAction)] = &[
    ("checktimeout", Both, Set(|s, v| v.seconds().map(|ms| s.check_timeout_ms = ms))),
    ("negotiatetimeout", Both, Set(|s, v| v.seconds().map(|ms| s.negotiate_timeout_ms = ms))),
    ("checkinterval", Both, Set(|s, v| v.seconds().map(|ms| s.interval_ms = ms))),
    ("checkcount", Both, Set(|s, v| v.count().map(|n| s.pings = n))),
    ("failurecount", Both, Set(|s, v| v.count().map(|n| s.fall = n))),
    ("rise", Both, Set(|s, v| v.count().map(|n| s.rise = n))),
    ("quiescent", Both, Set(|s, v| value::parse_bool(v.unquoted_text()).map(|on| s.is_quiescent = Some(on)))),
    ("fallback", Both, Set(|s, v| v.unquoted().map(|v| s.fallback = v))),
    ("fallback6", Both, Set(|s, v| v.unquoted().map(|v| s.fallback6 = v))),
    ("fallbackcommand", Both, Set(|s, v| v.unquoted().map(|v| s.fallback_command = v))),
    (
        "slow_start",
        Both,
        Set(|s, v| value::seconds(v.unquoted_text(), 0).map(|ms| s.slow_start_ms = Some(ms))),
    ),
    ("drain_timeout", Both, Set(|s, v| value::seconds(v.unquoted_text(), 0).map(|ms| s.drain_ms = Some(ms)))),
    ("autoreload", Global, Set(|s, v| value::parse_bool(v.unquoted_text()).map(|on| s.auto_reloads = on))),
    ("maintenancedir", Global, Set(|s, v| v.unquoted().map(|v| s.maintenance = v))),
    ("real real6", Section, Set(|s, v| v.unquoted().map(|v| s.servers.extend(v)))),
    ("checktype", Section, Set(|s, v| check_type(v.unquoted_text()).map(|kind| s.check_type = Some(kind)))),
    (
        "checkport",
        Section,
        Set(|s, v| value::number(v.unquoted_text(), 1..=u16::MAX).map(|port| s.check_port = Some(port))),
    ),
    ("checkcommand", Section, Set(|s, v| v.unquoted().map(|v| s.command = v))),
    ("service", Section, Set(|s, v| v.unquoted().map(|v| s.service = v))),
    ("request", Section, Set(|s, v| v.unquoted().map(|v| s.request = v))),
    ("receive", Section, Set(|s, v| v.unquoted().map(|v| s.receive = v))),
    (
        "httpmethod",
        Section,
        Set(|s, v| {
            value::choice(v.unquoted_text(), &[("GET", false), ("HEAD", true)])
                .map(|is_head| s.is_head = is_head)
        }),
    ),
    ("virtualhost", Section, Set(|s, v| v.unquoted().map(|v| s.host = v))),
    ("login", Section, Set(|s, v| v.unquoted().map(|v| s.login = v))),
    ("passwd", Section, Set(|s, v| v.unquoted().map(|v| s.password = v))),
    ("database", Section, Set(|s, v| v.unquoted().map(|v| s.database = v))),
    ("secret", Section, Set(|s, v| v.unquoted().map(|v| s.secret = v))),
    (
        "scheduler",
        Section,
        Set(|s, v| value::scheduler(v.unquoted_text()).map(|scheduler| s.scheduler = Some(scheduler))),
    ),
    (
        "schedflags",
        Section,
        Set(|s, v| {
            v.unquoted_text().split(',').try_for_each(|flag| value::scheduler_flag(flag.trim(), &mut s.flags))
        }),
    ),
    (
        "persistent",
        Section,
        Set(|s, v| {
            value::number(v.unquoted_text(), 0..=SECONDS_MAX)
                .map(|n| s.persistence_s = Some(n).filter(|n| *n > 0))
        }),
    ),
    ("netmask", Section, Set(|s, v| value::mask(v.unquoted_text()).map(|mask| s.mask = Some(mask)))),
    (
        "protocol",
        Section,
        Set(|s, v| {
            value::choice(v.unquoted_text(), &PROTOCOLS)
                .map(|protocol| s.protocol = Some((protocol, v.location.clone())))
        }),
    ),
    ("ops", Section, Set(|s, v| value::parse_bool(v.unquoted_text()).map(|on| s.one_packet = on))),
    (
        "local_address",
        Section,
        Set(|s, v| {
            value::range(&v.unquoted_text().replace("->", "-"), LOCAL_ADDRESSES_MAX)
                .map(|addresses| s.local.extend(addresses))
        }),
    ),
    // ldirectord uses these values only in mail, so they are effectively comments.
    ("servicename comment", Section, Set(|_, _| Ok(()))),
    (
        "emailalert emailalertfrom emailalertfreq emailalertstatus smtp",
        Both,
        Skip("Plinth sends no email; alert on the metrics instead"),
    ),
    ("logfile monitorfile", Both, Skip("changes are written to the daemon's log")),
    ("fork supervised", Global, Skip("the node daemon runs all checks concurrently")),
    ("cleanstop", Both, Skip("the table outlives the daemon; `plinth lvs forget` removes a file's services")),
    ("readdquiescent", Global, Skip("a manually deleted server stays deleted until the file changes")),
    ("callback", Global, Skip("the callback is not run; copy the file to the other director yourself")),
    ("load", Section, Skip("ldirectord also ignores it")),
    ("execute", Global, Reject("load that file as well with `plinth lvs use`")),
    ("timeout connecttimeout", Both, Reject("use checktimeout or negotiatetimeout")),
];

const PROTOCOLS: [(&str, Option<Protocol>); 3] =
    [("tcp", Some(Protocol::Tcp)), ("udp", Some(Protocol::Udp)), ("fwm", None)];

fn check_type(text: &str) -> ValueResult<CheckType> {
    use CheckType::{Combined, Connect, External, Negotiate, Off, On, Perl, Ping};

    let kinds = [
        ("negotiate", Negotiate),
        ("connect", Connect),
        ("ping", Ping),
        ("external", External),
        ("external-perl", Perl),
        ("on", On),
        ("off", Off),
    ];

    if text.starts_with(|c: char| c.is_ascii_digit()) {
        value::number(text, 0..=COUNT_MAX).map(Combined)
    } else {
        value::choice(text, &kinds)
    }
}
