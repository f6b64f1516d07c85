//! Parses ldirectord.cf, which consists of `keyword=value` lines. Global settings are not indented. Each `virtual=` line starts a
//! section of indented settings.

mod checks;
mod real_server;
mod resolver;
mod settings;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use self::checks::{CheckBuilder, service_name};
use self::resolver::CachingResolver;
use self::settings::{CheckType, DeferredValue, KEYWORDS, KeywordScope, LdirectordSettings, SettingAction};
use crate::conf::diagnostics::{Notices, Result, SourceLocation, hint, quoted};
use crate::conf::host_access::HostAccess;
use crate::conf::services::{self, ServiceCollector};
use crate::conf::value::ValueError;
use crate::conf::{source_text, value};
use crate::model::desired::{DesiredConfig, DesiredServer, DesiredService, Script};
use crate::model::{Family, Protocol, SERVICES_MAX, Scheduler, Service, ServiceKey};

/// Keywords that may be repeated, and whose values accumulate.
const REPEATABLE_KEYWORDS: [&str; 4] = ["real", "real6", "local_address", "schedflags"];

struct VirtualSection {
    family: Family,
    /// The value of `virtual`.
    value: DeferredValue,
    settings: LdirectordSettings,
}

#[derive(Default)]
struct LdirectordFile {
    global: LdirectordSettings,
    sections: Vec<VirtualSection>,
    is_in_section: bool,
    /// The line on which each keyword was set. The key is the section's number (`None` for the top level) and the keyword.
    keyword_lines: BTreeMap<(Option<usize>, String), usize>,
    notices: Notices,
}

pub(crate) fn read(path: &str, text: &str, files: &mut dyn HostAccess) -> Result<DesiredConfig> {
    let file_location = SourceLocation::whole_file(path);
    let mut file = LdirectordFile::default();
    file.notices.warn_if_non_root_writable(path, files);

    for (line, number) in text.lines().zip(1..) {
        let line = without_comment(line).trim_end();
        let location = file_location.at(number, 1);
        source_text::check(line, &location)?;

        if !line.is_empty() {
            file.parse_line(line, &location)?;
        }
    }

    let mut resolver = CachingResolver::new(files);
    let mut services = ServiceCollector::default();
    let LdirectordFile { global, sections, mut notices, .. } = file;
    for section in &sections {
        let desired = section.service(&global, &mut resolver, &mut notices)?;
        services.add(desired, &section.value.location, &mut notices)?;
    }

    Ok(DesiredConfig {
        services: services.all,
        auto_reloads: global.auto_reloads,
        notices: notices.lines,
        ..DesiredConfig::default()
    })
}

/// Strips the comment from a line. A `#` inside quoted text does not start a comment. Neither does a `#` directly after a quote if
/// another quote follows, because quoted text may itself contain quotes, as in a `receive` for JSON.
fn without_comment(line: &str) -> &str {
    let mut quotes = 0usize;
    for (at, c) in line.char_indices().take(source_text::LINE_BYTES_MAX) {
        quotes += usize::from(c == '"');
        if c == '#' {
            let before = &line[..at];
            let text = line[..at].trim_end();
            let is_closed =
                quotes.is_multiple_of(2) || (quotes > 1 && text.ends_with('"') && text.len() < before.len());
            let continues = before.ends_with('"') && line[at..].contains('"');
            if is_closed && !continues {
                return before;
            }
        }
    }

    line
}

impl LdirectordFile {
    fn parse_line(&mut self, line: &str, start: &SourceLocation) -> Result {
        let statement = line.trim_start();
        let location = start.after(&line[..line.len() - statement.len()]);
        let (word, text) = match statement.split_once('=') {
            Some((word, text)) => (word.trim_end(), text.trim_start()),
            None if statement == "supervised" => (statement, "yes"),
            // Quote only the first word, because a password may follow.
            None => {
                return Err(location.error(format!(
                    "expected = and a value after {}",
                    quoted(statement.split([' ', '\t', '"']).next().unwrap_or_default())
                )));
            }
        };

        let value = DeferredValue {
            text: text.into(),
            location: start.after(line.strip_suffix(text).unwrap_or_default()),
        };

        if let Some(family) =
            [("virtual", Family::Inet), ("virtual6", Family::Inet6)].iter().find(|(name, _)| *name == word)
        {
            if self.sections.len() >= SERVICES_MAX {
                return Err(location.error(format!("too many services (the limit is {SERVICES_MAX})")));
            }

            self.sections.push(VirtualSection {
                family: family.1,
                value,
                settings: LdirectordSettings::default(),
            });

            self.is_in_section = true;
            return Ok(());
        }

        let is_indented = statement.len() < line.len();
        if is_indented && !self.is_in_section && !self.sections.is_empty() {
            return Err(location.error(format!(
                "{} is indented, but an earlier unindented line ended the section",
                quoted(word)
            )));
        }

        self.is_in_section &= is_indented;
        self.set(word, &location, &value)
    }

    fn set(&mut self, word: &str, location: &SourceLocation, value: &DeferredValue) -> Result {
        let Some((_, valid_scope, action)) =
            KEYWORDS.iter().find(|(names, ..)| names.split(' ').any(|name| name == word))
        else {
            let known =
                KEYWORDS.iter().flat_map(|(names, ..)| names.split(' ')).chain(["virtual", "virtual6"]);
            return Err(location.error(format!("unknown keyword {}{}", quoted(word), hint(word, known))));
        };

        let scope = self.is_in_section.then_some(self.sections.len());
        let into = match (self.sections.last_mut().filter(|_| self.is_in_section), valid_scope) {
            (Some(_), KeywordScope::Global) => {
                return Err(location.error(format!("{word} is a global setting; remove its indentation")));
            }
            (None, KeywordScope::Section) => {
                return Err(location.error(format!(
                    "{word} is a setting of a virtual service; indent it below a virtual= line"
                )));
            }
            (Some(section), _) => {
                if word.starts_with("fallback")
                    && word != "fallbackcommand"
                    && word.ends_with('6') != (section.family == Family::Inet6)
                {
                    return Err(location.error("use fallback with virtual, and fallback6 with virtual6"));
                }
                &mut section.settings
            }
            (None, _) => &mut self.global,
        };

        match action {
            SettingAction::Set(_) if value.text.is_empty() => {
                return Err(value.location.error(format!("{word}: missing value")));
            }
            SettingAction::Set(set) => {
                set(into, value).map_err(|reason| value.location.error(format!("{word}: {reason}")))?;
            }
            SettingAction::Skip(reason) => self.notices.warn_no_effect(location, word, reason),
            SettingAction::Reject(workaround) => {
                return Err(location.error(format!("{word} is not supported: {workaround}")));
            }
        }

        if let Some(line) = self
            .keyword_lines
            .insert((scope, word.into()), location.line)
            .filter(|_| !REPEATABLE_KEYWORDS.contains(&word))
        {
            self.notices
                .record(location, format!("{word} is already set on line {line}; using the later value"));
        }

        Ok(())
    }
}

impl VirtualSection {
    fn key(&self, resolver: &mut CachingResolver<'_>) -> Result<ServiceKey> {
        let text = self.value.unquoted_text();
        let family = self.family;
        let invalid = |reason| self.value.location.error(format!("virtual: {reason}"));

        let address = match resolver::split(text) {
            (host, Some(port)) => SocketAddr::new(
                resolver.host(host, family).map_err(invalid)?,
                resolver.port(port).map_err(invalid)?,
            ),
            (mark, None) => {
                let mark = value::number(mark, 1..=u32::MAX)
                    .map_err(|_| invalid(ValueError::VirtualService(text.into())))?;
                return match &self.settings.protocol {
                    Some((Some(_), location)) => {
                        Err(location.error("the protocol of a firewall mark service must be fwm"))
                    }
                    _ => Ok(ServiceKey::Mark { mark, family }),
                };
            }
        };

        let protocol = match &self.settings.protocol {
            Some((protocol, location)) => protocol.ok_or_else(|| {
                location.error("the protocol of a service with an address must be tcp or udp")
            })?,
            None if address.port() == 53 => Protocol::Udp,
            None => Protocol::Tcp,
        };

        if address.port() == 0 && self.settings.persistence_s.is_none() {
            return Err(invalid(ValueError::PortZeroNotPersistent));
        }

        Ok(ServiceKey::Port { protocol, address })
    }

    fn service(
        &self,
        global: &LdirectordSettings,
        resolver: &mut CachingResolver<'_>,
        notices: &mut Notices,
    ) -> Result<DesiredService> {
        let settings = &self.settings;
        let location = &self.value.location;
        let key = self.key(resolver)?;

        let service = Service {
            flags: settings.flags,
            persistence: settings
                .persistence_s
                .map(|seconds| services::persistence(key, seconds, settings.mask, location))
                .transpose()?,
            one_packet: settings.one_packet,
            local_addresses: settings.local.clone(),
            ..Service::new(key, settings.scheduler.unwrap_or(Scheduler::Wrr))
        };

        if settings.mask.is_some() && settings.persistence_s.is_none() {
            notices.warn_no_effect(location, "netmask", "the service is not persistent");
        }

        let mut desired = DesiredService::new(service, location.short());
        desired.lists_idle_sorry_server = settings.is_quiescent.or(global.is_quiescent).unwrap_or(true);
        desired.slow_start_ms = settings.slow_start_ms.or(global.slow_start_ms).unwrap_or(0);
        desired.drain_ms = settings.drain_ms.or(global.drain_ms).unwrap_or(desired.drain_ms);
        self.add_servers(&mut desired, global, resolver, notices)?;

        if settings.check_type == Some(CheckType::Off) {
            notices.record(location, format!("with checktype=off, no server of {key} receives connections"));
            for real in desired.servers.iter_mut() {
                real.server.weight = 0;
            }
        } else {
            self.add_fallback(&mut desired, global, resolver, notices)?;
        }

        Ok(desired)
    }

    fn add_servers(
        &self,
        desired: &mut DesiredService,
        global: &LdirectordSettings,
        resolver: &mut CachingResolver<'_>,
        notices: &mut Notices,
    ) -> Result {
        let key = desired.service.key;
        let inhibit = desired.lists_idle_sorry_server;
        let check_builder =
            CheckBuilder::new(global, &self.settings, key, &self.value.location, resolver.files.hostname())?;

        for DeferredValue { text, location } in &self.settings.servers {
            let real = real_server::real(text, self.family, resolver)
                .map_err(|reason| location.error(format!("real: {reason}")))?;
            for mut server in real.servers {
                let checks = check_builder.build(
                    server.address,
                    real.request_and_response.as_ref().map(|pair| (pair, location)),
                    resolver,
                    notices,
                )?;

                services::adapt_server_to_service(&mut server, key, location, notices)?;
                services::check_can_add_server(desired, &server, location)?;
                desired.servers.push(DesiredServer {
                    alpha: !checks.is_empty(),
                    checks,
                    inhibit,
                    ..DesiredServer::new(server)
                });
            }
        }

        Ok(())
    }

    fn add_fallback(
        &self,
        desired: &mut DesiredService,
        global: &LdirectordSettings,
        resolver: &mut CachingResolver<'_>,
        notices: &mut Notices,
    ) -> Result {
        let key = desired.service.key;
        let of_family = |settings: &LdirectordSettings| {
            if self.family == Family::Inet { settings.fallback.clone() } else { settings.fallback6.clone() }
        };
        if let Some(DeferredValue { text, location }) = of_family(&self.settings).or(of_family(global)) {
            let mut server = real_server::fallback(&text, self.family, resolver)
                .map_err(|reason| location.error(format!("fallback: {reason}")))?;
            services::adapt_server_to_service(&mut server, key, &location, notices)?;
            desired.sorry = Some(server);
        }

        if let Some(command) = self.settings.fallback_command.as_ref().or(global.fallback_command.as_ref()) {
            let protocol = match key {
                ServiceKey::Port { protocol, .. } => protocol.to_string().to_lowercase(),
                ServiceKey::Mark { .. } => "fwm".into(),
            };

            let script = |action: &str| {
                let line =
                    format!("{} {action} '{}:{}' {protocol}", command.text, service_name(key), key.port());
                Some(Script { args: vec!["/bin/sh".into(), "-c".into(), line], ..Script::default() })
            };

            desired.quorum_down = script("start");
            desired.quorum_up = script("stop");
            desired.notifies_at_start = true;
        }

        Ok(())
    }
}

/// Valid files with each kind of section, for the keyword audit.
#[cfg(test)]
pub(crate) fn contexts() -> Vec<crate::conf::audit_context::AuditContext> {
    let section =
        |extra: &str| format!("virtual=10.0.0.80:80;\treal=10.0.0.1:80 masq;\tpersistent=9;\t{extra};");
    let kinds = [
        "service=http",
        "checktype=connect",
        "checktype=ping",
        "checktype=external;\tcheckcommand=/bin/false",
        "service=radius;\tlogin=a;\tpasswd=b;\tsecret=c",
        "service=mysql;\tlogin=a;\tdatabase=b;\trequest=c",
    ];

    let ipv6_section = "virtual6=[fd00::80]:80;";
    let texts = kinds.map(|kind| section(kind) + "\t@@").into_iter();
    let texts = texts.chain([format!("@@;{}", section("service=http")), format!("{ipv6_section}\t@@")]);
    let keywords = || KEYWORDS.iter().flat_map(|(names, ..)| names.split(' ')).collect();

    texts
        .map(|text| crate::conf::audit_context::AuditContext { path: "/a.cf", text, keywords: keywords() })
        .collect()
}
