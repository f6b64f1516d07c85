//! Parses `real=` and `fallback=`.

use std::net::SocketAddr;

use super::resolver::{CachingResolver, split};
use crate::conf::value::ValueError;
use crate::conf::value::{self, ValueResult};
use crate::model::{Family, ForwardMethod, SERVERS_MAX, Server, Tunnel, WEIGHT_MAX};

const FORWARDING_METHODS: [(&str, ForwardMethod); 5] = [
    ("gate", ForwardMethod::Route),
    ("masq", ForwardMethod::Nat),
    ("ipip", ForwardMethod::Tunnel(Tunnel::Ipip)),
    ("fnat", ForwardMethod::FullNat),
    ("fullnat", ForwardMethod::FullNat),
];

pub(super) struct RealServerLine {
    /// The servers, with their ports as written.
    pub servers: Vec<Server>,
    /// The line's own request and expected response.
    pub request_and_response: Option<(String, String)>,
}

fn next_word<'a>(rest: &mut &'a str) -> &'a str {
    let (word, after) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
    *rest = after.trim_start();
    word
}

/// Parses `HOST[->HOST][:PORT] METHOD [WEIGHT] ["REQUEST", "RECEIVE"] [l:N] [u:N]`.
pub(super) fn real(
    mut rest: &str,
    family: Family,
    resolver: &mut CachingResolver<'_>,
) -> ValueResult<RealServerLine> {
    let (hosts, port) = split(next_word(&mut rest));
    let (first, last) = hosts.split_once("->").unwrap_or((hosts, hosts));
    let addresses =
        value::addresses_in_range(resolver.host(first, family)?, resolver.host(last, family)?, SERVERS_MAX)?;
    let port = port.map_or(Ok(0), |port| resolver.port(port))?;

    if rest.is_empty() {
        return Err(ValueError::MissingForwardMethod);
    }

    let mut server = Server::new(
        SocketAddr::new(family.mask(0), port),
        value::choice(next_word(&mut rest), &FORWARDING_METHODS)?,
        1,
    );

    // Some guides put `-w` before the weight, which works because ldirectord ignores it.
    rest = rest.strip_prefix("-w").map_or(rest, str::trim_start);
    if rest.starts_with(|c: char| c.is_ascii_digit() || c == '-') {
        server.weight = value::number(next_word(&mut rest), 0..=WEIGHT_MAX)?;
    }

    // Accept thresholds with or without quotes and angle brackets. ldirectord's manual shows these delimiters, but ldirectord itself
    // expects bare thresholds.
    loop {
        let (before, last) = rest.rsplit_once(char::is_whitespace).unwrap_or(("", rest));
        let is_separate_word =
            last.starts_with('"') == last.ends_with('"') && !before.trim_end().ends_with(',');
        match last.trim_matches(['"', '<', '>']).split_once(':').filter(|_| is_separate_word) {
            Some(("l", count)) => server.lower = value::number(count, 0..=WEIGHT_MAX)?,
            Some(("u", count)) => server.upper = value::number(count, 0..=WEIGHT_MAX)?,
            _ => break,
        }

        rest = before.trim_end();
    }

    let invalid = || ValueError::RealServerOptions(rest.into());
    let request_and_response =
        if rest.is_empty() { None } else { Some(parse_request_and_response(rest).ok_or_else(invalid)?) };
    Ok(RealServerLine {
        servers: addresses
            .into_iter()
            .map(|ip| Server { address: SocketAddr::new(ip, port), ..server })
            .collect(),
        request_and_response,
    })
}

fn parse_request_and_response(text: &str) -> Option<(String, String)> {
    let (request, rest) = text.strip_prefix('"')?.split_once('"')?;
    let receive = rest.trim_start_matches([',', ' ', '\t']).strip_prefix('"')?.strip_suffix('"')?;
    Some((request.into(), receive.into()))
}

/// Parses `HOST[:PORT] [METHOD]`.
pub(super) fn fallback(
    mut rest: &str,
    family: Family,
    resolver: &mut CachingResolver<'_>,
) -> ValueResult<Server> {
    let (host, port) = split(next_word(&mut rest));
    let address =
        SocketAddr::new(resolver.host(host, family)?, port.map_or(Ok(0), |port| resolver.port(port))?);
    Ok(Server::new(
        address,
        if rest.is_empty() { ForwardMethod::Route } else { value::choice(rest, &FORWARDING_METHODS)? },
        1,
    ))
}
