//! Parses the server's replies, which may arrive in arbitrary pieces.

use base::Mono;
use block::{IoError, IoErrorKind, Request};

use super::{Command, CommandKind, CommandOrigin, FLUSH_DELAY, NbdClient, UserRequest};
use crate::nbd::change::{ChangeContent, DataChange};
use crate::nbd::wire::{REPLY_BYTES, parse_reply};
use crate::nbd::{ClientError, Export};

/// The protocol's error numbers (proto.md, "Error values").
const EPERM: u32 = 1;
const EIO: u32 = 5;
const ENOSPC: u32 = 28;
const ENOTSUP: u32 = 95;
const ESHUTDOWN: u32 = 108;

/// A partly received reply.
#[derive(Default)]
pub(super) struct PartialReply {
    head: [u8; REPLY_BYTES],
    head_len: usize,
    /// The cookie of the read whose data is arriving, and the number of bytes received.
    data: Option<(u64, usize)>,
    /// A copy of that data, if it must be checked for stale or lost writes.
    copy: Option<Vec<u8>>,
}

fn io_error(errno: u32, offset: u64) -> IoError {
    let kind = match errno {
        EPERM => IoErrorKind::ReadOnly,
        EIO => IoErrorKind::Medium,
        ENOSPC => IoErrorKind::NoSpace,
        ENOTSUP => IoErrorKind::Unsupported,
        _ => IoErrorKind::Other,
    };
    IoError::at(kind, offset)
}

/// Copies `bytes` to offset `at` of a request's buffers.
fn scatter(request: &mut Request, mut at: usize, mut bytes: &[u8]) {
    for buf in &mut request.bufs {
        let skipped = at.min(buf.len());
        let (part, rest) = bytes.split_at(bytes.len().min(buf.len() - skipped));
        buf[skipped..skipped + part.len()].copy_from_slice(part);
        at -= skipped;
        bytes = rest;
    }
}

impl NbdClient {
    /// Processes received bytes. An error means that the connection must be dropped.
    pub fn received(&mut self, now: Mono, mut bytes: &[u8]) -> Result<(), ClientError> {
        while !bytes.is_empty() {
            bytes = match self.incoming.data {
                Some((cookie, received)) => self.receive_data(now, (cookie, received), bytes)?,
                None => self.receive_header(now, bytes)?,
            };
        }
        Ok(())
    }

    fn receive_header<'b>(&mut self, now: Mono, bytes: &'b [u8]) -> Result<&'b [u8], ClientError> {
        let PartialReply { head, head_len, .. } = &mut self.incoming;
        let (consumed, rest) = bytes.split_at(bytes.len().min(REPLY_BYTES - *head_len));
        head[*head_len..*head_len + consumed.len()].copy_from_slice(consumed);
        *head_len = (*head_len + consumed.len()) % REPLY_BYTES;

        if *head_len > 0 {
            return Ok(rest);
        }

        let (cookie, errno) = parse_reply(head)?;
        let (command, ..) = self.sent.get(&cookie).ok_or(ClientError::UnexpectedReply)?;
        match (errno, &command.kind) {
            (ESHUTDOWN, _) => return Err(ClientError::ShuttingDown),
            (0, CommandKind::Read) => {
                self.incoming.data = Some((cookie, 0));
                let is_checked = command.origin == CommandOrigin::Verification
                    || self.in_doubt_writes.is_monitored(command.start, command.end);
                self.incoming.copy = is_checked.then(Vec::new);
            }
            (0, _) => self.on_reply(now, cookie, Ok(())),
            _ => self.on_reply(now, cookie, Err(io_error(errno, command.start))),
        }

        Ok(rest)
    }

    fn receive_data<'b>(
        &mut self,
        now: Mono,
        (cookie, received): (u64, usize),
        bytes: &'b [u8],
    ) -> Result<&'b [u8], ClientError> {
        let (command, ..) = self.sent.get(&cookie).ok_or(ClientError::UnexpectedData)?;
        let start = command.start;
        let origin = command.origin;
        let len = (command.end - command.start) as usize;
        let (consumed, rest) = bytes.split_at(bytes.len().min(len - received));

        if let CommandOrigin::User(key) = origin {
            let request = &mut self.user_requests[key].request;
            scatter(request, (start - request.offset) as usize + received, consumed);
        }

        for copy in self.incoming.copy.iter_mut() {
            copy.extend_from_slice(consumed);
        }

        self.incoming.data =
            Some((cookie, received + consumed.len())).filter(|(_, received)| *received < len);

        if self.incoming.data.is_none() {
            let result = match self.incoming.copy.take() {
                Some(copy) if origin == CommandOrigin::Verification => self.verify(start, &copy),
                Some(copy) => self
                    .in_doubt_writes
                    .check_read(start, &copy, cookie)
                    .map_or(Ok(()), |at| Err(IoError::at(IoErrorKind::Medium, at))),
                None => Ok(()),
            };

            self.on_reply(now, cookie, result);
        }

        Ok(rest)
    }

    fn on_reply(&mut self, now: Mono, cookie: u64, mut result: Result<(), IoError>) {
        let Some((Command { origin, kind, start, end }, _, ticket)) = self.sent.remove(&cookie) else {
            return;
        };
        let is_acknowledged = result.is_ok();

        match (kind, result) {
            (CommandKind::Read, _) if origin == CommandOrigin::Internal => {
                self.scrub_in_doubt_range(now, end);
            }
            (CommandKind::Read, Err(e)) if origin == CommandOrigin::Verification => self.record_loss(e),
            (CommandKind::Read, _) => {}
            (CommandKind::Flush(mark), _) => {
                self.is_flushing &= origin != CommandOrigin::Internal;
                if let Err(e) = result {
                    self.record_loss(e);
                }

                self.discard_flushed(mark);
                if self.unflushed.is_empty() {
                    self.flush_at = Mono::NEVER;
                }

                let stale_overwrite = self.stale_overwrite().map(|at| IoError::at(IoErrorKind::Medium, at));
                result = stale_overwrite.map_or(result, Err);
            }
            // If a server implements FUA with a flush, this error may belong to other writes. The server will not report their failure
            // again.
            (CommandKind::Change { fua: true, .. }, Err(e)) => self.record_loss(e),
            (CommandKind::Change { .. }, Err(_)) => {}
            (CommandKind::Change { content, fua }, Ok(())) => {
                self.on_change_completed(now, DataChange { start, end, content }, fua);
            }
        }

        self.journal_reply(ticket, is_acknowledged);
        match origin {
            CommandOrigin::User(key) => self.record_result(key, end - start, result),
            CommandOrigin::Verification => {
                self.unverified_bytes -= end - start;
                self.disconnected_at = self.disconnected_at.filter(|_| self.unverified_bytes > 0);
            }
            CommandOrigin::Internal => {}
        }
    }

    fn on_change_completed(&mut self, now: Mono, change: DataChange, fua: bool) {
        self.in_doubt_writes.on_change_completed(&change, self.next_cookie);
        if self.export.has(Export::FLUSH) {
            // A trimmed range may contain anything, so it leaves nothing to verify.
            let is_settled = fua || matches!(change.content, ChangeContent::Trim);
            self.unflushed.record(change, is_settled);

            if !is_settled {
                self.flush_at = self.flush_at.min(now + FLUSH_DELAY);
            }
        }
    }

    /// Records the result for `bytes` bytes of a request, and completes the request after its last reply.
    fn record_result(&mut self, key: usize, bytes: u64, result: Result<(), IoError>) {
        let user = &mut self.user_requests[key];
        (user.remaining_bytes, user.result) = (user.remaining_bytes - bytes, user.result.and(result));

        if user.remaining_bytes > 0 {
            return;
        }

        if std::mem::take(&mut user.needs_flush) && user.result.is_ok() {
            return self.queue.push_back(Command {
                origin: CommandOrigin::User(key),
                kind: CommandKind::Flush(0),
                start: 0,
                end: 0,
            });
        }

        let UserRequest { request, result, .. } = self.user_requests.remove(key);
        self.completions.push(request, result);
    }
}
