//! Probes that consist of one request and one reply: ping, UDP, SIP and RADIUS.

use std::net::SocketAddr;
use std::time::Duration;

use base::hex;
use hmac::{Hmac, KeyInit, Mac};
use lvs_core::model::check::{Check, Login, Udp};
use md5::{Digest, Md5};
use rustix::net::{SocketType, ipproto};
use tokio::time::timeout;

use super::{random, xor};
use crate::checks::failure::{ProbeFailure, ProbeResult, fail, fail_with_reply};
use crate::checks::socket::{self, DatagramSocket};
use crate::checks::stream::ProbeStream;

/// The retransmission interval for UDP requests.
const RETRANSMIT_INTERVAL: Duration = Duration::from_secs(1);
const PASSWORD_BYTES_MAX: usize = 128;

/// Sends `query`, and resends it after each `interval`, until `validate` accepts a datagram as the reply.
pub(super) async fn exchange<T>(
    socket: &DatagramSocket,
    query: &[u8],
    interval: Option<Duration>,
    validate: impl Fn(Vec<u8>) -> Option<ProbeResult<T>>,
) -> ProbeResult<T> {
    loop {
        socket.send(query).await?;
        let listen = async {
            loop {
                if let Some(response) = validate(socket.receive().await?) {
                    return response;
                }
            }
        };

        if let Ok(response) = timeout(interval.unwrap_or(RETRANSMIT_INTERVAL), listen).await {
            return response;
        }
    }
}

/// Sends ICMP echo requests (RFC 792, RFC 4443 4).
pub(super) async fn ping(check: &Check, tries: u32, limit: Duration) -> ProbeResult {
    let is_v4 = check.address.is_ipv4();
    let (protocol, request, reply) = if is_v4 { (ipproto::ICMP, 8, 0) } else { (ipproto::ICMPV6, 128, 129) };

    // Try a ping socket first, and fall back to a raw socket. Only the groups in net.ipv4.ping_group_range may open a ping
    // socket, and by default that excludes even root.
    let (socket, is_raw) = match socket::open(check, SocketType::DGRAM, Some(protocol), 0) {
        Ok(socket) => (socket, false),
        Err(_) => (socket::open(check, SocketType::RAW, Some(protocol), 0)?, true),
    };

    let socket = DatagramSocket::connect(socket, SocketAddr::new(check.address.ip(), 0)).await?;
    let token: [u8; 16] = random()?;
    let mut query = [&[request, 0, 0, 0, token[0], token[1], 0, 1], &token[..]].concat();
    let sum: u32 = query.chunks(2).map(|pair| u32::from(pair[0]) << 8 | u32::from(pair[1])).sum();
    let sum = (sum & 0xffff) + (sum >> 16);

    query[2..4].copy_from_slice(&(!(((sum & 0xffff) + (sum >> 16)) as u16)).to_be_bytes());
    let validate = |packet: Vec<u8>| {
        let header = if is_raw && is_v4 { usize::from(packet.first()? & 15) * 4 } else { 0 };
        let message = packet.get(header..)?;
        (message.first() == Some(&reply) && message.get(8..) == Some(&token[..])).then_some(Ok(()))
    };

    exchange(&socket, &query, Some(limit / tries.max(1)), validate).await
}

pub(super) async fn udp(check: &Check, udp: &Udp, limit: Duration) -> ProbeResult {
    let socket = DatagramSocket::udp(check).await?;
    socket.send(&udp.payload).await?;

    let (reply, expected) = match (timeout(limit, socket.receive()).await, &udp.reply) {
        (Ok(reply), Some(expected)) => (reply?, expected),
        (Ok(reply), None) => return reply.map(drop),
        (Err(_), None) => return Ok(()),
        (Err(_), Some(_)) => return fail(format!("no reply within {} s", limit.as_secs_f32())),
    };

    let (min_bytes, max_bytes) = udp.reply_bytes;
    if !(min_bytes.into()..=max_bytes.into()).contains(&reply.len()) {
        return fail(format!("the reply has {} bytes, expected {min_bytes} to {max_bytes}", reply.len()));
    }

    match reply.iter().zip(expected).position(|(byte, (value, mask))| (byte ^ value) & mask != 0) {
        Some(at) => fail(format!("the reply differs from the expected one at byte {at}")),
        None => Ok(()),
    }
}

/// Builds a SIP OPTIONS request (RFC 3261 11.1).
fn sip_options_request(user: &str, transport: &str, local: SocketAddr, call_id: &str) -> String {
    format!(
        "OPTIONS sip:{user} SIP/2.0\r\nVia: SIP/2.0/{transport} {local};branch=z9hG4bK{call_id};rport\r\n\
         From: <sip:{user}>;tag={call_id}\r\nTo: <sip:{user}>\r\nCall-ID: {call_id}\r\nCSeq: 1 OPTIONS\r\n\
         Max-Forwards: 70\r\nContent-Length: 0\r\n\r\n"
    )
}

/// Returns `None` unless the line is the status line of a final response.
fn sip_status(line: &[u8]) -> Option<ProbeResult> {
    match line.strip_prefix(b"SIP/2.0 ")? {
        [b'1', ..] => None,
        [b'2', b'0', b'0', ..] => Some(Ok(())),
        status => Some(fail_with_reply("OPTIONS", status)),
    }
}

pub(super) async fn sip(check: &Check, user: &str, over_tcp: bool) -> ProbeResult {
    let call_id = hex::encode(&random::<8>()?);
    if over_tcp {
        let mut stream = ProbeStream::connect(check, check.address.port(), None).await?;
        stream.send(sip_options_request(user, "TCP", stream.local_address()?, &call_id)).await?;

        loop {
            if let Some(response) = sip_status(&stream.require_line().await?) {
                return response;
            }
        }
    }

    let socket = DatagramSocket::udp(check).await?;
    let query = sip_options_request(user, "UDP", socket.local_address()?, &call_id);
    exchange(&socket, query.as_bytes(), None, |response| {
        sip_status(response.split(|byte| *byte == b'\r').next()?)
    })
    .await
}

/// Sends a RADIUS Access-Request (RFC 2865 4.1), with the Message-Authenticator of RFC 3579 3.2.
pub(super) async fn radius(check: &Check, login: &Login, secret: &str) -> ProbeResult {
    let nonce = random::<16>()?;
    let secret = secret.as_bytes();
    let mut password = login.password.text.clone().into_bytes();
    if password.len() > PASSWORD_BYTES_MAX || login.user.len() > 253 {
        return Err(ProbeFailure::DirectorSide("the user name or password is too long for RADIUS".into()));
    }

    password.resize(password.len().max(1).next_multiple_of(16), 0);
    let mut hidden = nonce.to_vec();

    for block in password.chunks(16) {
        let pad = Md5::digest([secret, &hidden[hidden.len() - 16..]].concat());
        hidden.extend(xor(block, &pad));
    }

    let mut query = [&[1, nonce[0], 0, 0], &nonce[..]].concat();
    for (kind, value) in [(80, &[0; 16][..]), (1, login.user.as_bytes()), (2, &hidden[16..]), (32, b"plinth")]
    {
        query.extend([kind, value.len() as u8 + 2]);
        query.extend(value);
    }

    let length = query.len() as u16;
    query[2..4].copy_from_slice(&length.to_be_bytes());

    let mut mac =
        Hmac::<Md5>::new_from_slice(secret).map_err(|error| ProbeFailure::DirectorSide(error.to_string()))?;
    mac.update(&query);
    query[22..38].copy_from_slice(&mac.finalize().into_bytes());

    let validate = |response: Vec<u8>| {
        let (head, _) = response.split_first_chunk::<4>().filter(|(head, _)| head[1] == nonce[0])?;
        let attributes = response.get(20..usize::from(u16::from_be_bytes([head[2], head[3]])))?;
        Some(match head[0] {
            _ if Md5::digest([&head[..], &nonce, attributes, secret].concat())[..] != response[4..20] => {
                fail("the reply's authenticator does not match the shared secret")
            }
            2 => Ok(()),
            3 => fail("Access-Reject"),
            code => fail(format!("unexpected reply code {code}, expected Access-Accept")),
        })
    };

    exchange(&DatagramSocket::udp(check).await?, &query, None, validate).await
}
