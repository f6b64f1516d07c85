//! Resolves hosts and ports that are given by name or by number.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::conf::host_access::HostAccess;
use crate::conf::source_text;
use crate::conf::value::ValueError;
use crate::conf::value::{self, ValueResult};
use crate::model::Family;

/// A caching resolver. Each name is looked up only once, because a name server may be slow.
pub(super) struct CachingResolver<'a> {
    pub files: &'a mut dyn HostAccess,
    hosts: BTreeMap<String, Vec<IpAddr>>,
    reverse: BTreeMap<IpAddr, Option<String>>,
    /// The contents of /etc/services, once it has been read.
    services: Option<String>,
}

/// Splits `HOST[:PORT]`. An IPv6 address is in brackets.
pub(super) fn split(text: &str) -> (&str, Option<&str>) {
    text.rsplit_once(':')
        .filter(|(_, port)| !port.contains(']'))
        .map_or((text, None), |(host, port)| (host, Some(port)))
}

/// Formats an address as it is written before a port.
pub(super) fn bracketed(ip: IpAddr) -> String {
    if ip.is_ipv6() { format!("[{ip}]") } else { ip.to_string() }
}

impl<'a> CachingResolver<'a> {
    pub fn new(files: &'a mut dyn HostAccess) -> CachingResolver<'a> {
        CachingResolver { files, hosts: BTreeMap::new(), reverse: BTreeMap::new(), services: None }
    }

    pub fn host(&mut self, text: &str, family: Family) -> ValueResult<IpAddr> {
        let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
        let addresses = match bare {
            Some(bare) => vec![value::ip(bare)?],
            None if text.contains(':') => {
                return Err(ValueError::MissingBrackets(text.into()));
            }
            // Parse numeric addresses here, because the system's resolver would accept 10.1 or 010.0.0.1.
            None if text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') => vec![value::ip(text)?],
            None => self.hosts.entry(text.into()).or_insert_with(|| self.files.addresses(text)).clone(),
        };

        // Use the lowest address, so that a name with several addresses resolves the same way after a reload.
        addresses.iter().copied().filter(|ip| Family::of(*ip) == family).min().ok_or_else(|| {
            match (addresses.is_empty(), family) {
                (true, _) => ValueError::UnknownHost(text.into()),
                (_, Family::Inet) => ValueError::HostNotIpv4(text.into()),
                (_, Family::Inet6) => ValueError::HostNotIpv6(text.into()),
            }
        })
    }

    pub fn name_of(&mut self, ip: IpAddr) -> Option<String> {
        self.reverse.entry(ip).or_insert_with(|| self.files.name_of(ip)).clone()
    }

    pub fn port(&mut self, name: &str) -> ValueResult<u16> {
        if name.bytes().all(|byte| byte.is_ascii_digit()) {
            return value::number(name, 0..=u16::MAX);
        }

        if self.services.is_none() {
            let text = source_text::read("/etc/services", self.files)
                .map_err(|error| ValueError::ServicesUnreadable { name: name.into(), error })?;
            self.services = Some(text.unwrap_or_default());
        }

        let list = self.services.as_deref().unwrap_or_default();
        let port = list.lines().find_map(|line| {
            let words: Vec<&str> = line.split('#').next()?.split_whitespace().collect();
            words.get(1).filter(|_| words.contains(&name))?.split('/').next()?.parse().ok()
        });

        port.ok_or_else(|| ValueError::UnknownPort(name.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conf::host_access::{FILE_BYTES_MAX, InMemoryHost};

    #[test]
    fn unreadable_services_file_is_not_reported_as_an_unknown_port() {
        let mut host = InMemoryHost::default();
        assert!(matches!(CachingResolver::new(&mut host).port("smtp"), Err(ValueError::UnknownPort(_))));

        host.files.insert("/etc/services".into(), vec![0; FILE_BYTES_MAX + 1]);
        let port = CachingResolver::new(&mut host).port("smtp");
        assert!(matches!(port, Err(ValueError::ServicesUnreadable { .. })), "{port:?}");
    }
}
