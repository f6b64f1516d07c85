//! The probes: what each sends and which reply it expects.

mod datagram;
mod dns;
mod http;
mod iscsi;
mod ldap;
mod line_protocols;
mod local;
mod mysql;
mod pgsql;

use std::time::Duration;

use lvs_core::model::check::{Check, Dialogue, Probe};
use regex_lite::Regex;

use crate::checks::blocking::run_blocking;
use crate::checks::failure::{ProbeFailure, ProbeResult, fail, quote};
use crate::checks::schedule::CheckOutcome;
use crate::checks::socket;
use crate::checks::stream::ProbeStream;

/// Maximum number of bytes searched in a page or a file.
const TEXT_BYTES_MAX: usize = 1 << 20;
/// Maximum number of bytes searched on the checker thread. A longer text is searched on another thread.
const INLINE_SEARCH_BYTES_MAX: usize = 2048;

/// Runs a check that has passed `successes` times in a row.
pub(crate) async fn run(check: &Check, successes: u32) -> CheckOutcome {
    let probe = match &check.probe {
        Probe::Interleaved(probe, between) if successes.is_multiple_of(between.saturating_add(1)) => probe,
        Probe::Interleaved(..) => &Probe::Tcp,
        probe => probe,
    };
    match run_probe(check, probe).await {
        Ok(weight) => CheckOutcome::Passed(weight),
        Err(ProbeFailure::Server(message)) => CheckOutcome::Failed(message),
        Err(ProbeFailure::ServerReply(context, text)) => {
            CheckOutcome::Failed(format!("{context}: {}", quote(&text, &secrets(probe))))
        }
        Err(ProbeFailure::DirectorSide(message)) => {
            CheckOutcome::NotRun(base::text::escape_unprintable(&message).into_owned())
        }
    }
}

async fn run_probe(check: &Check, probe: &Probe) -> ProbeResult<Option<u32>> {
    let limit = Duration::from_millis(check.timeout_ms.into());
    match probe {
        Probe::Script { script, sets_weight } => return local::script(script, *sets_weight, limit).await,
        Probe::File { path, factor, reverse, weight } => {
            return local::file(path, *factor, *reverse, *weight).await;
        }
        Probe::Maintenance(paths) => local::maintenance(paths).await,
        Probe::Udp(udp) => datagram::udp(check, udp, limit).await,
        Probe::Ping(tries) => with_timeout(limit, datagram::ping(check, *tries, limit)).await,
        Probe::Dns(dns) => with_timeout(limit, dns::probe_dns(check, dns)).await,
        Probe::Http(http) => with_timeout(limit, http::probe_http(check, http)).await,
        Probe::Sip { user, over_tcp } => with_timeout(limit, datagram::sip(check, user, *over_tcp)).await,
        Probe::Radius { login, secret } => {
            with_timeout(limit, datagram::radius(check, login, &secret.text)).await
        }
        Probe::Tcp | Probe::Interleaved(..) => {
            with_timeout(limit, socket::tcp(check, check.address.port())).await.map(drop)
        }
        Probe::Dialogue(dialogue, tls) => {
            let exchange = async {
                let mut stream = ProbeStream::connect(check, check.address.port(), tls.as_ref()).await?;
                run_exchange(check, dialogue, &mut stream).await?;
                stream.shutdown_write().await;
                Ok(())
            };
            with_timeout(limit, exchange).await
        }
    }
    .map(|()| None)
}

async fn run_exchange(check: &Check, dialogue: &Dialogue, stream: &mut ProbeStream) -> ProbeResult {
    match dialogue {
        Dialogue::Smtp(name) => line_protocols::smtp(stream, name).await,
        Dialogue::Pop(login) => line_protocols::pop(stream, login).await,
        Dialogue::Imap(login) => line_protocols::imap(stream, login).await,
        Dialogue::Nntp => line_protocols::nntp(stream).await,
        Dialogue::Ftp { login, path, expect } => {
            line_protocols::ftp(check, stream, login, path.as_deref(), expect).await
        }
        Dialogue::SendExpect { send, expect } => {
            line_protocols::send_and_expect(stream, &send.text, expect).await
        }
        Dialogue::Ldap { login, base, expect } => ldap::probe_ldap(stream, login, base, expect).await,
        Dialogue::Mysql(query) => mysql::probe_mysql(stream, query).await,
        Dialogue::Pgsql(query) => pgsql::probe_pgsql(stream, query).await,
        Dialogue::Iscsi { initiator, target } => {
            iscsi::probe_iscsi(stream, initiator, target.as_deref()).await
        }
    }
}

fn secrets(probe: &Probe) -> Vec<&str> {
    match probe {
        Probe::Http(http) => http.path.split_once('?').map(|(_, query)| query).into_iter().collect(),
        Probe::Dialogue(dialogue, _) => match dialogue {
            Dialogue::Pop(login) | Dialogue::Imap(login) => vec![&login.password.text],
            Dialogue::Ftp { login, .. } | Dialogue::Ldap { login, .. } => vec![&login.password.text],
            Dialogue::Mysql(query) | Dialogue::Pgsql(query) => vec![&query.login.password.text],
            _ => Vec::new(),
        },
        _ => Vec::new(),
    }
}

async fn with_timeout<T>(limit: Duration, work: impl Future<Output = ProbeResult<T>>) -> ProbeResult<T> {
    let timed_out = |_| fail(format!("no reply within {} s", limit.as_secs_f32()));
    tokio::time::timeout(limit, work).await.unwrap_or_else(timed_out)
}

fn compile(pattern: &str) -> ProbeResult<Regex> {
    Regex::new(pattern).map_err(|error| ProbeFailure::DirectorSide(error.to_string()))
}

/// Returns the offset of the first match of `pattern` at or after byte `from`.
async fn find(pattern: &str, text: Vec<u8>, from: usize) -> ProbeResult<Option<usize>> {
    let pattern = compile(pattern)?;
    let is_short = text.len() <= INLINE_SEARCH_BYTES_MAX;
    let search = move || {
        let Some(rest) = text.get(from..) else { return Ok(None) };
        Ok(pattern.find(&String::from_utf8_lossy(rest)).map(|found| from + found.start()))
    };

    if is_short { search() } else { run_blocking(search).await }
}

fn random<const N: usize>() -> ProbeResult<[u8; N]> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes)
        .map_err(|error| ProbeFailure::DirectorSide(format!("cannot get random bytes: {error}")))?;
    Ok(bytes)
}

fn xor(a: &[u8], b: &[u8]) -> Vec<u8> {
    a.iter().zip(b).map(|(a, b)| a ^ b).collect()
}

/// The unread part of a binary reply.
struct ReplyReader<'a>(&'a [u8]);

impl<'a> ReplyReader<'a> {
    fn bytes(&mut self, length: usize) -> ProbeResult<&'a [u8]> {
        let Some((first, rest)) = self.0.split_at_checked(length) else {
            return fail("truncated reply");
        };

        self.0 = rest;
        Ok(first)
    }

    /// Reads a big-endian number of `length` bytes.
    fn number(&mut self, length: usize) -> ProbeResult<usize> {
        Ok(self.bytes(length)?.iter().fold(0, |all, byte| all << 8 | usize::from(*byte)))
    }

    /// Reads up to a NUL byte or the end.
    fn string(&mut self) -> &'a [u8] {
        let mut parts = self.0.splitn(2, |byte| *byte == 0);
        let string = parts.next().unwrap_or_default();
        self.0 = parts.next().unwrap_or_default();
        string
    }
}
