//! Parses the argument of `--portal`: `ADDRESS[:PORT][,TPGT]`. An IPv6 address needs brackets if a port follows.

use initiator_core::records::node::GROUP_UNKNOWN;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortalArgument {
    /// An address or a name, without brackets.
    pub host: String,
    /// The port, if given.
    pub port: Option<i32>,
    /// The portal group tag, or [`GROUP_UNKNOWN`] if not given.
    pub group: i32,
}

impl PortalArgument {
    pub fn parse(text: &str) -> anyhow::Result<PortalArgument> {
        let bad = |reason: &str| {
            Err(anyhow::anyhow!("Invalid portal '{text}': {reason}; expected <ipaddr>[:<ipport>][,<tpgt>]"))
        };

        let (portal, group) = match text.split_once(',') {
            None => (text, GROUP_UNKNOWN),
            Some((portal, group)) => match group.parse::<u16>() {
                Ok(group) => (portal, i32::from(group)),
                Err(_) if group == "-1" => (portal, GROUP_UNKNOWN),
                Err(_) => return bad("the portal group tag must be a number from 0 to 65535"),
            },
        };

        let (host, port) = match portal.strip_prefix('[') {
            Some(rest) => match rest.split_once(']') {
                Some((host, "")) => (host, None),
                Some((host, rest)) if rest.starts_with(':') => (host, rest.get(1..)),
                _ => return bad("the bracket is not closed, or is not followed by a port"),
            },
            None => match portal.split_once(':') {
                Some((_, rest)) if rest.contains(':') => (portal, None),
                Some((host, port)) => (host, Some(port)),
                None => (portal, None),
            },
        };

        if host.is_empty() || host.contains(|c: char| c == '/' || c.is_whitespace() || c.is_control()) {
            return bad("the address is missing or invalid");
        }

        let port = match port.map(str::parse::<u16>) {
            None => None,
            Some(Ok(port)) if port != 0 => Some(i32::from(port)),
            Some(_) => return bad("the port must be a number from 1 to 65535"),
        };

        Ok(PortalArgument { host: host.to_owned(), port, group })
    }
}

/// Formats a portal. As in open-iscsi, a host without a dot is put in brackets.
pub fn format_portal(host: &str, port: i32) -> String {
    if host.contains('.') { format!("{host}:{port}") } else { format!("[{host}]:{port}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn portal_arguments_are_parsed_and_validated() {
        for (text, host, port, group) in [
            ("10.0.0.1", "10.0.0.1", None, -1),
            ("10.0.0.1:3261", "10.0.0.1", Some(3261), -1),
            ("10.0.0.1:3261,5", "10.0.0.1", Some(3261), 5),
            ("10.0.0.1,5", "10.0.0.1", None, 5),
            ("[fe80::1]:1,0", "fe80::1", Some(1), 0),
            ("[fe80::1]", "fe80::1", None, -1),
            ("fe80::1,2", "fe80::1", None, 2),
            ("host:77", "host", Some(77), -1),
            ("a.host", "a.host", None, -1),
        ] {
            let portal = PortalArgument { host: host.into(), port, group };
            assert_eq!(PortalArgument::parse(text).ok(), Some(portal), "{text}");
        }

        for bad in ["", ":1", "a:x", "a:0", "a:65536", "a,x", "[fe80::1", "[fe80::1]x", "../x", "a b"] {
            assert!(PortalArgument::parse(bad).is_err(), "{bad}");
        }

        assert_eq!(
            (format_portal("::1", 1), format_portal("1.1.1.1", 2)),
            ("[::1]:1".into(), "1.1.1.1:2".into())
        );
    }
}
