//! The MySQL and MariaDB probe: a login, then a query.

use lvs_core::model::check::{SqlQuery, Tls};
use sha1::{Digest, Sha1};
use sha2::Sha256;

use super::{ReplyReader, xor};
use crate::checks::failure::{ProbeResult, fail, fail_with_reply};
use crate::checks::stream::ProbeStream;

const LONG_PASSWORD: u32 = 1;
const WITH_DATABASE: u32 = 8;
const PROTOCOL_41: u32 = 0x200;
const SSL: u32 = 0x800;
const SECURE_CONNECTION: u32 = 0x8000;
const MULTI_RESULTS: u32 = 0x2_0000;
const PLUGIN_AUTH: u32 = 0x8_0000;
const NATIVE: &[u8] = b"mysql_native_password";
const SHA2: &[u8] = b"caching_sha2_password";
const ROUNDS_MAX: usize = 4;
const NONCE_BYTES: usize = 20;

struct MysqlPacketStream<'a> {
    stream: &'a mut ProbeStream,
    number: u8,
}

impl MysqlPacketStream<'_> {
    async fn send(&mut self, payload: &[u8]) -> ProbeResult {
        let head = (payload.len() as u32 | u32::from(self.number) << 24).to_le_bytes();
        self.number = self.number.wrapping_add(1);
        self.stream.send([&head, payload].concat()).await
    }

    async fn receive(&mut self) -> ProbeResult<Vec<u8>> {
        let [a, b, c, number] = self.stream.read_array().await?;
        self.number = number.wrapping_add(1);

        let payload = self.stream.read_exact(u32::from_le_bytes([a, b, c, 0]) as usize).await?;
        match &payload[..] {
            [0xff, low, high, rest @ ..] => {
                let text = if rest.starts_with(b"#") { rest.get(6..).unwrap_or_default() } else { rest };
                fail_with_reply(&format!("error {}", u16::from_le_bytes([*low, *high])), text)
            }
            _ => Ok(payload),
        }
    }

    async fn command(&mut self, code: u8, text: &str) -> ProbeResult {
        self.number = 0;
        self.send(&[&[code], text.as_bytes()].concat()).await
    }
}

pub(super) async fn probe_mysql(stream: &mut ProbeStream, query: &SqlQuery) -> ProbeResult {
    let mut packets = MysqlPacketStream { stream, number: 0 };
    log_in(&mut packets, query).await?;
    packets.command(3, &query.text).await?;

    let has_rows = match &packets.receive().await?[..] {
        // There is no result set, only the number of affected rows.
        [0, changed, ..] => *changed != 0,
        [0xfb, ..] => return fail("the server requested a local file"),
        _ => {
            let _columns = count_packets(&mut packets).await?;
            count_packets(&mut packets).await? > 0
        }
    };

    let _ = packets.command(1, "").await;
    if has_rows { Ok(()) } else { fail("the query returned no rows") }
}

/// Counts the packets before the next EOF packet.
async fn count_packets(packets: &mut MysqlPacketStream<'_>) -> ProbeResult<usize> {
    let mut count = 0;
    loop {
        match &packets.receive().await?[..] {
            [0xfe, rest @ ..] if rest.len() < 8 => return Ok(count),
            _ => count += 1,
        }
    }
}

/// Parses the server's capabilities, its nonce and its proposed authentication method.
fn parse_greeting(packet: &[u8]) -> ProbeResult<(u32, Vec<u8>, &[u8])> {
    let mut rest = ReplyReader(packet);
    if rest.number(1)? != 10 {
        return fail("not a MySQL greeting");
    }

    let (_version, _id, first, _) = (rest.string(), rest.bytes(4)?, rest.bytes(8)?, rest.bytes(1)?);
    let (low, _, high, length) = (rest.bytes(2)?, rest.bytes(3)?, rest.bytes(2)?, rest.number(1)?);
    let _reserved = rest.bytes(10)?;
    let second = rest.bytes(length.max(21) - 8)?;

    Ok((u32::from_le_bytes([low[0], low[1], high[0], high[1]]), [first, second].concat(), rest.string()))
}

fn auth_response(method: &[u8], password: &str, nonce: &[u8]) -> ProbeResult<Vec<u8>> {
    let nonce = &nonce[..nonce.len().min(NONCE_BYTES)];
    match method {
        _ if password.is_empty() => Ok(Vec::new()),
        NATIVE => {
            let once = Sha1::digest(password);
            Ok(xor(&once, &Sha1::digest([nonce, &Sha1::digest(once)].concat())))
        }
        SHA2 => {
            let once = Sha256::digest(password);
            Ok(xor(&once, &Sha256::digest([&Sha256::digest(once), nonce].concat())))
        }
        _ => fail_with_reply("unsupported authentication method (use checktype=external)", method),
    }
}

async fn log_in(packets: &mut MysqlPacketStream<'_>, query: &SqlQuery) -> ProbeResult {
    let packet = packets.receive().await?;
    let password = &query.login.password.text;
    let (offered, nonce, method) = parse_greeting(&packet)?;
    let method = if method == SHA2 { SHA2 } else { NATIVE };
    let mut flags =
        LONG_PASSWORD | PROTOCOL_41 | SECURE_CONNECTION | MULTI_RESULTS | offered & (SSL | PLUGIN_AUTH);

    if !query.database.is_empty() {
        flags |= WITH_DATABASE;
    }

    // Packets of up to 16 MiB, in utf8mb4.
    let mut login = [&flags.to_le_bytes()[..], &[0, 0, 0, 1, 45], &[0; 23]].concat();
    if flags & SSL != 0 {
        packets.send(&login).await?;
        packets.stream.start_tls(&Tls::default()).await?;
    }

    let first = auth_response(method, password, &nonce)?;
    login.extend([query.login.user.as_bytes(), &[0, first.len() as u8], &first].concat());

    for (flag, text) in [(WITH_DATABASE, query.database.as_bytes()), (PLUGIN_AUTH, method)] {
        if flags & flag != 0 {
            login.extend([text, &[0]].concat());
        }
    }

    packets.send(&login).await?;
    for _ in 0..ROUNDS_MAX {
        match &packets.receive().await?[..] {
            [0, ..] => return Ok(()),
            [0xfe, switch @ ..] => {
                let mut rest = ReplyReader(switch);
                let method = rest.string();
                packets.send(&auth_response(method, password, rest.0)?).await?;
            }
            // caching_sha2_password either found the password in its cache or requests the full password.
            [1, 3] => {}
            [1, 4] if flags & SSL != 0 => packets.send(&[password.as_bytes(), &[0]].concat()).await?,
            [1, 4] => return fail("the server requires the cleartext password, but does not offer TLS"),
            _ => break,
        }
    }

    fail("the login did not complete")
}
