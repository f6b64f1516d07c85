//! The client's machine: block requests become commands, and replies their outcomes, over one connection after the other.
//!
//! On a new connection, what the server had not flushed is written again and answered before anything else is sent.

mod replies;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use base::Mono;
use block::{CompletionQueue, Extent, ExtentState, IoError, IoErrorKind, Op, Request, TxBatch};
use slab::Slab;

use crate::Export;
use crate::change::{Change, Content};
use crate::doubts::Doubts;
use crate::unflushed::Unflushed;
use crate::wire::{self, Asked, Kind};
use replies::Incoming;

const REQUESTS_MAX: usize = 65536;
const COMMANDS_MAX: usize = 128;
/// Bytes of one trim, or of zeroes that are not sent: all commands at a time are within what [`Doubts`] watches.
const RANGE_BYTES_MAX: u64 = 1 << 20;
/// Bytes from which a send takes no further command.
const SEND_BYTES_MAX: usize = 1 << 20;
/// How long a write stays unflushed: for so long it may be made again, over what another client has written.
const FLUSH_AFTER: Duration = Duration::from_secs(1);
/// How long after a break its writes are watched, and how often they are read for that.
const DOUBT: Duration = Duration::from_secs(300);
const PATROL: Duration = Duration::from_secs(10);

/// Whom a command is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Owner {
    User(usize),
    /// What the server may have lost.
    Replay,
    /// A flush or a read that nobody asked for.
    Own,
}

#[derive(Clone, Debug)]
enum What {
    Read,
    /// With the mark of what it covers, once it is sent.
    Flush(u64),
    Change {
        content: Content,
        fua: bool,
    },
}

#[derive(Clone, Debug)]
struct Command {
    owner: Owner,
    what: What,
    start: u64,
    end: u64,
}

struct User {
    request: Request,
    since: Mono,
    /// Bytes without a reply.
    left: u64,
    result: Result<(), IoError>,
    /// A forced write for a server that has none.
    needs_flush: bool,
}

/// See the module.
pub struct Client {
    export: Export,
    timeout: Duration,
    completions: CompletionQueue,
    users: Slab<User>,
    queue: VecDeque<Command>,
    sent: BTreeMap<u64, (Command, Mono)>,
    cookie: u64,
    incoming: Incoming,
    is_connected: bool,
    /// Since when the server has not had all that it had taken.
    broken: Option<Mono>,
    /// Bytes that are written again, and have no reply.
    replaying: u64,
    unflushed: Unflushed,
    flush_at: Mono,
    is_flushing: bool,
    doubts: Doubts,
    doubts_end: Mono,
    patrol_at: Mono,
    loss: Option<IoError>,
}

impl Client {
    /// One that is connected to `export`. Requests end in `completions`.
    pub fn new(export: Export, timeout: Duration, completions: CompletionQueue) -> Client {
        Client {
            export,
            timeout,
            completions,
            users: Slab::new(),
            queue: VecDeque::new(),
            sent: BTreeMap::new(),
            cookie: 0,
            incoming: Incoming::default(),
            is_connected: true,
            broken: None,
            replaying: 0,
            unflushed: Unflushed::default(),
            flush_at: Mono::NEVER,
            is_flushing: false,
            doubts: Doubts::default(),
            doubts_end: Mono::NEVER,
            patrol_at: Mono::NEVER,
            loss: None,
        }
    }

    /// Takes a user's request.
    pub fn submit(&mut self, now: Mono, mut request: Request) {
        if let Err(e) = block::check(&request, &self.export.geometry(), self.export.features()) {
            return self.completions.push(request, Err(e));
        }
        if self.has_given_up(now) || self.users.len() >= REQUESTS_MAX {
            return self.completions.push(request, Err(IoErrorKind::TimedOut.into()));
        }
        let (has_cache, has_fua) = (self.export.has(Export::FLUSH), self.export.has(Export::FUA));
        let (start, len) = if request.op == Op::Flush { (0, 0) } else { (request.offset, request.len) };
        let what = match request.op {
            Op::Flush => has_cache.then_some(What::Flush(0)),
            _ if len == 0 => None,
            Op::Read => Some(What::Read),
            Op::Write { fua } => {
                let bytes = match &request.bufs[..] {
                    [one] => one[..].into(),
                    many => many.iter().map(|buf| &buf[..]).collect::<Vec<_>>().concat().into(),
                };
                let content = Content::Data { bytes, base: start };
                Some(What::Change { content, fua: has_fua && (fua || !has_cache) })
            }
            Op::WriteZeroes { unmap } => {
                Some(What::Change { content: Content::Zeroes { unmap }, fua: has_fua && !has_cache })
            }
            Op::Discard => {
                self.export.has(Export::TRIM).then_some(What::Change { content: Content::Trim, fua: false })
            }
            Op::Map => {
                request.extents = vec![Extent { offset: start, len, state: ExtentState::Mapped }];
                None
            }
        };
        let Some(what) = what else { return self.completions.push(request, Ok(())) };
        let needs_flush = request.op == Op::Write { fua: true } && has_cache && !has_fua;
        let key = self.users.insert(User { request, since: now, left: len, result: Ok(()), needs_flush });
        self.queue.push_back(Command { owner: Owner::User(key), what, start, end: start + len });
    }

    /// Puts what is to be sent into `batch`.
    pub fn fill(&mut self, now: Mono, batch: &mut TxBatch) {
        while batch.total < SEND_BYTES_MAX
            && let Some(mut command) = self.next(now)
        {
            let (start, end) = (command.start, command.end);
            let kind = match &mut command.what {
                What::Read => Kind::Read,
                What::Flush(mark) => {
                    *mark = self.unflushed.mark();
                    Kind::Flush
                }
                What::Change { content, fua } => match content {
                    Content::Trim => Kind::Trim,
                    Content::Zeroes { unmap } if self.export.has(Export::WRITE_ZEROES) && !*fua => {
                        Kind::WriteZeroes { unmap: *unmap }
                    }
                    _ => Kind::Write { fua: *fua },
                },
            };
            batch.put(&wire::request(Asked {
                cookie: self.cookie,
                kind,
                offset: start,
                len: (end - start) as u32,
            }));
            if let What::Change { content, .. } = &command.what {
                match (kind, content.data(start, end)) {
                    (_, Some(data)) => batch.put(data),
                    (Kind::Write { .. }, None) => batch.put(&vec![0; (end - start) as usize]),
                    _ => {}
                }
                if command.owner != Owner::Replay {
                    self.doubts.begins(start, end);
                }
            }
            self.sent.insert(self.cookie, (command, now));
            self.cookie += 1;
        }
    }

    /// The next command that may be sent, no longer than the server takes.
    fn next(&mut self, now: Mono) -> Option<Command> {
        if !self.is_connected || self.sent.len() >= COMMANDS_MAX {
            return None;
        }
        let wants_flush = self.unflushed.is_much() || (now >= self.flush_at && !self.unflushed.is_empty());
        if wants_flush && !self.is_flushing && self.replaying == 0 {
            (self.is_flushing, self.flush_at) = (true, Mono::NEVER);
            return Some(Command { owner: Owner::Own, what: What::Flush(0), start: 0, end: 0 });
        }
        let first = self.queue.front_mut()?;
        let waits =
            self.replaying > 0 || (self.unflushed.is_full() && matches!(first.what, What::Change { .. }));
        if waits && first.owner != Owner::Replay {
            return None;
        }
        let most = match first.what {
            What::Change { content: Content::Trim, .. } => RANGE_BYTES_MAX,
            _ => u64::from(self.export.payload),
        };
        if first.end - first.start <= most {
            return self.queue.pop_front();
        }
        first.start += most;
        Some(Command { start: first.start - most, end: first.start, ..first.clone() })
    }

    /// The connection is gone, and nothing more of it comes.
    pub fn broke(&mut self, now: Mono) {
        (self.is_connected, self.is_flushing, self.replaying) = (false, false, 0);
        self.broken.get_or_insert(now);
        self.incoming = Incoming::default();
        for (command, _) in std::mem::take(&mut self.sent).into_values().rev() {
            if let What::Change { content, .. } = &command.what {
                self.doubts.add(Change { start: command.start, end: command.end, content: content.clone() });
            }
            self.queue.push_front(command);
        }
        self.queue.retain(|command| matches!(command.owner, Owner::User(_)));
        self.expire(now);
    }

    /// There is a new connection. An error where its export is not the one from before: then it is not to be used.
    pub fn connected(&mut self, now: Mono, export: &Export) -> Result<(), String> {
        if let Some(difference) = self.export.difference(export) {
            return Err(difference);
        }
        self.expire(now);
        self.is_connected = true;
        for Change { start, end, content } in self.unflushed.all().cloned() {
            self.replaying += end - start;
            let what = What::Change { content, fua: false };
            self.queue.push_front(Command { owner: Owner::Replay, what, start, end });
        }
        self.broken = self.broken.filter(|_| self.replaying > 0);
        self.flush_at = if self.unflushed.is_empty() { Mono::NEVER } else { now };
        (self.patrol_at, self.doubts_end) = (now + PATROL, now + DOUBT);
        Ok(())
    }

    /// Does what is due. An error where the connection is to be given up.
    pub fn tick(&mut self, now: Mono) -> Result<(), String> {
        if !self.is_connected {
            self.expire(now);
        } else if self.waited(now) >= self.timeout / 2 {
            return Err(format!("the server has not answered for {:?}", self.timeout / 2));
        } else if now >= self.patrol_at {
            self.patrol_at = Mono::NEVER;
            self.patrol(now, 0);
        }
        Ok(())
    }

    /// For how long the oldest command has had no reply.
    pub fn waited(&self, now: Mono) -> Duration {
        self.sent.first_key_value().map_or(Duration::ZERO, |(_, (_, at))| now.since(*at))
    }

    /// Reads the next range that an old write may have overtaken.
    fn patrol(&mut self, now: Mono, from: u64) {
        if let Some((start, end)) = self.doubts.next_watched(from, u64::from(self.export.payload)) {
            return self.queue.push_back(Command { owner: Owner::Own, what: What::Read, start, end });
        }
        if now >= self.doubts_end {
            self.doubts.end();
        }
        self.patrol_at = if self.doubts.is_empty() { Mono::NEVER } else { now + PATROL };
    }

    /// Whether the server has been gone for so long that requests fail at once.
    pub fn has_given_up(&self, now: Mono) -> bool {
        !self.is_connected && self.broken.is_some_and(|since| now.since(since) >= self.timeout)
    }

    /// Without a connection: ends what has waited for long enough.
    fn expire(&mut self, now: Mono) {
        let (all, timeout) = (self.has_given_up(now), self.timeout);
        if all {
            self.lose(IoErrorKind::TimedOut.into());
        }
        self.fail(IoErrorKind::TimedOut, |user| all || now.since(user.since) >= timeout);
    }

    fn fail(&mut self, kind: IoErrorKind, is_over: impl Fn(&User) -> bool) {
        let over: Vec<usize> =
            self.users.iter().filter(|(_, user)| is_over(user)).map(|(key, _)| key).collect();
        over.into_iter()
            .for_each(|key| self.completions.push(self.users.remove(key).request, Err(kind.into())));
        self.queue.retain(|command| matches!(command.owner, Owner::User(key) if self.users.contains(key)));
    }

    /// What is not flushed may be gone for good.
    fn lose(&mut self, why: IoError) {
        if self.unflushed.all().next().is_some() {
            self.loss = Some(why);
        }
        self.unflushed.forget(self.unflushed.mark());
        self.flush_at = Mono::NEVER;
    }

    /// Why writes that were answered may be lost, once. To be asked before completions are run.
    pub fn take_loss(&mut self) -> Option<IoError> {
        self.loss.take()
    }

    /// The first byte that a write of an old connection has overwritten.
    pub fn overtaken(&self) -> Option<u64> {
        self.doubts.overtaken()
    }

    /// Takes what was overtaken as it is.
    pub fn accept_overtaken(&mut self) {
        self.doubts.accept();
    }

    /// Has everything flushed soon; whether it is, and nobody waits.
    pub fn settle(&mut self) -> bool {
        self.flush_at = Mono::ZERO;
        self.unflushed.is_empty() && self.users.is_empty() && self.sent.is_empty()
    }

    /// Whether there is something that time changes.
    pub fn is_busy(&self) -> bool {
        !(self.users.is_empty()
            && self.sent.is_empty()
            && self.unflushed.is_empty()
            && self.doubts.is_empty())
    }

    /// Ends all requests: nothing is sent any more.
    pub fn end(&mut self, now: Mono) {
        self.broke(now);
        self.lose(IoErrorKind::Gone.into());
        self.fail(IoErrorKind::Gone, |_| true);
    }
}
