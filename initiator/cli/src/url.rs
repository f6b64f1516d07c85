//! Parses LUN URLs in libiscsi's format: `iscsi://[user[%password]@]host[:port]/iqn/lun`.

use std::fmt;
use std::str::FromStr;

/// The default iSCSI port.
const PORT: u16 = 3260;

/// The URL of a LUN.
#[derive(Clone, PartialEq, Eq)]
pub struct Url {
    /// The CHAP user name.
    pub user: Option<String>,
    /// The CHAP password, if the URL contains one.
    pub password: Option<String>,
    /// The portal's host. An IPv6 address has no brackets.
    pub host: String,
    /// The portal's port.
    pub port: u16,
    /// The target's iSCSI name.
    pub target: String,
    /// The logical unit number.
    pub lun: u32,
}

impl fmt::Debug for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Url({self})")
    }
}

/// Omits the password, because URLs are printed and stored in state files.
impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("iscsi://")?;
        if let Some(user) = &self.user {
            write!(f, "{user}@")?;
        }

        match self.host.contains(':') {
            true => write!(f, "[{}]", self.host)?,
            false => f.write_str(&self.host)?,
        }

        write!(f, ":{}/{}/{}", self.port, self.target, self.lun)
    }
}

/// Why a text is not the URL of a LUN.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}; expected iscsi://[user[%password]@]host[:port]/iqn.../lun")]
pub struct UrlError {
    message: String,
}

fn url_error<T>(message: impl Into<String>) -> Result<T, UrlError> {
    Err(UrlError { message: message.into() })
}

/// Whether `text` starts with the iSCSI URL scheme.
pub fn is_url(text: &str) -> bool {
    text.get(..SCHEME.len()).is_some_and(|s| s.eq_ignore_ascii_case(SCHEME))
}

const SCHEME: &str = "iscsi://";

impl FromStr for Url {
    type Err = UrlError;

    fn from_str(text: &str) -> Result<Url, UrlError> {
        if !is_url(text) {
            return url_error(format!("{text} does not begin with {SCHEME}"));
        }

        let rest = text.get(SCHEME.len()..).unwrap_or_default();

        // Split at the last @. The password may contain a slash or an @, but the host, target name and LUN contain no @.
        let (login, address) = match rest.rsplit_once('@') {
            Some((login, address)) => (Some(login), address),
            None => (None, rest),
        };

        let mut parts = address.split('/');
        let portal = parts.next();
        let target = parts.next();
        let lun = parts.next();
        let (Some(portal), Some(target), Some(lun), None) = (portal, target, lun, parts.next()) else {
            return url_error("the URL must consist of a portal, a target and a LUN");
        };

        let (host, port) = split_portal(portal)?;
        if target.is_empty() {
            return url_error("the target's name is missing");
        }

        if lun.contains('?') {
            return url_error("parameters after the LUN are not supported");
        }

        let Ok(lun) = lun.parse() else { return url_error(format!("the LUN {lun:?} is not a number")) };
        let (user, password) = match login.map(|l| l.split_once('%').unwrap_or((l, ""))) {
            Some(("", _)) => return url_error("the user before the @ is missing"),
            Some((user, password)) => (Some(user), Some(password).filter(|p| !p.is_empty())),
            None => (None, None),
        };

        Ok(Url {
            user: user.map(str::to_owned),
            password: password.map(str::to_owned),
            host: host.to_owned(),
            port,
            target: target.to_owned(),
            lun,
        })
    }
}

fn split_portal(text: &str) -> Result<(&str, u16), UrlError> {
    let (host, port) = match text.strip_prefix('[').map(|t| t.split_once(']')) {
        Some(Some((host, rest))) => (host, rest.strip_prefix(':').or(rest.is_empty().then_some(""))),
        Some(None) => return url_error("the host has no closing ]"),
        None => match text.split_once(':') {
            Some((_, port)) if port.contains(':') => return url_error("an IPv6 address needs brackets"),
            Some((host, port)) => (host, Some(port)),
            None => (text, Some("")),
        },
    };

    if host.is_empty() {
        return url_error("the host is missing");
    }

    match port {
        Some("") => Ok((host, PORT)),
        Some(port) => match port.parse() {
            Ok(port) if port != 0 => Ok((host, port)),
            _ => url_error(format!("the port {port:?} is not a number from 1 to 65535")),
        },
        None => url_error("the ] is not followed by a port"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_parsed_and_displayed_without_password() {
        let url = |text: &str| text.parse::<Url>().unwrap();
        let plain = url("iscsi://10.0.0.1/iqn.2020-01.com.example:t/1");
        assert_eq!((plain.host.as_str(), plain.port, plain.lun), ("10.0.0.1", 3260, 1));
        assert_eq!((plain.user.as_ref(), plain.target.as_str()), (None, "iqn.2020-01.com.example:t"));

        let full = url("iscsi://bob%p/w@x%y@[fd00::1]:861/iqn.t/0");
        assert_eq!(full.password.as_deref(), Some("p/w@x%y"));
        assert_eq!((full.user.as_deref(), full.host.as_str(), full.port), (Some("bob"), "fd00::1", 861));
        assert_eq!(full.to_string(), "iscsi://bob@[fd00::1]:861/iqn.t/0");
        assert!(!format!("{full:?}").contains("p/w"), "{full:?}");
        assert_eq!(url(&full.to_string()), Url { password: None, ..full });
        assert_eq!(url("ISCSI://host:/iqn.t/7").port, 3260);
    }

    #[test]
    fn invalid_url_error_names_the_problem() {
        for (text, expected) in [
            ("http://h/iqn.t/1", "does not begin"),
            ("iscsi://h/iqn.t", "must consist of a portal, a target and a LUN"),
            ("iscsi://h/iqn.t/1/2", "must consist of a portal, a target and a LUN"),
            ("iscsi:///iqn.t/1", "host is missing"),
            ("iscsi://h//1", "target's name"),
            ("iscsi://h/iqn.t/x", "LUN"),
            ("iscsi://h:0/iqn.t/1", "the port"),
            ("iscsi://h:99999/iqn.t/1", "the port"),
            ("iscsi://fd00::1/iqn.t/1", "brackets"),
            ("iscsi://[fd00::1/iqn.t/1", "no closing ]"),
            ("iscsi://[fd00::1]x/iqn.t/1", "not followed by a port"),
            ("iscsi://@h/iqn.t/1", "the user before the @"),
        ] {
            let e = text.parse::<Url>().unwrap_err().to_string();
            assert!(e.contains(expected) && e.contains("; expected iscsi://"), "{text}: {e}");
        }
    }
}
