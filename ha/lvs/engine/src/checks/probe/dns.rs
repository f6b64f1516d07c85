//! The DNS query probe (RFC 1035 4).

use std::net::IpAddr;

use lvs_core::model::check::{Check, Dns};

use super::datagram::exchange;
use super::{ReplyReader, compile, random};
use crate::checks::failure::{ProbeFailure, ProbeResult, fail, fail_with_reply};
use crate::checks::socket::DatagramSocket;
use crate::checks::stream::ProbeStream;

const LABEL_BYTES_MAX: usize = 63;
/// Maximum number of labels and pointers in a name.
const NAME_PARTS_MAX: usize = 256;
const RECORDS_MAX: usize = 256;
const RCODE_NAMES: [&str; 6] = ["NOERROR", "FORMERR", "SERVFAIL", "NXDOMAIN", "NOTIMP", "REFUSED"];

pub(super) async fn probe_dns(check: &Check, dns: &Dns) -> ProbeResult {
    let id: [u8; 2] = random()?;
    let mut query = [&id[..], &[1, 0, 0, 1, 0, 0, 0, 0, 0, 0]].concat();

    for label in dns.name.split('.').filter(|label| !label.is_empty()) {
        if label.len() > LABEL_BYTES_MAX {
            return Err(ProbeFailure::DirectorSide(format!("invalid DNS name {}", dns.name)));
        }

        query.push(label.len() as u8);
        query.extend(label.bytes());
    }

    query.push(0);
    query.extend([dns.kind, 1].iter().flat_map(|field| field.to_be_bytes()));

    let is_response =
        |response: &[u8]| response.len() >= 12 && response[..2] == id && response[2] & 0x80 != 0;

    if !dns.over_tcp {
        let socket = DatagramSocket::udp(check).await?;
        let response =
            exchange(&socket, &query, None, |response| is_response(&response).then_some(Ok(response)))
                .await?;
        let is_truncated = response[2] & 2 != 0;
        if !is_truncated || dns.expect.is_none() {
            return check_reply(dns, &response);
        }
    }

    let mut stream = ProbeStream::connect(check, check.address.port(), None).await?;
    stream.send([&(query.len() as u16).to_be_bytes(), &query[..]].concat()).await?;

    let length = u16::from_be_bytes(stream.read_array().await?);
    check_reply(dns, &stream.read_exact(length.into()).await?)
}

fn check_reply(dns: &Dns, message: &[u8]) -> ProbeResult {
    let mut rest = ReplyReader(message);
    let _id = rest.bytes(2)?;
    let flags = rest.number(2)?;
    let questions = rest.number(2)?;
    let answers = rest.number(2)?;

    rest.bytes(4)?;
    match flags & 15 {
        _ if flags & 0x8000 == 0 => return fail("the reply is not a DNS response"),
        0 => {}
        code => return fail(RCODE_NAMES.get(code).map_or(format!("RCODE {code}"), |name| (*name).into())),
    }

    let Some(expect) = &dns.expect else { return Ok(()) };
    let expect = compile(expect)?;
    let mut mismatches = Vec::new();

    for _ in 0..questions.min(RECORDS_MAX) {
        read_name(message, &mut rest)?;
        rest.bytes(4)?;
    }

    for _ in 0..answers.min(RECORDS_MAX) {
        read_name(message, &mut rest)?;
        let kind = rest.number(2)?;
        let _class_and_ttl = rest.bytes(6)?;
        let length = rest.number(2)?;
        let data = rest.bytes(length)?;
        let value = match (kind, <[u8; 4]>::try_from(data), <[u8; 16]>::try_from(data)) {
            (1, Ok(octets), _) => IpAddr::from(octets).to_string(),
            (28, _, Ok(octets)) => IpAddr::from(octets).to_string(),
            (12, ..) => read_name(message, &mut ReplyReader(data))?,
            _ => continue,
        };

        if expect.is_match(&value) {
            return Ok(());
        }

        mismatches.push(value);
    }

    if mismatches.is_empty() {
        fail("the response contains no address or name")
    } else {
        fail_with_reply("unexpected answer", mismatches.join(" ").as_bytes())
    }
}

/// Reads a name, following compression pointers to other parts of the message.
fn read_name<'a>(message: &'a [u8], rest: &mut ReplyReader<'a>) -> ProbeResult<String> {
    let mut labels = Vec::new();
    let mut pointer_target = None;

    for _ in 0..NAME_PARTS_MAX {
        let from = pointer_target.as_mut().unwrap_or(&mut *rest);
        match from.number(1)? {
            0 => return Ok(labels.join(".")),
            high @ 0xc0.. => {
                let at = (high & 0x3f) << 8 | from.number(1)?;
                pointer_target = Some(ReplyReader(message.get(at..).unwrap_or_default()));
            }
            length => labels.push(String::from_utf8_lossy(from.bytes(length)?)),
        }
    }

    fail("the response contains an unterminated name")
}
