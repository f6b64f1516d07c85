//! The NBD client's state machine. It turns block requests into commands and replies into completions, across successive
//! connections.
//!
//! On a new connection, all unflushed writes are read back and compared before anything else is sent.

mod journal;
mod replies;
mod verification;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use base::Mono;
use block::write_journal::{JournalTicket, WriteJournal};
use block::{CompletionQueue, Extent, ExtentState, IoError, IoErrorKind, Op, Request, TxBatch};
use replies::PartialReply;
use slab::Slab;

use crate::nbd::change::{ChangeContent, DataChange};
use crate::nbd::in_doubt::InDoubtWrites;
use crate::nbd::unflushed::UnflushedWrites;
use crate::nbd::wire::{self, NbdCommand, RequestHeader};
use crate::nbd::{ClientError, Export};

const REQUESTS_MAX: usize = 65536;
const COMMANDS_MAX: usize = 128;
/// The maximum size of a trim or write-zeroes command. With this limit, [`InDoubtWrites`] can track all commands in flight.
const RANGE_BYTES_MAX: u64 = 1 << 20;
/// Once a send batch has reached this size, no further commands are added to it.
const SEND_BYTES_MAX: usize = 1 << 20;
/// How long a write may stay unflushed. It bounds what a power failure of the server can lose.
const FLUSH_DELAY: Duration = Duration::from_secs(1);
/// How long in-doubt writes are monitored after a reconnect.
const IN_DOUBT_WINDOW: Duration = Duration::from_secs(300);
/// How often the sectors of in-doubt writes are read back.
const READ_BACK_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CommandOrigin {
    /// The block request with this key in `user_requests`.
    User(usize),
    /// A read of a write that the server may have lost.
    Verification,
    /// A flush or read that the client issues on its own.
    Internal,
}

#[derive(Clone, Debug)]
enum CommandKind {
    Read,
    /// A flush. Once the flush is sent, the value is the [`UnflushedWrites::mark`] that identifies the writes it covers.
    Flush(u64),
    Change {
        content: ChangeContent,
        fua: bool,
    },
}

#[derive(Clone, Debug)]
struct Command {
    origin: CommandOrigin,
    kind: CommandKind,
    start: u64,
    end: u64,
}

struct UserRequest {
    request: Request,
    submitted_at: Mono,
    /// The number of bytes that have no reply yet.
    remaining_bytes: u64,
    result: Result<(), IoError>,
    /// Whether this is a FUA write that needs a flush, because the server does not support FUA.
    needs_flush: bool,
}

/// A sans-IO NBD client that survives reconnects, and notices if they lose acknowledged writes.
pub struct NbdClient {
    export: Export,
    timeout: Duration,
    completions: CompletionQueue,
    user_requests: Slab<UserRequest>,
    queue: VecDeque<Command>,
    sent: BTreeMap<u64, (Command, Mono, JournalTicket)>,
    next_cookie: u64,
    incoming: PartialReply,
    is_connected: bool,
    /// The time of the disconnect. It is cleared once all unflushed writes have been verified.
    disconnected_at: Option<Mono>,
    /// The number of unflushed bytes that have not been read back since the reconnect.
    unverified_bytes: u64,
    unflushed: UnflushedWrites,
    journal: WriteJournal,
    flush_at: Mono,
    is_flushing: bool,
    in_doubt_writes: InDoubtWrites,
    in_doubt_deadline: Mono,
    next_read_back_at: Mono,
    loss: Option<IoError>,
}

impl NbdClient {
    /// Creates a client that is connected to `export`. Completed requests go to `completions`.
    pub fn new(export: Export, timeout: Duration, completions: CompletionQueue) -> NbdClient {
        NbdClient {
            export,
            timeout,
            completions,
            user_requests: Slab::new(),
            queue: VecDeque::new(),
            sent: BTreeMap::new(),
            next_cookie: 0,
            incoming: PartialReply::default(),
            is_connected: true,
            disconnected_at: None,
            unverified_bytes: 0,
            unflushed: UnflushedWrites::default(),
            journal: WriteJournal::default(),
            flush_at: Mono::NEVER,
            is_flushing: false,
            in_doubt_writes: InDoubtWrites::default(),
            in_doubt_deadline: Mono::NEVER,
            next_read_back_at: Mono::NEVER,
            loss: None,
        }
    }

    /// Submits a block request.
    pub fn submit(&mut self, now: Mono, mut request: Request) {
        if let Err(e) = block::check(&request, &self.export.geometry(), self.export.features()) {
            return self.completions.push(request, Err(e));
        }
        if self.has_timed_out(now) || self.user_requests.len() >= REQUESTS_MAX {
            return self.completions.push(request, Err(IoErrorKind::TimedOut.into()));
        }

        let has_cache = self.export.has(Export::FLUSH);
        let has_fua = self.export.has(Export::FUA);
        let (start, len) = if request.op == Op::Flush { (0, 0) } else { (request.offset, request.len) };

        let kind = match request.op {
            Op::Flush => has_cache.then_some(CommandKind::Flush(0)),
            _ if len == 0 => None,
            Op::Read => Some(CommandKind::Read),
            Op::Write { fua } => {
                let bytes = match &request.bufs[..] {
                    [one] => one[..].into(),
                    many => many.iter().map(|buf| &buf[..]).collect::<Vec<_>>().concat().into(),
                };

                let content = ChangeContent::Data { bytes, base: start };
                Some(CommandKind::Change { content, fua: has_fua && (fua || !has_cache) })
            }
            Op::WriteZeroes { unmap } => Some(CommandKind::Change {
                content: ChangeContent::Zeroes { unmap },
                fua: has_fua && !has_cache,
            }),
            Op::Discard => self
                .export
                .has(Export::TRIM)
                .then_some(CommandKind::Change { content: ChangeContent::Trim, fua: false }),
            Op::Share { .. } => unreachable!("`check` refuses it"),
            Op::Map => {
                request.extents = vec![Extent { offset: start, len, state: ExtentState::Mapped }];
                None
            }
        };

        let Some(kind) = kind else { return self.completions.push(request, Ok(())) };
        let needs_flush = request.op == Op::Write { fua: true } && has_cache && !has_fua;
        let key = self.user_requests.insert(UserRequest {
            request,
            submitted_at: now,
            remaining_bytes: len,
            result: Ok(()),
            needs_flush,
        });

        self.queue.push_back(Command { origin: CommandOrigin::User(key), kind, start, end: start + len });
    }

    /// Appends the commands that are ready to send to `batch`.
    pub fn fill(&mut self, now: Mono, batch: &mut TxBatch) {
        while batch.total < SEND_BYTES_MAX
            && let Some(mut command) = self.next_command(now)
        {
            let start = command.start;
            let end = command.end;
            let kind = match &mut command.kind {
                CommandKind::Read => NbdCommand::Read,
                CommandKind::Flush(mark) => {
                    *mark = self.unflushed.mark();
                    NbdCommand::Flush
                }
                CommandKind::Change { content, fua } => match content {
                    ChangeContent::Trim => NbdCommand::Trim,
                    ChangeContent::Zeroes { unmap } if self.export.has(Export::WRITE_ZEROES) && !*fua => {
                        NbdCommand::WriteZeroes { unmap: *unmap }
                    }
                    _ => NbdCommand::Write { fua: *fua },
                },
            };

            batch.put(&wire::request(RequestHeader {
                cookie: self.next_cookie,
                kind,
                offset: start,
                len: (end - start) as u32,
            }));

            if let CommandKind::Change { content, .. } = &command.kind {
                match (kind, content.data(start, end)) {
                    (_, Some(data)) => batch.put(data),
                    (NbdCommand::Write { .. }, None) => batch.put(&vec![0; (end - start) as usize]),
                    _ => {}
                }

                self.in_doubt_writes.on_change_sent(start, end);
            }

            let ticket = self.journal_command(now, &command);
            self.sent.insert(self.next_cookie, (command, now, ticket));
            self.next_cookie += 1;
        }
    }

    /// Returns the next command that may be sent, split to the server's size limit.
    fn next_command(&mut self, now: Mono) -> Option<Command> {
        if !self.is_connected || self.sent.len() >= COMMANDS_MAX {
            return None;
        }

        let wants_flush =
            self.unflushed.exceeds_flush_threshold() || (now >= self.flush_at && !self.unflushed.is_empty());
        if wants_flush && !self.is_flushing && self.unverified_bytes == 0 {
            self.is_flushing = true;
            self.flush_at = Mono::NEVER;
            return Some(Command {
                origin: CommandOrigin::Internal,
                kind: CommandKind::Flush(0),
                start: 0,
                end: 0,
            });
        }

        let first = self.queue.front_mut()?;
        let must_wait = self.unverified_bytes > 0
            || (self.unflushed.is_full() && matches!(first.kind, CommandKind::Change { .. }));
        if must_wait && first.origin != CommandOrigin::Verification {
            return None;
        }

        let max_len = match first.kind {
            CommandKind::Change { content: ChangeContent::Trim, .. } => RANGE_BYTES_MAX,
            _ => u64::from(self.export.payload),
        };
        if first.end - first.start <= max_len {
            return self.queue.pop_front();
        }

        first.start += max_len;
        Some(Command { start: first.start - max_len, end: first.start, ..first.clone() })
    }

    /// Handles a lost connection. The caller must not pass in any more data from that connection.
    pub fn on_connection_lost(&mut self, now: Mono) {
        self.is_connected = false;
        self.is_flushing = false;
        self.unverified_bytes = 0;
        self.disconnected_at.get_or_insert(now);
        self.incoming = PartialReply::default();

        for (command, _, ticket) in std::mem::take(&mut self.sent).into_values().rev() {
            self.journal.abandon(ticket, self.unflushed.mark());
            if let CommandKind::Change { content, .. } = &command.kind {
                self.in_doubt_writes.add(DataChange {
                    start: command.start,
                    end: command.end,
                    content: content.clone(),
                });
            }
            self.queue.push_front(command);
        }

        self.queue.retain(|command| matches!(command.origin, CommandOrigin::User(_)));
        self.expire(now);
    }

    /// Handles a new connection. Fails if its export is incompatible with the previous connection's export. The caller must then not
    /// use the connection.
    pub fn connected(&mut self, now: Mono, export: &Export) -> Result<(), ClientError> {
        if let Some(difference) = self.export.incompatibility(export) {
            return Err(difference);
        }

        self.expire(now);
        self.is_connected = true;
        self.start_verification();

        self.disconnected_at = self.disconnected_at.filter(|_| self.unverified_bytes > 0);
        self.flush_at = if self.unflushed.is_empty() { Mono::NEVER } else { now };
        self.next_read_back_at = now + READ_BACK_INTERVAL;
        self.in_doubt_deadline = now + IN_DOUBT_WINDOW;
        Ok(())
    }

    /// Runs the timers. An error means that the connection must be dropped.
    pub fn tick(&mut self, now: Mono) -> Result<(), ClientError> {
        if !self.is_connected {
            self.expire(now);
        } else if self.oldest_command_age(now) >= self.timeout / 2 {
            return Err(ClientError::TimedOut(self.timeout / 2));
        } else if now >= self.next_read_back_at {
            self.next_read_back_at = Mono::NEVER;
            self.scrub_in_doubt_range(now, 0);
        }
        Ok(())
    }

    /// Returns how long the oldest command has been waiting for its reply.
    pub fn oldest_command_age(&self, now: Mono) -> Duration {
        self.sent.first_key_value().map_or(Duration::ZERO, |(_, (_, at, _))| now.since(*at))
    }

    /// Reads the next range that a stale write may have overwritten.
    fn scrub_in_doubt_range(&mut self, now: Mono, from: u64) {
        if let Some((start, end)) =
            self.in_doubt_writes.next_monitored_range(from, u64::from(self.export.payload))
        {
            return self.queue.push_back(Command {
                origin: CommandOrigin::Internal,
                kind: CommandKind::Read,
                start,
                end,
            });
        }

        if now >= self.in_doubt_deadline {
            self.in_doubt_writes.stop_monitoring();
        }

        self.next_read_back_at =
            if self.in_doubt_writes.is_empty() { Mono::NEVER } else { now + READ_BACK_INTERVAL };
    }

    /// Whether the server has been unreachable for so long that requests fail immediately.
    pub fn has_timed_out(&self, now: Mono) -> bool {
        !self.is_connected && self.disconnected_at.is_some_and(|at| now.since(at) >= self.timeout)
    }

    /// Fails the requests that have timed out while there is no connection.
    fn expire(&mut self, now: Mono) {
        let fail_all = self.has_timed_out(now);
        let timeout = self.timeout;

        if fail_all {
            self.record_loss(IoErrorKind::TimedOut.into());
        }

        self.fail_requests(IoErrorKind::TimedOut, |user| fail_all || now.since(user.submitted_at) >= timeout);
    }

    fn fail_requests(&mut self, kind: IoErrorKind, is_expired: impl Fn(&UserRequest) -> bool) {
        let expired: Vec<usize> =
            self.user_requests.iter().filter(|(_, user)| is_expired(user)).map(|(key, _)| key).collect();
        for key in expired {
            self.completions.push(self.user_requests.remove(key).request, Err(kind.into()));
        }

        self.queue.retain(
            |command| matches!(command.origin, CommandOrigin::User(key) if self.user_requests.contains(key)),
        );
    }

    /// Records that the unflushed writes may be permanently lost.
    fn record_loss(&mut self, error: IoError) {
        if self.unflushed.all().next().is_some() {
            self.loss = Some(error);
            self.journal.record_loss();
        }

        self.discard_flushed(self.unflushed.mark());
        self.flush_at = Mono::NEVER;
    }

    fn discard_flushed(&mut self, mark: u64) {
        self.unflushed.discard_flushed(mark);
        self.journal.discard_flushed(mark);
    }

    /// If acknowledged writes may be lost, returns the reason and clears it. Call this before running completions.
    pub fn take_write_loss(&mut self) -> Option<IoError> {
        self.loss.take()
    }

    /// Returns the first byte that a stale write from an old connection has overwritten.
    pub fn stale_overwrite(&self) -> Option<u64> {
        self.in_doubt_writes.first_stale_overwrite()
    }

    /// Accepts the current content of the sectors that stale writes have overwritten.
    pub fn accept_stale_overwrites(&mut self) {
        self.in_doubt_writes.accept();
    }

    /// Schedules a flush of everything. Returns whether everything is flushed and no request is pending.
    pub fn flush_all(&mut self) -> bool {
        self.flush_at = Mono::ZERO;
        self.unflushed.is_empty() && self.user_requests.is_empty() && self.sent.is_empty()
    }

    /// Whether the client has any state that needs its timers.
    pub fn is_busy(&self) -> bool {
        !(self.user_requests.is_empty()
            && self.sent.is_empty()
            && self.unflushed.is_empty()
            && self.in_doubt_writes.is_empty())
    }

    /// Fails all requests. Nothing more is sent.
    pub fn shut_down(&mut self, now: Mono) {
        self.on_connection_lost(now);

        // The server may still have the writes, so the next process gets them to verify.
        self.journal = WriteJournal::default();
        self.record_loss(IoErrorKind::Gone.into());
        self.fail_requests(IoErrorKind::Gone, |_| true);
    }
}
