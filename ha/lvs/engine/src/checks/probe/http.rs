//! The HTTP probe (RFC 9112).

use base::hex;
use lvs_core::model::check::{BodyMatch, Check, Http, Tls};
use md5::{Digest, Md5};

use super::{TEXT_BYTES_MAX, find};
use crate::checks::failure::{ProbeResult, fail, fail_with_reply};
use crate::checks::stream::ProbeStream;

const HEAD_BYTES_MAX: usize = 64 << 10;
const HEADERS_MAX: usize = 256;
/// Maximum number of redirects that are followed. ldirectord has the same limit.
const REDIRECTIONS_MAX: usize = 7;

/// The page to request, and how to connect to the server.
struct HttpTarget {
    host: String,
    path: String,
    port: u16,
    tls: Option<Tls>,
}

#[derive(Default)]
struct ResponseHead {
    status: u16,
    length: Option<usize>,
    is_chunked: bool,
    location: Option<String>,
}

#[derive(Default)]
struct ResponseBody {
    start: Vec<u8>,
    length: usize,
    digest: Md5,
}

pub(super) async fn probe_http(check: &Check, http: &Http) -> ProbeResult {
    let host = http.host.clone().unwrap_or_else(|| check.address.to_string());
    let mut page =
        HttpTarget { host, path: http.path.clone(), port: check.address.port(), tls: http.tls.clone() };

    for _ in 0..=REDIRECTIONS_MAX {
        let mut stream = ProbeStream::connect(check, page.port, page.tls.as_ref()).await?;
        let method = if http.is_head { "HEAD" } else { "GET" };
        let minor = u8::from(http.is_1_1);
        let HttpTarget { host, path, .. } = &page;
        let rest = "User-Agent: KeepAliveClient (plinth)\r\nConnection: close\r\n\r\n";

        stream.send(format!("{method} {path} HTTP/1.{minor}\r\nHost: {host}\r\n{rest}")).await?;
        let mut head = read_head(&mut stream).await?;
        while matches!(head.status, 100 | 102..200) {
            head = read_head(&mut stream).await?;
        }

        match &head.location {
            Some(location) if http.follows_redirects && matches!(head.status, 301..=303 | 307 | 308) => {
                page.follow_redirect(check, location)?;
            }
            _ => return check_response(http, &head, &mut stream).await,
        }
    }

    fail(format!("more than {REDIRECTIONS_MAX} redirects"))
}

async fn read_head(stream: &mut ProbeStream) -> ProbeResult<ResponseHead> {
    let first = stream.require_line().await?;
    if !first.starts_with(b"HTTP/") {
        return fail_with_reply("not an HTTP response", &first);
    }

    let mut bytes = [&first[..], b"\r\n"].concat();
    while !bytes.ends_with(b"\r\n\r\n") {
        bytes.extend(stream.require_line().await?);
        bytes.extend(b"\r\n");

        if bytes.len() > HEAD_BYTES_MAX {
            return fail(format!("the response headers exceed {HEAD_BYTES_MAX} bytes"));
        }
    }

    let mut headers = vec![httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut response = httparse::Response::new(&mut headers);
    let mut parser = httparse::ParserConfig::default();
    parser
        .ignore_invalid_headers_in_responses(true)
        .allow_multiple_spaces_in_response_status_delimiters(true);

    if let Err(error) = parser.parse_response(&mut response, &bytes) {
        return fail_with_reply(&error.to_string(), &first);
    }

    let value = |name: &str| {
        let header = response.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name))?;
        Some(String::from_utf8_lossy(header.value).trim().to_owned())
    };

    Ok(ResponseHead {
        status: response.code.unwrap_or_default(),
        length: value("content-length").and_then(|length| length.parse().ok()),
        is_chunked: value("transfer-encoding")
            .is_some_and(|encoding| encoding.to_ascii_lowercase().ends_with("chunked")),
        location: value("location"),
    })
}

async fn check_response(http: &Http, head: &ResponseHead, stream: &mut ProbeStream) -> ProbeResult {
    let accepted = if http.statuses.is_empty() { &[(200, 299)] } else { &http.statuses[..] };
    if !accepted.iter().any(|(low, high)| (low..=high).contains(&&head.status)) {
        return fail(format!("status {}", head.status));
    }

    let mut body = ResponseBody::default();

    // keepalived's genhash includes the chunk framing in its digest.
    stream.tap = http.digest.map(|_| Md5::new());
    if !http.is_head && !matches!(head.status, 101 | 204 | 304) {
        body.read(http, head, stream).await?;
    }

    stream.shutdown_write().await;
    if let (Some(expected), Some(framed)) = (http.digest, stream.tap.take()) {
        let digest = std::mem::take(&mut body.digest).finalize();
        if digest[..] != expected && framed.finalize()[..] != expected {
            return fail(format!("digest mismatch: got {}", hex::encode(&digest)));
        }
    }

    match &http.text {
        Some(text) => search(text, body).await,
        None => Ok(()),
    }
}

async fn search(text: &BodyMatch, body: ResponseBody) -> ProbeResult {
    let is_whole = body.length <= TEXT_BYTES_MAX || text.to.is_some_and(|to| (to as usize) < TEXT_BYTES_MAX);
    let found = find(&text.pattern, body.start, text.from as usize).await?;
    match (found.is_some_and(|at| text.to.is_none_or(|to| at <= to as usize)), text.is_unwanted) {
        (true, false) => Ok(()),
        (true, true) => fail("the page contains the unwanted text"),
        (false, _) if !is_whole => fail("the page exceeds the search limit of 1 MiB"),
        (false, false) => fail("the page does not contain the expected text"),
        (false, true) => Ok(()),
    }
}

impl ResponseBody {
    async fn read(&mut self, http: &Http, head: &ResponseHead, stream: &mut ProbeStream) -> ProbeResult {
        if !head.is_chunked {
            // Neither keepalived nor ldirectord fails a body that is shorter than its declared length.
            return self.read_bytes(http, stream, head.length.unwrap_or(usize::MAX)).await.map(drop);
        }

        loop {
            let line = stream.require_line().await?;
            let digits = String::from_utf8_lossy(line.split(|byte| *byte == b';').next().unwrap_or_default());
            match usize::from_str_radix(digits.trim(), 16) {
                Ok(0) => break,
                Ok(length)
                    if self.read_bytes(http, stream, length).await?
                        && stream.require_line().await?.is_empty() => {}
                _ => return fail("invalid chunked encoding"),
            }
        }

        while stream.next_line().await?.is_some_and(|trailer| !trailer.is_empty()) {}
        Ok(())
    }

    /// Reads `length` bytes of the body. Returns false if the stream ends first.
    async fn read_bytes(
        &mut self,
        http: &Http,
        stream: &mut ProbeStream,
        mut length: usize,
    ) -> ProbeResult<bool> {
        while length > 0 {
            let bytes = stream.read_up_to(length).await?;
            if bytes.is_empty() {
                return Ok(false);
            }

            length -= bytes.len();
            self.length += bytes.len();

            if http.digest.is_some() {
                self.digest.update(&bytes);
            }

            if http.text.is_some() {
                self.start.extend_from_slice(&bytes[..bytes.len().min(TEXT_BYTES_MAX - self.start.len())]);
            }
        }
        Ok(true)
    }
}

/// Splits `host:port` into name and port.
fn authority(text: &str) -> (&str, Option<u16>) {
    match text.rsplit_once(':').map(|(name, port)| (name, port.parse())) {
        Some((name, Ok(port))) => (name, Some(port)),
        _ => (text, None),
    }
}

impl HttpTarget {
    /// Follows a redirect. A check never connects to another server, whatever the redirect says.
    fn follow_redirect(&mut self, check: &Check, location: &str) -> ProbeResult {
        let location = location.split('#').next().unwrap_or_default();
        let refuse =
            |reason| fail_with_reply(reason, location.split('?').next().unwrap_or_default().as_bytes());

        if location.bytes().any(|byte| byte <= b' ') {
            return refuse("redirect to an invalid URL");
        }

        let url = match location.split_once("//") {
            Some(("", rest)) => Some((self.tls.is_some(), rest)),
            Some((scheme @ ("http:" | "https:"), rest)) => Some((scheme == "https:", rest)),
            _ => None,
        };

        if !self.path.starts_with('/') {
            // The request goes through a proxy.
            return match url {
                Some((false, rest)) => {
                    self.host = rest.split('/').next().unwrap_or_default().into();
                    self.path = format!("http://{rest}");
                    Ok(())
                }
                None if location.starts_with('/') => {
                    self.path = format!("http://{}{location}", self.host);
                    Ok(())
                }
                _ => refuse("cannot follow this redirect through a proxy"),
            };
        }

        let Some((is_secure, rest)) = url else {
            let page = self.path.split('?').next().unwrap_or_default();
            let directory = page.rsplit_once('/').map_or("", |(directory, _)| directory);
            self.path =
                if location.starts_with('/') { location.into() } else { format!("{directory}/{location}") };
            return Ok(());
        };

        let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
        let (name, port) = authority(host);
        let server = check.address.to_string();
        if ![&self.host, &server].iter().any(|known| authority(known).0.eq_ignore_ascii_case(name)) {
            return refuse("redirect to another host");
        }

        if port.is_some() || is_secure != self.tls.is_some() {
            self.port = port.unwrap_or(if is_secure { 443 } else { 80 });
        }

        let name = Some(name.to_owned()).filter(|name| !name.starts_with('['));
        self.tls = is_secure.then(|| self.tls.take().unwrap_or(Tls { name, ..Tls::default() }));
        self.host = host.into();
        self.path = format!("/{path}");
        Ok(())
    }
}
