//! Parses the checkers of a real server.

use std::net::{IpAddr, SocketAddr};

use super::global::LOG_NOTICE;
use super::keywords::KeywordAction::{Set, Skip};
use super::keywords::{KeywordArgs, KeywordTable, Keywords};
use super::tracked::{self, TrackerDefinitions, TrackerReference};
use crate::conf::diagnostics::{Result, SourceLocation, quoted};
use crate::conf::perl_regex;
use crate::conf::value::ValueError;
use crate::conf::value::{self, COUNT_MAX, DEFAULT_INITIATOR_NAME, ValueResult};
use crate::model::check::{BodyMatch, Check, CheckSocketOptions, Dialogue, Dns, Http, Probe, Tls, Udp};
use crate::model::desired::Script;
use crate::model::vrrp::Tracked;

/// How often a tracked file is read.
const FILE_INTERVAL_MS: u32 = 500;
const DATAGRAM_BYTES_MAX: u16 = 65_507;

/// Check settings that a virtual server, a real server and a checker can each specify. The innermost value wins.
#[derive(Clone, Default)]
pub(super) struct CheckTiming {
    interval_ms: Option<u32>,
    timeout_ms: Option<u32>,
    retry_ms: Option<u32>,
    retries: Option<u32>,
    rise: Option<u32>,
    pub alpha: Option<bool>,
    host: Option<String>,
}

impl CheckTiming {
    /// Fills in the unset values from the enclosing block's settings.
    pub fn or(&self, outer: &CheckTiming) -> CheckTiming {
        CheckTiming {
            interval_ms: self.interval_ms.or(outer.interval_ms),
            timeout_ms: self.timeout_ms.or(outer.timeout_ms),
            retry_ms: self.retry_ms.or(outer.retry_ms),
            retries: self.retries.or(outer.retries),
            rise: self.rise.or(outer.rise),
            alpha: self.alpha.or(outer.alpha),
            host: self.host.clone().or(outer.host.clone()),
        }
    }
}

pub(super) trait HasCheckTiming: AsMut<CheckTiming> + Sized + 'static {
    const TIMING_KEYWORDS: Keywords<Self> = &[
        ("delay_loop", Set(|t, a| a.seconds(10).map(|ms| t.as_mut().interval_ms = Some(ms)))),
        ("connect_timeout", Set(|t, a| a.seconds(1).map(|ms| t.as_mut().timeout_ms = Some(ms)))),
        ("delay_before_retry", Set(|t, a| a.seconds(0).map(|ms| t.as_mut().retry_ms = Some(ms)))),
        ("retry nb_get_retry", Set(|t, a| a.number(0..=COUNT_MAX).map(|n| t.as_mut().retries = Some(n)))),
        ("rise", Set(|t, a| a.number(1..=COUNT_MAX).map(|n| t.as_mut().rise = Some(n)))),
        ("alpha", Set(|t, a| a.parse_bool().map(|on| t.as_mut().alpha = Some(on)))),
        ("warmup", Skip("a new check runs immediately, and its later runs are spread over the interval")),
        ("log_all_failures", Skip(LOG_NOTICE)),
    ];
    const HOST: Keywords<Self> =
        &[("virtualhost", Set(|t, a| a.text().map(|host| t.as_mut().host = Some(host))))];
}

/// The settings of a checker block of any kind.
#[derive(Clone, Default)]
pub(super) struct CheckerDraft {
    pub timing: CheckTiming,
    ip: Option<IpAddr>,
    port: Option<u16>,
    source: Option<IpAddr>,
    via: CheckSocketOptions,
    urls: Vec<Http>,
    is_1_1: bool,
    has_sni: bool,
    /// The SNI name, HELO name, DNS name, iSCSI target or tracked file, depending on the checker.
    name: Option<String>,
    initiator: Option<String>,
    query_type: Option<u16>,
    /// The `host` blocks of the old SMTP_CHECK syntax.
    hosts: Vec<CheckerDraft>,
    payload: Option<Vec<u8>>,
    reply: Option<Vec<(u8, u8)>>,
    reply_bytes: (Option<u16>, Option<u16>),
    script: Option<Script>,
    user: Option<(Option<String>, Option<String>)>,
    sets_weight: bool,
    weight: Option<(i32, Option<bool>)>,
}

impl AsMut<CheckTiming> for CheckerDraft {
    fn as_mut(&mut self) -> &mut CheckTiming {
        &mut self.timing
    }
}

impl HasCheckTiming for CheckerDraft {}

const CONNECTION: Keywords<CheckerDraft> = &[
    ("connect_ip", Set(|d, a| a.ip().map(|ip| d.ip = Some(ip)))),
    ("connect_port", Set(|d, a| a.number(1..=u16::MAX).map(|port| d.port = Some(port)))),
    ("bindto", Set(|d, a| a.ip().map(|ip| d.source = Some(ip)))),
    ("bind_port", Set(|d, a| a.number(1..=u16::MAX).map(|port| d.via.port = port))),
    ("bind_if", Set(|d, a| a.parse(value::interface).map(|name| d.via.interface = Some(name)))),
    ("fwmark", Set(|d, a| a.number(0..=u32::MAX).map(|mark| d.via.mark = mark))),
];

const HTTP: Keywords<CheckerDraft> = &[
    ("url", Set(url)),
    (
        "http_protocol",
        Set(|d, a| {
            a.choice(&[("1.0", false), ("1.0C", false), ("1.1", true)]).map(|is_1_1| d.is_1_1 = is_1_1)
        }),
    ),
    ("enable_sni", Set(|d, a| a.parse_bool().map(|on| d.has_sni = on))),
    ("sni_name", Set(|d, a| a.parse(sni).map(|name| (d.name, d.has_sni) = (Some(name), true)))),
    // Plinth's checks always behave as these keywords request.
    ("fast_recovery tls_compliant", Set(|_, a| a.parse_bool().map(drop))),
];

const NO_PORTS: Keywords<CheckerDraft> = &[("connect_port bind_port", Skip("ICMP has no ports"))];
const NO_TLS: Keywords<CheckerDraft> =
    &[("enable_sni sni_name", Skip("HTTP_GET does not use TLS; SSL_GET does"))];

const SMTP: Keywords<CheckerDraft> = &[
    ("helo_name", Set(|d, a| a.text().map(|name| d.name = Some(name)))),
    (
        "host",
        Set(|d, a| {
            let mut host = CheckerDraft::default();
            a.block(
                &KeywordTable { name: "host", parts: &[CONNECTION, CheckerDraft::TIMING_KEYWORDS] },
                &mut host,
            )?;

            d.hosts.push(host);
            Ok(())
        }),
    ),
];

const DNS_QUERY_TYPES: [(&str, u16); 12] = [
    ("A", 1),
    ("NS", 2),
    ("CNAME", 5),
    ("SOA", 6),
    ("PTR", 12),
    ("MX", 15),
    ("TXT", 16),
    ("AAAA", 28),
    ("SRV", 33),
    ("RRSIG", 46),
    ("DNSKEY", 48),
    ("ANY", 255),
];

const DNS: Keywords<CheckerDraft> = &[
    ("type", Set(|d, a| a.choice(&DNS_QUERY_TYPES).map(|kind| d.query_type = Some(kind)))),
    ("name", Set(|d, a| a.parse(value::domain).map(|name| d.name = Some(name)))),
];

const UDP: Keywords<CheckerDraft> = &[
    (
        "payload",
        Set(|d, a| match hex_bytes(a)? {
            bytes if bytes.is_empty() || bytes.iter().any(|(_, mask)| *mask != 0xff) => {
                Err(a.error("expected hexadecimal digits"))
            }
            bytes => {
                d.payload = Some(bytes.iter().map(|(byte, _)| *byte).collect());
                Ok(())
            }
        }),
    ),
    ("require_reply", Set(|d, a| hex_bytes(a).map(|bytes| d.reply = Some(bytes)))),
    ("min_reply_length", Set(|d, a| a.number(0..=DATAGRAM_BYTES_MAX).map(|n| d.reply_bytes.0 = Some(n)))),
    ("max_reply_length", Set(|d, a| a.number(0..=u16::MAX).map(|n| d.reply_bytes.1 = Some(n)))),
];

const MISC: Keywords<CheckerDraft> = &[
    ("misc_path", Set(|d, a| tracked::command(a).map(|script| d.script = Some(script)))),
    ("misc_timeout", Set(|d, a| a.seconds(0).map(|ms| d.timing.timeout_ms = Some(ms).filter(|ms| *ms > 0)))),
    ("misc_dynamic", Set(|d, a| a.parse_bool().map(|on| d.sets_weight = on))),
    ("user", Set(|d, a| a.user().map(|user| d.user = Some(user)))),
];

const FILE: Keywords<CheckerDraft> = &[
    ("track_file", Set(|d, a| a.text().map(|name| d.name = Some(name)))),
    ("weight", Set(|d, a| a.weight(i32::MAX).map(|weight| d.weight = Some(weight)))),
    ("dynamic", Skip("the file's value is always added to the weight, unless the track_file has weight 0")),
];

const ISCSI: Keywords<CheckerDraft> = &[
    ("target", Set(|d, a| a.parse(value::iscsi_name).map(|name| d.name = Some(name)))),
    ("initiator", Set(|d, a| a.parse(value::iscsi_name).map(|name| d.initiator = Some(name)))),
];

/// Builds the probes for a checker block. It may also apply the defaults that are specific to the checker's kind.
type ProbeBuilder = fn(&CheckerBlock, &CheckerContext<'_>, &mut Check) -> Result<Vec<Probe>>;

pub(super) static CHECKER_KINDS: [(KeywordTable<CheckerDraft>, ProbeBuilder); 10] = [
    (KeywordTable { name: "TCP_CHECK", parts: &[CONNECTION, CheckerDraft::TIMING_KEYWORDS] }, |_, _, _| {
        Ok(vec![Probe::Tcp])
    }),
    (
        KeywordTable { name: "PING_CHECK", parts: &[NO_PORTS, CONNECTION, CheckerDraft::TIMING_KEYWORDS] },
        |_, _, _| Ok(vec![Probe::Ping(1)]),
    ),
    (
        KeywordTable {
            name: "HTTP_GET",
            parts: &[NO_TLS, HTTP, CONNECTION, CheckerDraft::TIMING_KEYWORDS, CheckerDraft::HOST],
        },
        CheckerBlock::http,
    ),
    (
        KeywordTable {
            name: "SSL_GET",
            parts: &[HTTP, CONNECTION, CheckerDraft::TIMING_KEYWORDS, CheckerDraft::HOST],
        },
        CheckerBlock::http,
    ),
    (
        KeywordTable { name: "SMTP_CHECK", parts: &[SMTP, CONNECTION, CheckerDraft::TIMING_KEYWORDS] },
        CheckerBlock::smtp,
    ),
    (
        KeywordTable { name: "DNS_CHECK", parts: &[DNS, CONNECTION, CheckerDraft::TIMING_KEYWORDS] },
        CheckerBlock::dns,
    ),
    (
        KeywordTable { name: "UDP_CHECK", parts: &[UDP, CONNECTION, CheckerDraft::TIMING_KEYWORDS] },
        CheckerBlock::udp,
    ),
    (KeywordTable { name: "MISC_CHECK", parts: &[MISC, CheckerDraft::TIMING_KEYWORDS] }, CheckerBlock::misc),
    (KeywordTable { name: "FILE_CHECK", parts: &[FILE] }, CheckerBlock::file),
    (
        KeywordTable { name: "ISCSI_CHECK", parts: &[ISCSI, CONNECTION, CheckerDraft::TIMING_KEYWORDS] },
        CheckerBlock::iscsi,
    ),
];

#[derive(Default)]
pub(super) struct Url {
    http: Http,
    text: BodyMatch,
    pattern: Option<(String, SourceLocation)>,
    flags: String,
}

pub(super) const URL: KeywordTable<Url> = KeywordTable {
    name: "url",
    parts: &[&[
        ("path", Set(|u, a| a.text().map(|path| u.http.path = value::request_target(&path)))),
        ("digest", Set(|u, a| a.parse(digest).map(|digest| u.http.digest = Some(digest)))),
        (
            "status_code",
            Set(|u, a| {
                u.http.statuses.push(a.parse(statuses)?);
                while a.has_more() {
                    u.http.statuses.push(a.parse(statuses)?);
                }
                Ok(())
            }),
        ),
        ("virtualhost", Set(|u, a| a.text().map(|host| u.http.host = Some(host)))),
        ("regex", Set(|u, a| a.text().map(|text| u.pattern = Some((text, a.last_value_location()))))),
        ("regex_no_match", Set(|u, a| a.parse_bool().map(|on| u.text.is_unwanted = on))),
        ("regex_options", Set(regex_options)),
        ("regex_min_offset", Set(|u, a| a.number(0..=u32::MAX).map(|n| u.text.from = n))),
        ("regex_max_offset", Set(|u, a| a.number(0..=u32::MAX).map(|n| u.text.to = Some(n)))),
        ("regex_stack", Skip("the regex engine does not use a stack")),
        ("tls_compliant", Set(|_, a| a.parse_bool().map(drop))),
    ]],
};

fn url(draft: &mut CheckerDraft, args: &mut KeywordArgs<'_>) -> Result {
    let mut url = Url::default();
    args.block(&URL, &mut url)?;

    if url.http.path.is_empty() {
        return Err(args.error("path is missing"));
    }

    if let Some((perl, location)) = url.pattern {
        url.text.pattern = perl_regex::translate(&perl, &url.flags).map_err(|error| location.error(error))?;
        url.http.text = Some(url.text);
    } else if url.text != BodyMatch::default() || !url.flags.is_empty() {
        return Err(args.error("regex options are set without a regex"));
    }

    draft.urls.push(url.http);
    Ok(())
}

fn regex_options(url: &mut Url, args: &mut KeywordArgs<'_>) -> Result {
    // Options without a flag letter only tune PCRE, and do not change what matches.
    let options = [
        ("caseless", "i"),
        ("dotall", "s"),
        ("multiline", "m"),
        ("extended", "x"),
        ("ungreedy", "U"),
        ("utf", ""),
        ("never_ucp", ""),
        ("no_auto_capture", ""),
        ("no_auto_possess", ""),
        ("no_dotstar_anchor", ""),
        ("no_start_optimize", ""),
        ("never_backslash_c", ""),
        ("use_offset_limit", ""),
    ];

    while args.has_more() {
        let flag = args.choice(&options)?;
        if !url.flags.contains(flag) {
            url.flags += flag;
        }
    }
    Ok(())
}

fn sni(text: &str) -> ValueResult<String> {
    value::server_name(text).ok_or_else(|| ValueError::HostName(text.into()))
}

fn digest(text: &str) -> ValueResult<[u8; 16]> {
    base::hex::decode(text)
        .and_then(|bytes| bytes.try_into().ok())
        .ok_or_else(|| ValueError::Md5Digest(text.into()))
}

fn statuses(text: &str) -> ValueResult<(u16, u16)> {
    let (low, high) = text.split_once('-').unwrap_or((text, text));
    let low = value::number(low, 100..=599)?;
    Ok((low, value::number(high, low..=599)?))
}

/// Parses hexadecimal bytes into pairs of value and mask. The digit `x` is a wildcard, so its four bits are 0 in the mask. If a word
/// has an odd number of digits, its last digit is a separate byte.
fn hex_bytes(args: &mut KeywordArgs<'_>) -> Result<Vec<(u8, u8)>> {
    let mut bytes = Vec::new();
    while let Some(text) = args.optional() {
        for pair in text.split_whitespace().flat_map(|word| word.as_bytes().chunks(2)) {
            let mut byte = (0u8, 0xffu8);
            for digit in pair {
                byte = match char::from(*digit).to_digit(16) {
                    Some(digit) => (byte.0 << 4 | digit as u8, byte.1 << 4 | 15),
                    None if digit.eq_ignore_ascii_case(&b'x') => (byte.0 << 4, byte.1 << 4),
                    None => return Err(args.error(format!("{} is not hexadecimal", quoted(&text)))),
                };
            }

            bytes.push(byte);
        }
    }

    Ok(bytes)
}

pub(super) struct CheckerBlock {
    kind: &'static (KeywordTable<CheckerDraft>, ProbeBuilder),
    location: SourceLocation,
    pub draft: CheckerDraft,
}

/// The settings that a checker inherits from the enclosing blocks.
pub(super) struct CheckerContext<'a> {
    pub server: SocketAddr,
    pub weight: u32,
    pub timing: CheckTiming,
    pub tls: &'a Tls,
    pub hostname: &'a str,
    pub definitions: &'a TrackerDefinitions,
}

/// Parses the checker block that `args` starts with.
pub(super) fn read(into: &mut Vec<CheckerBlock>, args: &mut KeywordArgs<'_>) -> Result {
    let kind = CHECKER_KINDS
        .iter()
        .find(|(table, _)| table.name == args.keyword.raw)
        .ok_or_else(|| args.error("unknown checker"))?;

    let mut draft = CheckerDraft::default();
    if args.has_block() {
        args.block(&kind.0, &mut draft)?;
    }

    if let Some(script) = &mut draft.script {
        if let Some(user) = draft.user.take() {
            (script.user, script.group) = user;
        }
        args.validate_script(script)?;
    }

    let hosts = std::mem::take(&mut draft.hosts);
    let has_outer_check = hosts.is_empty() || draft.ip.is_some() || draft.port.is_some();

    for host in hosts {
        let draft = CheckerDraft { timing: host.timing.or(&draft.timing), name: draft.name.clone(), ..host };
        into.push(CheckerBlock { kind, location: args.location(), draft });
    }

    into.extend(has_outer_check.then(|| CheckerBlock { kind, location: args.location(), draft }));
    Ok(())
}

impl CheckerBlock {
    pub fn checks(&self, context: &CheckerContext<'_>) -> Result<Vec<Check>> {
        let draft = &self.draft;
        let timing = self.draft.timing.or(&context.timing);
        let address = SocketAddr::new(
            draft.ip.unwrap_or(context.server.ip()),
            draft.port.unwrap_or(context.server.port()),
        );

        let mut check =
            Check { source: draft.source, via: draft.via.clone(), ..Check::new(address, Probe::Tcp) };
        check.interval_ms = timing.interval_ms.unwrap_or(check.interval_ms);
        check.timeout_ms = timing.timeout_ms.unwrap_or(check.timeout_ms);

        let probes = (self.kind.1)(self, context, &mut check)?;
        if !matches!(probes[..], [Probe::File { .. }]) {
            check.retry_ms = timing.retry_ms.unwrap_or(check.retry_ms);
            check.fall = timing.retries.map_or(check.fall, |retries| retries + 1);
            check.rise = timing.rise.unwrap_or(check.rise);
        }

        match probes[..] {
            // Clear the port, so that services on different ports share the check.
            [Probe::Ping(_) | Probe::Script { .. } | Probe::File { .. }] => check.address.set_port(0),
            _ if address.port() == 0 => {
                return Err(self.missing_setting("a connect_port, because its real_server has no port"));
            }
            _ => {}
        }

        if draft.source.is_some_and(|source| source.is_ipv4() != address.is_ipv4()) {
            return Err(self.missing_setting(&format!(
                "a bindto address in the same address family as {}",
                address.ip()
            )));
        }

        Ok(probes.into_iter().map(|probe| Check { probe, ..check.clone() }).collect())
    }

    fn missing_setting(&self, requirement: &str) -> crate::conf::Error {
        self.location.error(format!("{} requires {requirement}", self.kind.0.name))
    }

    fn http(&self, context: &CheckerContext<'_>, check: &mut Check) -> Result<Vec<Probe>> {
        let draft = &self.draft;
        if draft.urls.is_empty() {
            return Err(self.missing_setting("a url"));
        }

        check.retry_ms = 3000;
        let probe = |url: &Http| {
            let host = url.host.clone().or(draft.timing.or(&context.timing).host);
            let name =
                draft.name.clone().or(host.as_deref().and_then(value::server_name)).filter(|_| draft.has_sni);
            let tls = (self.kind.0.name == "SSL_GET").then(|| Tls { name, ..context.tls.clone() });

            Probe::Http(Box::new(Http { host, tls, is_1_1: draft.is_1_1, ..url.clone() }))
        };

        Ok(draft.urls.iter().map(probe).collect())
    }

    fn smtp(&self, context: &CheckerContext<'_>, _: &mut Check) -> Result<Vec<Probe>> {
        Ok(vec![Probe::Dialogue(
            Dialogue::Smtp(self.draft.name.as_deref().unwrap_or(context.hostname).into()),
            None,
        )])
    }

    fn dns(&self, _: &CheckerContext<'_>, check: &mut Check) -> Result<Vec<Probe>> {
        check.fall = 4;
        check.retry_ms = check.interval_ms;
        let name = self.draft.name.as_deref().unwrap_or(".").into();
        Ok(vec![Probe::Dns(Dns { name, kind: self.draft.query_type.unwrap_or(6), ..Dns::default() })])
    }

    fn udp(&self, _: &CheckerContext<'_>, _: &mut Check) -> Result<Vec<Probe>> {
        let CheckerDraft { payload, reply, reply_bytes: (min, max), .. } = &self.draft;
        let expected_bytes = reply.as_ref().map_or(0, Vec::len) as u16;
        let reply_bytes = (min.unwrap_or(0), max.unwrap_or(255.max(expected_bytes).max(min.unwrap_or(0))));
        if reply_bytes.0 > reply_bytes.1 {
            return Err(self.missing_setting("a min_reply_length that does not exceed max_reply_length"));
        }

        let payload = payload.clone().unwrap_or_else(|| b"plinth health check\n".into());
        Ok(vec![Probe::Udp(Udp { payload, reply: reply.clone(), reply_bytes })])
    }

    fn misc(&self, _: &CheckerContext<'_>, check: &mut Check) -> Result<Vec<Probe>> {
        (check.fall, check.timeout_ms) = (1, self.draft.timing.timeout_ms.unwrap_or(check.interval_ms));
        let script = self.draft.script.clone().ok_or_else(|| self.missing_setting("a misc_path"))?;
        Ok(vec![Probe::Script { script, sets_weight: self.draft.sets_weight }])
    }

    fn file(&self, context: &CheckerContext<'_>, check: &mut Check) -> Result<Vec<Probe>> {
        check.fall = 1;
        check.interval_ms = FILE_INTERVAL_MS;

        let name = self.draft.name.as_ref().ok_or_else(|| self.missing_setting("a track_file"))?;
        let reference = TrackerReference {
            object: Tracked::File(name.clone()),
            weight: self.draft.weight,
            location: self.location.clone(),
        };

        let track = context.definitions.resolve(&reference)?;
        let file = context.definitions.files.get(name).ok_or_else(|| self.missing_setting("a track_file"))?;
        if file.initial.is_some_and(|number| number != 0) || file.overwrites {
            return Err(self.missing_setting(
                "a track_file whose init_file has no value and no `overwrite`; write the file beforehand instead",
            ));
        }

        Ok(vec![Probe::File {
            path: file.path.clone(),
            factor: track.weight,
            reverse: track.is_reversed,
            weight: context.weight,
        }])
    }

    fn iscsi(&self, _: &CheckerContext<'_>, _: &mut Check) -> Result<Vec<Probe>> {
        let initiator = self.draft.initiator.as_deref().unwrap_or(DEFAULT_INITIATOR_NAME).into();
        Ok(vec![Probe::Dialogue(Dialogue::Iscsi { initiator, target: self.draft.name.clone() }, None)])
    }
}
