//! The LDAP probe: a bind, then a search for one entry (RFC 4511).

use lvs_core::model::check::Login;

use super::{ReplyReader, find};
use crate::checks::failure::{ProbeResult, fail, fail_with_reply};
use crate::checks::stream::ProbeStream;

const SEQUENCE: u8 = 0x30;
const STRING: u8 = 4;
const BIND_REQUEST: u8 = 0x60;
const BIND_RESPONSE: u8 = 0x61;
const SEARCH_REQUEST: u8 = 0x63;
const SEARCH_RESULT_ENTRY: u8 = 0x64;
const SEARCH_RESULT_DONE: u8 = 0x65;
const SEARCH_RESULT_REFERENCE: u8 = 0x73;
const UNBIND_REQUEST: u8 = 0x42;
const MESSAGES_MAX: usize = 64;

pub(super) async fn probe_ldap(
    stream: &mut ProbeStream,
    login: &Login,
    base: &str,
    expect: &str,
) -> ProbeResult {
    // A name without a password would be an unauthenticated bind, which proves nothing (RFC 4513 5.1.2).
    let is_named = !login.user.is_empty() && !login.password.text.is_empty();
    let (user, password) =
        if is_named { (login.user.as_str(), login.password.text.as_str()) } else { ("", "") };
    let bind = [
        encode_element(2, &[3]),
        encode_element(STRING, user.as_bytes()),
        encode_element(0x80, password.as_bytes()),
    ];

    send(stream, 1, BIND_REQUEST, &bind.concat()).await?;
    match receive(stream).await? {
        (BIND_RESPONSE, result) => check_result("bind", &result)?,
        _ => return fail("unexpected response to the bind request"),
    }

    // Base scope, no alias dereferencing, no limits, with values. Match any object class and request no attributes.
    let options = [10, 1, 0, 10, 1, 0, 2, 1, 0, 2, 1, 0, 1, 1, 0].to_vec();
    let no_attributes = encode_element(SEQUENCE, &encode_element(STRING, b"1.1"));
    let search = [
        encode_element(STRING, base.as_bytes()),
        options,
        encode_element(0x87, b"objectClass"),
        no_attributes,
    ];

    send(stream, 2, SEARCH_REQUEST, &search.concat()).await?;
    let mut names = Vec::new();

    for _ in 0..MESSAGES_MAX {
        match receive(stream).await? {
            (SEARCH_RESULT_ENTRY, entry) if names.is_empty() => {
                names.push(read_element(&mut ReplyReader(&entry))?.1.to_vec());
            }
            (SEARCH_RESULT_REFERENCE, _) => {}
            (SEARCH_RESULT_DONE, result) => {
                let _ = send(stream, 3, UNBIND_REQUEST, &[]).await;
                check_result("search", &result)?;

                let Some(name) = names.pop() else { return fail("the search returned no entry") };
                return find(expect, name.clone(), 0)
                    .await?
                    .map_or_else(|| fail_with_reply("unexpected entry", &name), |_| Ok(()));
            }
            _ => break,
        }
    }

    fail("the search did not return exactly one entry")
}

fn check_result(operation: &str, result: &[u8]) -> ProbeResult {
    let mut rest = ReplyReader(result);
    let (_, code) = read_element(&mut rest)?;
    let _matched = read_element(&mut rest)?;
    let (_, text) = read_element(&mut rest)?;

    if code == [0] {
        Ok(())
    } else {
        fail_with_reply(&format!("{operation} failed with result {}", code.last().unwrap_or(&0)), text)
    }
}

fn encode_element(tag: u8, content: &[u8]) -> Vec<u8> {
    match u8::try_from(content.len()) {
        Ok(length @ ..128) => [&[tag, length], content].concat(),
        _ => [&[tag, 0x84], &(content.len() as u32).to_be_bytes()[..], content].concat(),
    }
}

/// Returns how many bytes of a length field follow its first byte.
fn length_bytes(first: usize) -> ProbeResult<usize> {
    match first {
        0..=0x7f => Ok(0),
        0x81..=0x84 => Ok(first - 0x80),
        _ => fail("not an LDAP response"),
    }
}

fn read_element<'a>(rest: &mut ReplyReader<'a>) -> ProbeResult<(u8, &'a [u8])> {
    let tag = rest.number(1)? as u8;
    let first = rest.number(1)?;
    let length = if first < 0x80 { first } else { rest.number(length_bytes(first)?)? };
    Ok((tag, rest.bytes(length)?))
}

async fn send(stream: &mut ProbeStream, id: u8, operation: u8, content: &[u8]) -> ProbeResult {
    stream
        .send(encode_element(
            SEQUENCE,
            &[encode_element(2, &[id]), encode_element(operation, content)].concat(),
        ))
        .await
}

async fn receive(stream: &mut ProbeStream) -> ProbeResult<(u8, Vec<u8>)> {
    let [SEQUENCE, first] = stream.read_array().await? else { return fail("not an LDAP response") };
    let more = stream.read_exact(length_bytes(first.into())?).await?;
    let length = if more.is_empty() { first.into() } else { ReplyReader(&more).number(more.len())? };
    let message = stream.read_exact(length).await?;
    let mut rest = ReplyReader(&message);
    let _id = read_element(&mut rest)?;

    let (operation, content) = read_element(&mut rest)?;
    Ok((operation, content.into()))
}
