//! Parses ldirectord.cf: `word=value` lines at the top level, and indented in the section of each `virtual=`.

mod checks;
mod real_server;
mod resolver;
mod settings;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use lvs_model::desired::{DesiredConfig, DesiredServer, DesiredService, Script};
use lvs_model::{Family, Protocol, SERVICES_MAX, Scheduler, Service, ServiceKey};

use self::checks::{CheckBuilder, service_name};
use self::resolver::CachingResolver;
use self::settings::{CheckType, DeferredValue, KEYWORDS, KeywordScope, LdirectordSettings, SettingAction};
use crate::diagnostics::{Notices, Result, SourceLocation, hint, quoted};
use crate::host_access::HostAccess;
use crate::services::{self, ServiceCollector};
use crate::value_error::ValueError;
use crate::{encoding, value};

/// Keywords that may be repeated, and whose values accumulate.
const REPEATABLE_KEYWORDS: [&str; 4] = ["real", "real6", "local_address", "schedflags"];

struct VirtualSection {
    family: Family,
    /// The value of `virtual`.
    value: DeferredValue,
    own: LdirectordSettings,
}

#[derive(Default)]
struct LdirectordFile {
    top: LdirectordSettings,
    sections: Vec<VirtualSection>,
    is_in_section: bool,
    /// The line on which each keyword was set, at the top level or in the section with the given number.
    said: BTreeMap<(Option<usize>, String), usize>,
    notices: Notices,
}

pub(crate) fn read(path: &str, text: &str, files: &mut dyn HostAccess) -> Result<DesiredConfig> {
    let (whole, mut file) = (SourceLocation::whole(path), LdirectordFile::default());
    file.notices.warn_if_non_root_writable(path, files);
    for (line, number) in text.lines().zip(1..) {
        let (line, place) = (without_comment(line).trim_end(), whole.at(number, 1));
        encoding::check(line, &place)?;
        if !line.is_empty() {
            file.line(line, &place)?;
        }
    }
    let (mut names, mut services) = (CachingResolver::new(files), ServiceCollector::default());
    let LdirectordFile { top, sections, mut notices, .. } = file;
    for section in &sections {
        let wanted = section.service(&top, &mut names, &mut notices)?;
        services.add(wanted, &section.value.place, &mut notices)?;
    }
    Ok(DesiredConfig {
        services: services.all,
        auto_reloads: top.auto_reloads,
        notices: notices.lines,
        ..DesiredConfig::default()
    })
}

/// Strips the comment. Quoted text may contain quotes, as in a `receive` for JSON, so it ends at a quote that is not immediately
/// followed by `#`.
fn without_comment(line: &str) -> &str {
    let mut quotes = 0usize;
    for (at, c) in line.char_indices().take(encoding::LINE_BYTES_MAX) {
        quotes += usize::from(c == '"');
        if c == '#' {
            let (before, text) = (&line[..at], line[..at].trim_end());
            let is_closed =
                quotes.is_multiple_of(2) || (quotes > 1 && text.ends_with('"') && text.len() < before.len());
            let goes_on = before.ends_with('"') && line[at..].contains('"');
            if is_closed && !goes_on {
                return before;
            }
        }
    }
    line
}

impl LdirectordFile {
    fn line(&mut self, line: &str, start: &SourceLocation) -> Result {
        let statement = line.trim_start();
        let place = start.after(&line[..line.len() - statement.len()]);
        let (word, text) = match statement.split_once('=') {
            Some((word, text)) => (word.trim_end(), text.trim_start()),
            None if statement == "supervised" => (statement, "yes"),
            // Quote only the first word, because a password may follow.
            None => {
                return Err(place.error(format!(
                    "{} is not followed by = and a value",
                    quoted(statement.split([' ', '\t', '"']).next().unwrap_or_default())
                )));
            }
        };
        let value = DeferredValue {
            text: text.into(),
            place: start.after(line.strip_suffix(text).unwrap_or_default()),
        };
        if let Some(family) =
            [("virtual", Family::Inet), ("virtual6", Family::Inet6)].iter().find(|(name, _)| *name == word)
        {
            if self.sections.len() >= SERVICES_MAX {
                return Err(place.error(format!("there is room for {SERVICES_MAX} services")));
            }
            self.sections.push(VirtualSection {
                family: family.1,
                value,
                own: LdirectordSettings::default(),
            });
            self.is_in_section = true;
            return Ok(());
        }
        let is_indented = statement.len() < line.len();
        if is_indented && !self.is_in_section && !self.sections.is_empty() {
            return Err(place.error(format!(
                "{} is indented, but a line before it that is not has ended the section",
                quoted(word)
            )));
        }
        self.is_in_section &= is_indented;
        self.set(word, &place, &value)
    }

    fn set(&mut self, word: &str, place: &SourceLocation, value: &DeferredValue) -> Result {
        let Some((_, home, action)) =
            KEYWORDS.iter().find(|(names, ..)| names.split(' ').any(|name| name == word))
        else {
            let known =
                KEYWORDS.iter().flat_map(|(names, ..)| names.split(' ')).chain(["virtual", "virtual6"]);
            return Err(place.error(format!("unknown word {}{}", quoted(word), hint(word, known))));
        };
        let scope = self.is_in_section.then_some(self.sections.len());
        let into = match (self.sections.last_mut().filter(|_| self.is_in_section), home) {
            (Some(_), KeywordScope::Top) => {
                return Err(
                    place.error(format!("{word} is for the whole file: write it without indentation"))
                );
            }
            (None, KeywordScope::Section) => {
                return Err(
                    place.error(format!("{word} belongs to a virtual=: write it below one, indented"))
                );
            }
            (Some(section), _) => {
                if word.starts_with("fallback")
                    && word != "fallbackcommand"
                    && word.ends_with('6') != (section.family == Family::Inet6)
                {
                    return Err(place.error("fallback goes with virtual, and fallback6 with virtual6"));
                }
                &mut section.own
            }
            (None, _) => &mut self.top,
        };
        match action {
            SettingAction::Set(_) if value.text.is_empty() => {
                return Err(value.place.error(format!("{word}: a value is missing")));
            }
            SettingAction::Set(set) => {
                set(into, value).map_err(|why| value.place.error(format!("{word}: {why}")))?;
            }
            SettingAction::Skip(why) => self.notices.warn_no_effect(place, word, why),
            SettingAction::Refuse(way) => return Err(place.error(format!("{word} is not supported: {way}"))),
        }
        if let Some(line) = self
            .said
            .insert((scope, word.into()), place.line)
            .filter(|_| !REPEATABLE_KEYWORDS.contains(&word))
        {
            self.notices.say(place, format!("{word} stands in line {line} already: the later one counts"));
        }
        Ok(())
    }
}

impl VirtualSection {
    fn key(&self, names: &mut CachingResolver<'_>) -> Result<ServiceKey> {
        let (text, family) = (self.value.plain(), self.family);
        let wrong = |why| self.value.place.error(format!("virtual: {why}"));
        let address = match resolver::split(text) {
            (host, Some(port)) => {
                SocketAddr::new(names.host(host, family).map_err(wrong)?, names.port(port).map_err(wrong)?)
            }
            (mark, None) => {
                let mark = value::number(mark, 1..=u32::MAX)
                    .map_err(|_| wrong(ValueError::VirtualService(text.into())))?;
                return match &self.own.protocol {
                    Some((Some(_), place)) => Err(place.error("the protocol of a mark is fwm")),
                    _ => Ok(ServiceKey::Mark { mark, family }),
                };
            }
        };
        let protocol = match &self.own.protocol {
            Some((protocol, place)) => {
                protocol.ok_or_else(|| place.error("the protocol of an address is tcp or udp"))?
            }
            None if address.port() == 53 => Protocol::Udp,
            None => Protocol::Tcp,
        };
        if address.port() == 0 && self.own.persistence_s.is_none() {
            return Err(wrong(ValueError::PortZeroNotPersistent));
        }
        Ok(ServiceKey::Port { protocol, address })
    }

    fn service(
        &self,
        top: &LdirectordSettings,
        names: &mut CachingResolver<'_>,
        notices: &mut Notices,
    ) -> Result<DesiredService> {
        let (own, place, key) = (&self.own, &self.value.place, self.key(names)?);
        let service = Service {
            flags: own.flags,
            persistence: own
                .persistence_s
                .map(|seconds| services::persistence(key, seconds, own.mask, place))
                .transpose()?,
            one_packet: own.one_packet,
            local_addresses: own.local.clone(),
            ..Service::new(key, own.scheduler.unwrap_or(Scheduler::Wrr))
        };
        if own.mask.is_some() && own.persistence_s.is_none() {
            notices.warn_no_effect(place, "netmask", "the service is not persistent");
        }
        let mut wanted = DesiredService::new(service, place.short());
        wanted.lists_idle_sorry_server = own.is_quiescent.or(top.is_quiescent).unwrap_or(true);
        wanted.slow_start_ms = own.slow_start_ms.or(top.slow_start_ms).unwrap_or(0);
        wanted.drain_ms = own.drain_ms.or(top.drain_ms).unwrap_or(wanted.drain_ms);
        self.servers(&mut wanted, top, names, notices)?;
        if own.check_type == Some(CheckType::Off) {
            notices.say(place, format!("with checktype=off no server of {key} gets connections"));
            wanted.servers.iter_mut().for_each(|one| one.server.weight = 0);
        } else {
            self.fallback(&mut wanted, top, names, notices)?;
        }
        Ok(wanted)
    }

    fn servers(
        &self,
        wanted: &mut DesiredService,
        top: &LdirectordSettings,
        names: &mut CachingResolver<'_>,
        notices: &mut Notices,
    ) -> Result {
        let (key, inhibit) = (wanted.service.key, wanted.lists_idle_sorry_server);
        let checks = CheckBuilder::new(top, &self.own, key, &self.value.place, names.files.hostname())?;
        for DeferredValue { text, place } in &self.own.servers {
            let real = real_server::real(text, self.family, names)
                .map_err(|why| place.error(format!("real: {why}")))?;
            for mut server in real.servers {
                let checks = checks.of(
                    server.address,
                    real.pair.as_ref().map(|pair| (pair, place)),
                    names,
                    notices,
                )?;
                services::fit(&mut server, key, place, notices)?;
                services::is_new(wanted, &server, place)?;
                wanted.servers.push(DesiredServer {
                    alpha: !checks.is_empty(),
                    checks,
                    inhibit,
                    ..DesiredServer::new(server)
                });
            }
        }
        Ok(())
    }

    fn fallback(
        &self,
        wanted: &mut DesiredService,
        top: &LdirectordSettings,
        names: &mut CachingResolver<'_>,
        notices: &mut Notices,
    ) -> Result {
        let key = wanted.service.key;
        let of_family = |all: &LdirectordSettings| {
            if self.family == Family::Inet { all.fallback.clone() } else { all.fallback6.clone() }
        };
        if let Some(DeferredValue { text, place }) = of_family(&self.own).or(of_family(top)) {
            let mut server = real_server::fallback(&text, self.family, names)
                .map_err(|why| place.error(format!("fallback: {why}")))?;
            services::fit(&mut server, key, &place, notices)?;
            wanted.sorry = Some(server);
        }
        if let Some(command) = self.own.fallback_command.as_ref().or(top.fallback_command.as_ref()) {
            let protocol = match key {
                ServiceKey::Port { protocol, .. } => protocol.to_string().to_lowercase(),
                ServiceKey::Mark { .. } => "fwm".into(),
            };
            let script = |what: &str| {
                let line =
                    format!("{} {what} '{}:{}' {protocol}", command.text, service_name(key), key.port());
                Some(Script { words: vec!["/bin/sh".into(), "-c".into(), line], ..Script::default() })
            };
            (wanted.quorum_down, wanted.quorum_up) = (script("start"), script("stop"));
            wanted.notifies_at_start = true;
        }
        Ok(())
    }
}

/// Valid files with each kind of section, for the keyword audit.
#[cfg(test)]
pub(crate) fn contexts() -> Vec<crate::keyword_audit::AuditContext> {
    let section =
        |more: &str| format!("virtual=10.0.0.80:80;\treal=10.0.0.1:80 masq;\tpersistent=9;\t{more};");
    let kinds = [
        "service=http",
        "checktype=connect",
        "checktype=ping",
        "checktype=external;\tcheckcommand=/bin/false",
        "service=radius;\tlogin=a;\tpasswd=b;\tsecret=c",
        "service=mysql;\tlogin=a;\tdatabase=b;\trequest=c",
    ];
    let six = "virtual6=[fd00::80]:80;";
    let texts = kinds.map(|kind| section(kind) + "\t@@").into_iter();
    let texts = texts.chain([format!("@@;{}", section("service=http")), format!("{six}\t@@")]);
    let words = || KEYWORDS.iter().flat_map(|(names, ..)| names.split(' ')).collect();
    texts.map(|text| crate::keyword_audit::AuditContext { path: "/a.cf", text, words: words() }).collect()
}
