//! Logging: one line per event, to standard error, or to syslog for a background daemon. tgtadm can raise the level at run time.
//! Logging never blocks on the log's reader.

use std::io::{self, IsTerminal, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base::url::without_passwords;
use rustix::event::{PollFd, PollFlags, poll};
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::format::Writer as Format;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::reload;
use tracing_subscriber::util::SubscriberInitExt;

use crate::service::log_queue::{LogQueue, LogSink};
use crate::service::syslog::{Syslog, severity};

type LevelHandle = reload::Handle<LevelFilter, tracing_subscriber::Registry>;

static LEVEL: OnceLock<LevelHandle> = OnceLock::new();
static LOG_QUEUE: OnceLock<LogQueue> = OnceLock::new();
/// Whether the lines go to standard error.
static IN_FOREGROUND: AtomicBool = AtomicBool::new(false);
/// Whether a background daemon still logs to its caller's standard error, because syslog is unavailable.
static LOGS_TO_CALLER: AtomicBool = AtomicBool::new(false);

/// How long an exiting process waits for its last lines to be written.
const EXIT_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Starts logging to syslog for the background daemon `name`. If syslog is unavailable, lines go to the caller until the daemon
/// is ready, and later lines wait for syslog.
pub(crate) fn init_daemon_logging(name: &str, debug: bool) {
    LOGS_TO_CALLER.store(!Syslog::is_listening(), Ordering::Release);
    init_log_output(level(debug), BackgroundSink(Syslog::new(name)), None);
}

/// Starts logging for a daemon in the foreground. A second call has no effect.
pub fn start(debug: bool) {
    if is_stderr_the_journal() {
        init_log_output(level(debug), Journal, None);
        IN_FOREGROUND.store(true, Ordering::Release);
    } else {
        init_log_output(level(debug), StandardError, Some(io::stderr().is_terminal()));
    }
}

/// See `$JOURNAL_STREAM` in systemd.exec(5).
fn is_stderr_the_journal() -> bool {
    let Ok(stream) = std::env::var("JOURNAL_STREAM") else { return false };

    rustix::fs::fstat(io::stderr()).is_ok_and(|stat| stream == format!("{}:{}", stat.st_dev, stat.st_ino))
}

/// Starts logging for a command, which logs only errors.
pub fn init_command_logging() {
    let terminal = io::stderr().is_terminal();
    let layer =
        tracing_subscriber::fmt::layer().with_writer(io::stderr).with_target(false).with_ansi(terminal);
    let (filter, handle) = reload::Layer::new(LevelFilter::ERROR);
    if tracing_subscriber::registry().with(filter).with(layer).try_init().is_ok() {
        let _ = LEVEL.set(handle);
    }
}

/// Starts logging to `sink`. `terminal` is `None` if the sink adds its own timestamps. Otherwise the sink is standard error, each line
/// gets a timestamp, and `terminal` says whether standard error is a terminal.
fn init_log_output(level: LevelFilter, sink: impl LogSink, terminal: Option<bool>) {
    if LEVEL.get().is_some() {
        return;
    }

    let queue = match LogQueue::start(sink) {
        Ok(queue) => queue,
        Err(e) => return print_stderr(&format!("logging is disabled: cannot start the log thread: {e}")),
    };

    let (filter, handle) = reload::Layer::new(level);
    let layer = tracing_subscriber::fmt::layer()
        .with_writer(QueueWriter(queue.clone()))
        .with_timer(LogTimestamp(terminal.is_some()))
        .with_target(false)
        .with_ansi(terminal.unwrap_or(false));
    if tracing_subscriber::registry().with(filter).with(layer).try_init().is_err() {
        return;
    }

    let _ = (LEVEL.set(handle), LOG_QUEUE.set(queue));
    IN_FOREGROUND.store(terminal.is_some(), Ordering::Release);
}

/// Waits briefly for queued lines to be written. Call it before the process exits.
pub fn flush() {
    if let Some(queue) = LOG_QUEUE.get() {
        queue.flush(EXIT_FLUSH_TIMEOUT);
    }
}

/// Prints `text` on standard error, after any lines logged there. In a foreground daemon, a stalled reader blocks this call for no
/// longer than the timeout of [`flush`].
pub fn print_stderr(text: &str) {
    let text = without_passwords(text);
    match LOG_QUEUE.get() {
        Some(queue) if IN_FOREGROUND.load(Ordering::Acquire) => queue.push(format!("{text}\n").into_bytes()),
        // If the message cannot be written, the exit code is enough.
        _ => drop(writeln!(io::stderr(), "{text}")),
    }
    flush();
}

/// Logs the fatal error of a background daemon, whose caller may no longer see its output.
pub(crate) fn log_fatal_error(error: &anyhow::Error) {
    if !LOGS_TO_CALLER.load(Ordering::Acquire) {
        tracing::error!("{error:#}");
    }
}

/// Stops sending a background daemon's lines to its caller.
pub(crate) fn stop_logging_to_caller() {
    if LOGS_TO_CALLER.load(Ordering::Acquire) {
        tracing::warn!(
            "no syslog daemon is listening on /dev/log; logging resumes when one starts (use --foreground to log to standard error)"
        );
        flush();
        LOGS_TO_CALLER.store(false, Ordering::Release);
    }
}

/// Turns debug messages on or off.
pub fn set_debug(on: bool) {
    set_level(level(on));
}

/// Logs only errors, until the next call of [`set_debug`].
pub fn set_quiet() {
    set_level(LevelFilter::ERROR);
}

fn set_level(level: LevelFilter) {
    if let Some(Err(e)) = LEVEL.get().map(|handle| handle.reload(level)) {
        tracing::error!(error = %e, "cannot change the log level");
    }
}

fn level(debug: bool) -> LevelFilter {
    if debug { LevelFilter::DEBUG } else { LevelFilter::INFO }
}

/// Writes to standard error without `std`'s lock, because a write to a stalled reader would hold that lock and block all other
/// threads.
struct StandardError;

impl LogSink for StandardError {
    fn write(&mut self, mut line: &[u8]) {
        let stderr = rustix::stdio::stderr();
        while !line.is_empty() {
            match rustix::io::write(stderr, line) {
                Ok(n) => line = &line[n..],
                Err(rustix::io::Errno::INTR) => {}
                // Another process that shares the terminal has made it non-blocking.
                Err(rustix::io::Errno::AGAIN) => {
                    let _ = poll(&mut [PollFd::new(&stderr, PollFlags::OUT)], None);
                }
                Err(_) => return,
            }
        }
    }
}

/// Standard error, with the priority prefixes of sd-daemon(3).
struct Journal;

impl LogSink for Journal {
    fn write(&mut self, event: &[u8]) {
        let event = event.trim_ascii_start();
        let prefix = format!("<{}>", severity(event));

        for line in event.split_inclusive(|byte| *byte == b'\n') {
            StandardError.write(&[prefix.as_bytes(), line].concat());
        }
    }
}

/// Prints a timestamp if its flag is set. Otherwise the log's receiver adds one.
struct LogTimestamp(bool);

impl FormatTime for LogTimestamp {
    fn format_time(&self, w: &mut Format<'_>) -> std::fmt::Result {
        if self.0 { SystemTime.format_time(w) } else { Ok(()) }
    }
}

struct BackgroundSink(Syslog);

impl LogSink for BackgroundSink {
    fn write(&mut self, line: &[u8]) {
        // Remove the space that follows the empty timestamp.
        let line = line.trim_ascii_start();
        if LOGS_TO_CALLER.load(Ordering::Acquire) {
            StandardError.write(line);
        } else {
            self.0.write(line);
        }
    }
}

struct QueueWriter(LogQueue);

/// One event's text.
struct EventBuffer<'a>(&'a LogQueue, Vec<u8>);

impl<'a> MakeWriter<'a> for QueueWriter {
    type Writer = EventBuffer<'a>;

    fn make_writer(&'a self) -> EventBuffer<'a> {
        EventBuffer(&self.0, Vec::new())
    }
}

impl Write for EventBuffer<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.1.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for EventBuffer<'_> {
    fn drop(&mut self) {
        self.0.push(indented(without_passwords(&String::from_utf8_lossy(&self.1)).as_bytes()));
    }
}

/// Indents all lines of an event but the first, so that a name with a line break cannot forge another event.
fn indented(event: &[u8]) -> Vec<u8> {
    event.split_inclusive(|byte| *byte == b'\n').collect::<Vec<_>>().join(&b"    "[..])
}

#[test]
fn continuation_lines_are_indented() {
    assert_eq!(indented(b"INFO /a\nERROR b\n"), b"INFO /a\n    ERROR b\n");
}
