//! `plinth demo load`: sends requests to the web site at a constant rate, regardless of how earlier requests fared.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::value_parser;
use runtime::service::{ShutdownReason, ShutdownReceiver};
use runtime::task;
use serde::Serialize;

use crate::directory::DemoDir;
use crate::serve::NODE_HEADER;

const EXIT_FAILED: i32 = 3;
/// The timeout for a silent connection. If a demo host dies just after a request reaches it, the request is never answered.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of outstanding requests. Each needs a file descriptor.
const IN_FLIGHT_MAX: u64 = 900;
const RESPONSE_BYTES_MAX: u64 = 1 << 20;
const HEADERS_MAX: usize = 32;
/// The maximum number of distinct nodes, and of distinct error kinds, that are counted.
const NAMES_MAX: usize = 64;

#[derive(Debug, clap::Args)]
pub struct LoadOptions {
    /// How long to send requests [default: until Ctrl-C]
    #[arg(long, value_parser = value_parser!(u32).range(1..))]
    seconds: Option<u32>,
    /// Requests per second, each on a new connection
    #[arg(long, default_value_t = 20, value_parser = value_parser!(u32).range(1..=1000))]
    rate: u32,
    /// How long to retry a request whose connection breaks or is silent for one second; with 0, such a request counts as an error
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    retry_timeout: u16,
}

#[derive(Debug, Default, Serialize)]
struct LoadStats {
    requests: u64,
    /// The number of requests that needed more than one connection.
    #[serde(rename = "sent_again")]
    retried: u64,
    errors: u64,
    /// The longest period in which no request succeeded.
    longest_stall_ms: u128,
    /// The duration of the slowest request.
    slowest_ms: u128,
    #[serde(rename = "answered_by")]
    served_by: BTreeMap<String, u64>,
    error_kinds: BTreeMap<String, u64>,
    #[serde(skip)]
    completed: u64,
    /// The time of the last successful response, relative to the start.
    #[serde(skip)]
    last_success: Duration,
}

struct RequestResult {
    node: io::Result<String>,
    attempts: u32,
    took: Duration,
}

impl LoadStats {
    fn record(&mut self, result: RequestResult, now: Duration) {
        self.completed += 1;
        self.retried += u64::from(result.attempts > 1);
        self.slowest_ms = self.slowest_ms.max(result.took.as_millis());
        self.update_longest_stall(now);

        let (names, name) = match result.node {
            Ok(node) => {
                self.last_success = now;
                (&mut self.served_by, node)
            }
            Err(e) => {
                self.errors += 1;
                (&mut self.error_kinds, e.to_string())
            }
        };

        if names.len() < NAMES_MAX || names.contains_key(&name) {
            *names.entry(name).or_default() += 1;
        }
    }

    fn update_longest_stall(&mut self, now: Duration) {
        self.longest_stall_ms = self.longest_stall_ms.max(now.saturating_sub(self.last_success).as_millis());
    }

    fn text(&self) -> String {
        let kinds: String =
            self.error_kinds.iter().map(|(kind, n)| format!("\n  {n} times: {kind}")).collect();
        format!(
            "requests       {}\nsent again     {}\nerrors         {}{kinds}\nlongest stall  {} ms\n\
             slowest        {} ms\nanswered by    {}",
            self.requests,
            self.retried,
            self.errors,
            self.longest_stall_ms,
            self.slowest_ms,
            format_increases(&self.served_by, &BTreeMap::new())
        )
    }
}

fn format_increases(now: &BTreeMap<String, u64>, before: &BTreeMap<String, u64>) -> String {
    let increases = now.iter().map(|(node, n)| (node, n - before.get(node).unwrap_or(&0)));
    let increases: Vec<String> =
        increases.filter(|(_, n)| *n > 0).map(|(node, n)| format!("{node}: {n}")).collect();
    if increases.is_empty() { "none".into() } else { increases.join(", ") }
}

/// Checks that a response is a complete page, and returns the node that sent it.
fn node_of(bytes: &[u8]) -> io::Result<String> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut response = httparse::Response::new(&mut headers);
    let httparse::Status::Complete(head) = response.parse(bytes).map_err(io::Error::other)? else {
        return Err(ErrorKind::UnexpectedEof.into());
    };

    let header = |name: &str| {
        let found = response.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name))?;
        Some(base::text::escape_unprintable(&String::from_utf8_lossy(found.value)).into_owned())
    };

    let node = header(NODE_HEADER).unwrap_or_else(|| "another server".into());
    match (response.code.unwrap_or(0), header("content-length").and_then(|n| n.parse::<usize>().ok())) {
        (200, Some(length)) if bytes.len() - head < length => Err(ErrorKind::UnexpectedEof.into()),
        (200, _) => Ok(node),
        (code, _) => Err(io::Error::other(format!("status {code} from {node}"))),
    }
}

fn http_get(site: SocketAddr) -> io::Result<String> {
    let mut server = TcpStream::connect_timeout(&site, RESPONSE_TIMEOUT)?;
    server.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    server.write_all(format!("GET / HTTP/1.1\r\nHost: {site}\r\nConnection: close\r\n\r\n").as_bytes())?;

    let mut bytes = Vec::new();
    match server.take(RESPONSE_BYTES_MAX).read_to_end(&mut bytes) {
        Err(e) if e.kind() == ErrorKind::WouldBlock => Err(ErrorKind::TimedOut.into()),
        read => read.and_then(|_| node_of(&bytes)),
    }
}

fn request_with_retries(site: SocketAddr, retry_timeout: Duration) -> RequestResult {
    let started_at = Instant::now();
    let mut attempts = 0;

    loop {
        attempts += 1;
        let node = http_get(site);
        let retryable = [
            ErrorKind::TimedOut,
            ErrorKind::ConnectionReset,
            ErrorKind::BrokenPipe,
            ErrorKind::UnexpectedEof,
        ];

        if !node.as_ref().is_err_and(|e| retryable.contains(&e.kind()))
            || started_at.elapsed() >= retry_timeout
        {
            return RequestResult { node, attempts, took: started_at.elapsed() };
        }

        // Pace the retries, in case the server resets every connection.
        std::thread::sleep((RESPONSE_TIMEOUT / 10 * attempts).saturating_sub(started_at.elapsed()));
    }
}

/// Returns a flag that Ctrl-C sets.
fn interrupt_flag() -> Result<Arc<AtomicBool>> {
    let shutdown = ShutdownReceiver::default();
    let should_stop = Arc::new(AtomicBool::new(false));
    let hangup_sender = shutdown.sender();
    let flag = Arc::clone(&should_stop);

    shutdown.serve_signals(move || hangup_sender.request_shutdown(ShutdownReason::Request))?;
    task::detach("interrupt", move || flag.store(shutdown.wait().is_ok(), Ordering::Release))?;
    Ok(should_stop)
}

pub fn run(directory: &DemoDir, options: &LoadOptions, json: bool) -> Result<i32> {
    let overview = crate::commands::overview(directory)?;
    ensure!(overview.ready, "the demo is not ready yet; use `status --wait` to wait for it");
    ensure!(!overview.pool, "this demo has no web site; `load` needs `plinth demo --cluster`");

    let site = SocketAddr::from((overview.address, 80));
    let retry_timeout = Duration::from_secs(options.retry_timeout.into());
    let rate = u64::from(options.rate);
    let should_stop = interrupt_flag()?;
    let stats = Mutex::new(LoadStats::default());
    let started_at = Instant::now();

    let locked = || base::lock(&stats);
    let mut before = BTreeMap::new();
    std::thread::scope(|scope| {
        for number in 1..=options.seconds.map_or(u64::MAX, |seconds| u64::from(seconds) * rate) {
            let mut current = locked();
            current.requests += 1;

            let send_request = || {
                let result = request_with_retries(site, retry_timeout);
                locked().record(result, started_at.elapsed());
            };

            let sent = match current.requests - current.completed > IN_FLIGHT_MAX {
                true => Err(io::Error::other(format!(
                    "not sent because {IN_FLIGHT_MAX} requests are already in flight"
                ))),
                false => std::thread::Builder::new().spawn_scoped(scope, send_request),
            };

            if let Err(e) = sent {
                current.record(
                    RequestResult { node: Err(e), attempts: 0, took: Duration::ZERO },
                    started_at.elapsed(),
                );
            }

            drop(current);
            std::thread::sleep(
                Duration::from_millis(number * 1000 / rate).saturating_sub(started_at.elapsed()),
            );

            if number % rate == 0 {
                let current = locked();
                let waiting = current.requests - current.completed;
                let nodes = format_increases(&current.served_by, &before);
                let line = format!(
                    "{:>4} s  {waiting:>3} waiting  {} errors  {nodes}",
                    number / rate,
                    current.errors
                );

                before = current.served_by.clone();
                drop(current);

                if !json {
                    say!("{line}");
                }

                // Stop when the demo has ended, because its address may then belong to another host.
                should_stop.fetch_or(!directory.is_locked(), Ordering::AcqRel);
            }

            if should_stop.load(Ordering::Acquire) || tool::output::is_stdout_closed() {
                break;
            }
        }
    });

    let stats = locked();
    say!("{}", if json { serde_json::to_string_pretty(&*stats)? } else { format!("\n{}", stats.text()) });
    Ok(if stats.errors == 0 { 0 } else { EXIT_FAILED })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_successful_responses_count() {
        let page = b"HTTP/1.1 200 OK\r\nX-Node: web2\r\nContent-Length: 2\r\n\r\nhi";
        assert_eq!(node_of(page).unwrap(), "web2");

        for cut in 0..page.len() {
            assert_eq!(node_of(&page[..cut]).unwrap_err().kind(), ErrorKind::UnexpectedEof);
        }

        let error = node_of(b"HTTP/1.1 500 No\r\nx-node: web1\r\n\r\n").unwrap_err();
        assert_eq!(error.to_string(), "status 500 from web1");
    }

    #[test]
    fn stall_is_measured_between_successful_responses() {
        let mut stats = LoadStats::default();
        for (node, attempts, at) in [(Some("web1"), 1, 100), (None, 1, 900), (Some("web2"), 3, 2100)] {
            let node = node.map(str::to_owned).ok_or_else(|| ErrorKind::ConnectionRefused.into());
            stats.record(RequestResult { node, attempts, took: Duration::ZERO }, Duration::from_millis(at));
        }

        assert_eq!((stats.longest_stall_ms, stats.errors, stats.retried), (2000, 1, 1));
    }
}
