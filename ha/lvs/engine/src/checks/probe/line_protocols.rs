//! Probes for line-based protocols: SMTP, POP3, IMAP, NNTP and FTP.

use lvs_core::model::check::{Check, Login};

use super::{TEXT_BYTES_MAX, compile, find};
use crate::checks::failure::{ProbeResult, fail, fail_with_reply};
use crate::checks::stream::ProbeStream;

/// Maximum number of lines in one reply.
const LINES_MAX: usize = 1000;

/// Reads a reply with a status code, and returns its last line (RFC 5321 4.2.1, RFC 959 4.2).
async fn read_reply(stream: &mut ProbeStream) -> ProbeResult<Vec<u8>> {
    let first = stream.require_line().await?;
    if first.get(3) != Some(&b'-') {
        return Ok(first);
    }

    for _ in 0..LINES_MAX {
        let line = stream.require_line().await?;
        if line.starts_with(&first[..3]) && line.get(3) != Some(&b'-') {
            return Ok(line);
        }
    }

    fail(format!("the reply exceeds {LINES_MAX} lines"))
}

async fn command(stream: &mut ProbeStream, line: &str) -> ProbeResult<Vec<u8>> {
    stream.send(format!("{line}\r\n")).await?;
    read_reply(stream).await
}

fn expect_prefix(context: &str, reply: &[u8], prefix: &str) -> ProbeResult {
    if reply.starts_with(prefix.as_bytes()) { Ok(()) } else { fail_with_reply(context, reply) }
}

/// Sends QUIT. The server's response does not affect the verdict.
async fn quit(stream: &mut ProbeStream) -> ProbeResult {
    let _ = command(stream, "QUIT").await;
    Ok(())
}

pub(super) async fn smtp(stream: &mut ProbeStream, name: &str) -> ProbeResult {
    expect_prefix("unexpected greeting", &read_reply(stream).await?, "220")?;
    expect_prefix("HELO", &command(stream, &format!("HELO {name}")).await?, "250")?;
    quit(stream).await
}

/// Checks the NNTP greeting (RFC 3977 5.1).
pub(super) async fn nntp(stream: &mut ProbeStream) -> ProbeResult {
    expect_prefix("unexpected greeting", &stream.require_line().await?, "2")?;
    let _ = stream.send("QUIT\r\n").await;
    Ok(())
}

/// Checks the POP3 greeting, and logs in if a user is configured (RFC 1939 7).
pub(super) async fn pop(stream: &mut ProbeStream, login: &Login) -> ProbeResult {
    expect_prefix("unexpected greeting", &stream.require_line().await?, "+OK")?;
    if !login.user.is_empty() {
        for (verb, value) in [("USER", &login.user), ("PASS", &login.password.text)] {
            stream.send(format!("{verb} {value}\r\n")).await?;
            expect_prefix(verb, &stream.require_line().await?, "+OK")?;
        }
    }

    quit(stream).await
}

/// Checks the IMAP greeting, and logs in if a user is configured (RFC 9051 6.2.3).
pub(super) async fn imap(stream: &mut ProbeStream, login: &Login) -> ProbeResult {
    let greeting = stream.require_line().await?;
    if !greeting.starts_with(b"* PREAUTH") {
        expect_prefix("unexpected greeting", &greeting, "* OK")?;
        if !login.user.is_empty() {
            let quoted = |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"");
            let line = format!("LOGIN \"{}\" \"{}\"", quoted(&login.user), quoted(&login.password.text));
            let response = tagged_command(stream, &line).await?;

            // Quote only the status, because the server may echo the password in its escaped form.
            expect_prefix("LOGIN", response.split(|byte| *byte == b'"').next().unwrap_or_default(), "OK")?;
        }
    }

    let _ = tagged_command(stream, "LOGOUT").await;
    Ok(())
}

async fn tagged_command(stream: &mut ProbeStream, line: &str) -> ProbeResult<Vec<u8>> {
    stream.send(format!("a {line}\r\n")).await?;
    for _ in 0..LINES_MAX {
        if let Some(response) = stream.require_line().await?.strip_prefix(b"a ") {
            return Ok(response.into());
        }
    }

    fail(format!("the reply exceeds {LINES_MAX} lines"))
}

pub(super) async fn ftp(
    check: &Check,
    stream: &mut ProbeStream,
    login: &Login,
    path: Option<&str>,
    expect: &str,
) -> ProbeResult {
    expect_prefix("unexpected greeting", &read_reply(stream).await?, "220")?;
    let mut response = command(stream, &format!("USER {}", login.user)).await?;
    if response.starts_with(b"331") {
        response = command(stream, &format!("PASS {}", login.password.text)).await?;
    }

    expect_prefix("login failed", &response, "2")?;
    let Some(path) = path else { return quit(stream).await };
    expect_prefix("TYPE", &command(stream, "TYPE I").await?, "2")?;

    let response = command(stream, if check.address.is_ipv4() { "PASV" } else { "EPSV" }).await?;
    let Some(port) = data_port(&String::from_utf8_lossy(&response)) else {
        return fail_with_reply("cannot enter passive mode", &response);
    };

    // Connect to the real server and ignore the address in its reply, which is usually the virtual address.
    let mut data = ProbeStream::connect(check, port, None).await?;
    expect_prefix("RETR", &command(stream, &format!("RETR {path}")).await?, "1")?;

    let mut file = Vec::new();
    loop {
        let bytes = data.read_up_to(TEXT_BYTES_MAX).await?;
        if bytes.is_empty() {
            break;
        }

        file.extend_from_slice(&bytes[..bytes.len().min(TEXT_BYTES_MAX - file.len())]);
    }

    drop(data);
    expect_prefix("RETR", &read_reply(stream).await?, "2")?;
    quit(stream).await?;

    find(expect, file, 0)
        .await?
        .map_or_else(|| fail("the file does not contain the expected text"), |_| Ok(()))
}

/// Parses the port from a reply to PASV (RFC 959 4.1.2) or EPSV (RFC 2428 3).
fn data_port(response: &str) -> Option<u16> {
    let mut numbers = response.split(|c: char| !c.is_ascii_digit()).filter(|digits| !digits.is_empty());
    match numbers.next()? {
        "229" => numbers.next()?.parse().ok(),
        "227" => Some(u16::from_be_bytes([numbers.nth(4)?.parse().ok()?, numbers.next()?.parse().ok()?])),
        _ => None,
    }
}

pub(super) async fn send_and_expect(stream: &mut ProbeStream, send: &str, expect: &str) -> ProbeResult {
    let expect = compile(expect)?;
    let mut bytes = 0;
    stream.send(send).await?;
    stream.shutdown_write().await;

    while let Some(line) = stream.next_line().await?.filter(|_| bytes < TEXT_BYTES_MAX) {
        if expect.is_match(&String::from_utf8_lossy(&line)) {
            return Ok(());
        }
        bytes += line.len() + 1;
    }

    fail("the reply does not contain the expected text")
}
