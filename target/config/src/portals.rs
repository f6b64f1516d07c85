//! Portals, and their syntax on tgtd's command line and in requests.

use super::ControlState;
use super::backend::Backend;
use super::error::{MgmtError, TgtError};
use super::portal_address::{DEDICATED_SUFFIX, TAG_MAX};
use crate::mgmt::{MgmtRequest, MgmtResponse, Op};

/// The default iSCSI port.
pub const PORT_DEFAULT: u16 = 3260;

/// The default portal group tag.
const TAG_DEFAULT: u16 = 1;

/// One item of `portal=host:port[,tag][,dedicated],nop_interval=5,...`.
#[derive(Clone, Debug, PartialEq, Eq)]
enum PortalOption {
    Portal { host: String, port: u16, tag: u16, is_dedicated: bool },
    NopInterval(i32),
    NopCount(i32),
}

impl ControlState {
    pub(super) fn portal_request(
        &mut self,
        op: Op,
        request: &MgmtRequest,
        backend: &mut dyn Backend,
    ) -> MgmtResponse {
        match op {
            Op::Show => return Ok(self.report(backend).show_portals()),
            Op::New => self.apply_portal_text(portal_text(request)?, backend)?,
            Op::Delete => self.delete_portals(portal_text(request)?)?,
            _ => return Err(TgtError::InvalidRequest.into()),
        }
        Ok(String::new())
    }

    /// Applies `tgtd --iscsi TEXT`: a comma-separated list of `portal=host:port`, `nop_interval=N` and `nop_count=N`.
    pub fn start_driver_options(&mut self, text: &str, backend: &mut dyn Backend) -> Result<(), MgmtError> {
        self.change(backend, &mut |_| Ok(()), |control, backend| control.apply_portal_text(text, backend))
    }

    /// Opens the iSCSI port on all addresses if no portal serves all targets yet, and publishes the state.
    pub fn start_default_portal(&mut self, backend: &mut dyn Backend) -> Result<(), MgmtError> {
        self.change(backend, &mut |_| Ok(()), |control, backend| {
            match control.conf.portals.open().iter().all(|portal| portal.is_dedicated) {
                true => control.conf.portals.add(
                    None,
                    PORT_DEFAULT,
                    (TAG_DEFAULT, false),
                    &mut control.transaction,
                    backend,
                ),
                false => Ok(()),
            }
        })?;

        self.publish(backend);
        Ok(())
    }

    fn apply_portal_text(&mut self, text: &str, backend: &mut dyn Backend) -> Result<(), MgmtError> {
        let options = parse(text)?;
        for word in options {
            match word {
                PortalOption::NopInterval(n) => self.conf.system.nop_interval = n,
                PortalOption::NopCount(n) => self.conf.system.nop_count = n,
                PortalOption::Portal { host, port, tag, is_dedicated } => {
                    self.conf.portals.add(
                        Some(&host),
                        port,
                        (tag, is_dedicated),
                        &mut self.transaction,
                        backend,
                    )?;
                }
            }
        }

        Ok(())
    }

    fn delete_portals(&mut self, text: &str) -> Result<(), MgmtError> {
        for word in parse(text)? {
            let PortalOption::Portal { host, port, .. } = word else { continue };
            self.conf.portals.remove(&host, port, &mut self.transaction)?;
        }
        Ok(())
    }
}

fn portal_text(request: &MgmtRequest) -> Result<&str, MgmtError> {
    let at = request
        .payload
        .find("portal=")
        .ok_or_else(|| MgmtError::invalid("missing portal= in the request: expected portal=address:port"))?;
    Ok(request.payload.get(at..).unwrap_or_default())
}

fn parse(text: &str) -> Result<Vec<PortalOption>, MgmtError> {
    let mut options = Vec::new();
    for word in text.split(',').filter(|w| !w.is_empty()) {
        let (key, value) = word.split_once('=').unwrap_or((word, ""));
        if let Some(PortalOption::Portal { tag, .. }) = options.last_mut()
            && word.bytes().all(|b| b.is_ascii_digit())
        {
            let invalid =
                || MgmtError::invalid(format!("invalid portal group tag {word}: expected 1 to {TAG_MAX}"));
            *tag = word.parse().ok().filter(|tag| (1..=TAG_MAX).contains(tag)).ok_or_else(invalid)?;
            continue;
        }

        if let Some(PortalOption::Portal { is_dedicated, .. }) = options.last_mut()
            && DEDICATED_SUFFIX.strip_prefix(',') == Some(word)
        {
            *is_dedicated = true;
            continue;
        }

        let number = || value.parse().map_err(|_| MgmtError::invalid(format!("{word}: expected a number")));
        match key {
            "portal" => options.push(portal(value)?),
            "nop_interval" => options.push(PortalOption::NopInterval(number()?)),
            "nop_count" => options.push(PortalOption::NopCount(number()?)),
            _ => {
                return Err(MgmtError::invalid(format!(
                    "{word}: expected portal=, nop_interval= or nop_count="
                )));
            }
        }
    }

    Ok(options)
}

/// `address`, `address:port`, `[address]`, `[address]:port`, or an IPv6 address without port or brackets.
fn portal(text: &str) -> Result<PortalOption, MgmtError> {
    let invalid = |reason: &str| MgmtError::invalid(format!("portal={text}: {reason}"));
    let (host, port) = if let Some(inner) = text.strip_prefix('[') {
        let (host, rest) = inner.split_once(']').ok_or_else(|| invalid("missing ] after ["))?;
        let port = match rest.strip_prefix(':') {
            Some(port) => Some(port),
            None if rest.is_empty() => None,
            None => return Err(invalid("expected : and a port after ]")),
        };

        (host, port)
    } else if text.parse::<std::net::Ipv6Addr>().is_ok() {
        (text, None)
    } else {
        text.split_once(':').map_or((text, None), |(host, port)| (host, Some(port)))
    };

    let port = match port {
        None => PORT_DEFAULT,
        Some(port) => port.parse().map_err(|_| invalid("the port must be a number from 0 to 65535"))?,
    };

    if host.is_empty() {
        return Err(invalid("missing address"));
    }

    Ok(PortalOption::Portal { host: host.to_owned(), port, tag: TAG_DEFAULT, is_dedicated: false })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_portal_notations_are_parsed() {
        let one = |text: &str| match parse(text).map(|mut w| w.remove(0)) {
            Ok(PortalOption::Portal { host, port, .. }) => Some((host, port)),
            _ => None,
        };

        let is = |host: &str, port| Some((host.to_owned(), port));
        assert_eq!(one("portal=1.2.3.4:99"), is("1.2.3.4", 99));
        assert_eq!(one("portal=1.2.3.4"), is("1.2.3.4", 3260));
        assert_eq!(one("portal=[::1]:99"), is("::1", 99));
        assert_eq!(one("portal=[::1]"), is("::1", 3260));
        assert_eq!(one("portal=::1"), is("::1", 3260));

        for invalid in [
            "portal=",
            "portal=:3",
            "portal=[::1",
            "portal=[::1]x",
            "portal=a:70000",
            "portal=a:b",
            "zork=1",
            "nop_count=x",
        ] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }

        let tags = |text| {
            parse(text).map(|all| {
                all.into_iter().map(|w| matches!(w, PortalOption::Portal { tag: 2, .. })).collect()
            })
        };

        assert_eq!(tags("portal=a:1,2,portal=b"), Ok(vec![true, false]));
        assert!(
            ["portal=a,0", "portal=a,4096", "2,portal=a"].into_iter().all(|invalid| tags(invalid).is_err())
        );

        let all = parse("portal=a:1,nop_interval=5,nop_count=3,").unwrap();
        assert_eq!(all.get(1..), Some(&[PortalOption::NopInterval(5), PortalOption::NopCount(3)][..]));
    }
}
