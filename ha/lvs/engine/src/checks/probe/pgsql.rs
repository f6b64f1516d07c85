//! The PostgreSQL probe: a login, then a query (protocol version 3.0).

use base::hex;
use base64ct::{Base64, Encoding};
use hmac::{Hmac, KeyInit, Mac};
use lvs_core::model::check::{Login, SqlQuery, Tls};
use md5::{Digest, Md5};
use sha2::Sha256;

use super::{ReplyReader, random, xor};
use crate::checks::blocking::run_blocking;
use crate::checks::failure::{ProbeFailure, ProbeResult, fail, fail_with_reply};
use crate::checks::stream::ProbeStream;

const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
const SCRAM: &[u8] = b"SCRAM-SHA-256";
/// Maximum number of SCRAM iterations. The server's default is 4096.
const ITERATIONS_MAX: u32 = 100_000;
const SALT_BYTES_MAX: usize = 256;

pub(super) async fn probe_pgsql(stream: &mut ProbeStream, query: &SqlQuery) -> ProbeResult {
    stream.send(SSL_REQUEST).await?;
    match &stream.read_array().await? {
        b"S" => stream.start_tls(&Tls::default()).await?,
        b"N" => {}
        _ => return fail("not a PostgreSQL response"),
    }

    let user = &query.login.user;
    let database = &query.database;
    let start = format!("\0\x03\0\0user\0{user}\0database\0{database}\0application_name\0plinth\0\0");
    send(stream, b"", start.as_bytes()).await?;
    log_in(stream, &query.login).await?;

    while receive(stream).await?.0 != b'Z' {}

    send(stream, b"Q", &[query.text.as_bytes(), &[0]].concat()).await?;
    let mut has_rows = false;

    loop {
        match receive(stream).await? {
            (b'D', _) => has_rows = true,
            // A command tag such as `UPDATE 3`.
            (b'C', tag) => {
                let tag = String::from_utf8_lossy(ReplyReader(&tag).string()).into_owned();
                has_rows |=
                    tag.rsplit(' ').next().is_some_and(|rows| rows.parse().is_ok_and(|rows: u64| rows > 0));
            }
            (b'Z', _) => break,
            _ => {}
        }
    }

    let _ = send(stream, b"X", &[]).await;
    if has_rows { Ok(()) } else { fail("the query returned no rows") }
}

async fn send(stream: &mut ProbeStream, kind: &[u8], content: &[u8]) -> ProbeResult {
    stream.send([kind, &(content.len() as u32 + 4).to_be_bytes(), content].concat()).await
}

async fn receive(stream: &mut ProbeStream) -> ProbeResult<(u8, Vec<u8>)> {
    let [kind, length @ ..] = stream.read_array::<5>().await?;
    let content = stream.read_exact((u32::from_be_bytes(length) as usize).saturating_sub(4)).await?;
    if kind == b'E' {
        let text = content.split(|byte| *byte == 0).find_map(|field| field.strip_prefix(b"M"));
        return fail_with_reply("error", text.unwrap_or_default());
    }

    Ok((kind, content))
}

/// Reads the server's next authentication request and its data.
async fn read_auth_request(stream: &mut ProbeStream) -> ProbeResult<(usize, Vec<u8>)> {
    let (b'R', content) = receive(stream).await? else { return fail("unexpected response to the login") };
    let mut rest = ReplyReader(&content);
    Ok((rest.number(4)?, rest.0.into()))
}

async fn log_in(stream: &mut ProbeStream, login: &Login) -> ProbeResult {
    let password = &login.password.text;
    match read_auth_request(stream).await? {
        (0, _) => return Ok(()),
        (3, _) => send(stream, b"p", &[password.as_bytes(), &[0]].concat()).await?,
        (5, salt) => {
            let stored = hex::encode(&Md5::digest(format!("{password}{}", login.user)));
            let proof = hex::encode(&Md5::digest([stored.as_bytes(), &salt].concat()));
            send(stream, b"p", format!("md5{proof}\0").as_bytes()).await?;
        }
        (10, methods) if methods.split(|byte| *byte == 0).any(|method| method == SCRAM) => {
            scram(stream, password).await?;
        }
        (kind, _) => {
            return fail(format!("unsupported authentication method {kind} (use checktype=external)"));
        }
    }

    if read_auth_request(stream).await?.0 == 0 { Ok(()) } else { fail("the login did not complete") }
}

fn hmac(key: &[u8], text: &[u8]) -> ProbeResult<Vec<u8>> {
    let mut mac =
        Hmac::<Sha256>::new_from_slice(key).map_err(|error| ProbeFailure::DirectorSide(error.to_string()))?;
    mac.update(text);
    Ok(mac.finalize().into_bytes().to_vec())
}

fn decode_salt(text: &str) -> Option<Vec<u8>> {
    Base64::decode_vec(text).ok().filter(|salt| (1..=SALT_BYTES_MAX).contains(&salt.len()))
}

/// Authenticates with SCRAM-SHA-256 (RFC 5802 3, RFC 7677).
async fn scram(stream: &mut ProbeStream, password: &str) -> ProbeResult {
    let client_nonce = hex::encode(&random::<16>()?);
    let first = format!("n=,r={client_nonce}");
    send(
        stream,
        b"p",
        &[SCRAM, &[0], &(first.len() as u32 + 3).to_be_bytes(), b"n,,", first.as_bytes()].concat(),
    )
    .await?;

    let challenge = String::from_utf8_lossy(&read_auth_request(stream).await?.1).into_owned();
    let field = |name: &str| challenge.split(',').find_map(|field| field.strip_prefix(name));
    let (Some(nonce), Some(salt), Some(iterations @ 1..=ITERATIONS_MAX)) = (
        field("r=").filter(|nonce| nonce.starts_with(&client_nonce)),
        field("s=").and_then(decode_salt),
        field("i=").and_then(|count| count.parse().ok()),
    ) else {
        return fail("the SCRAM challenge is malformed or requires too many iterations");
    };

    let password = password.to_owned();
    let salted = run_blocking(move || {
        let mut last = [&salt[..], &[0, 0, 0, 1]].concat();
        let mut all = vec![0; 32];

        for _ in 0..iterations {
            last = hmac(password.as_bytes(), &last)?;
            all = xor(&all, &last);
        }
        Ok(all)
    });

    let salted = salted.await?;
    let last = format!("c=biws,r={nonce}");
    let key = hmac(&salted, b"Client Key")?;
    let auth_message = format!("{first},{challenge},{last}");
    let proof = xor(&key, &hmac(&Sha256::digest(&key), auth_message.as_bytes())?);

    send(stream, b"p", format!("{last},p={}", Base64::encode_string(&proof)).as_bytes()).await?;
    let server_signature = format!(
        "v={}",
        Base64::encode_string(&hmac(&hmac(&salted, b"Server Key")?, auth_message.as_bytes())?)
    );

    if read_auth_request(stream).await?.1.starts_with(server_signature.as_bytes()) {
        Ok(())
    } else {
        fail("the server's SCRAM signature does not match the password")
    }
}
