//! Requests that a node's background threads send to its peer, in INTEGRITY_REPORT packets.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use block::BlockDevice;
use checksums::{Access, WindowSums};
use reactor::BlockingDevice;
use replicator_core::peer::{SkipRequest, SkipTicket};
use runtime::task;
use scrub::Allocation;
use serde::{Deserialize, Serialize};

use super::{PoolUser, VolumeChecksums};

/// Reports have version 1.
pub(super) const MESSAGE_VERSION: u32 = 2;
/// The scrubber and the resync have one query each.
const QUERIES_MAX: usize = 4;
/// An idle thread must not keep a detached disk open.
const DISK_IDLE_TIMEOUT: Duration = Duration::from_millis(50);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Query {
    Allocation(u64),
    Sums(u64),
    Ticket,
    Skip(SkipTicket, Vec<Range<u64>>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Reply {
    Allocation(Allocation),
    Sums(WindowSums),
    /// `None` asks for a retry.
    Ticket(Option<SkipTicket>),
    Skipped,
}

#[derive(Debug, Serialize, Deserialize)]
enum Body {
    Query(Query),
    Reply(Option<Reply>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Message {
    pub version: u32,
    id: u64,
    body: Body,
}

/// A query whose answer blocks.
enum SlowQuery {
    Allocation(Arc<PoolUser>, u64),
    Sums(Arc<dyn BlockDevice>, u64),
}

type Job = (SlowQuery, Box<dyn FnOnce(Option<Reply>) + Send>);

/// A volume's queries in both directions.
#[derive(Default)]
pub(super) struct Queries {
    pending: BTreeMap<u64, SyncSender<Option<Reply>>>,
    worker: Option<SyncSender<Job>>,
}

fn answer_slow_queries(jobs: &Receiver<Job>) {
    for first in jobs {
        let mut pages = None;

        for (query, reply) in
            [first].into_iter().chain(std::iter::from_fn(|| jobs.recv_timeout(DISK_IDLE_TIMEOUT).ok()))
        {
            reply(match query {
                SlowQuery::Allocation(pool, from) => (pool.allocation)(from).map(Reply::Allocation),
                SlowQuery::Sums(device, offset) => {
                    pages = pages.or_else(|| BlockingDevice::open(device).ok());
                    pages.as_ref().and_then(|pages| scrub::read_sums(pages, offset)).map(Reply::Sums)
                }
            });
        }
    }
}

impl VolumeChecksums<'_> {
    pub(super) fn peer_answers_queries(&self) -> bool {
        self.integrity.peer.as_ref().is_some_and(|peer| peer.answers_queries)
    }

    /// Returns the message for the peer and the channel for its reply, which disconnects if the peer does.
    pub fn begin_query(&mut self, query: Query) -> Option<(Message, Receiver<Option<Reply>>)> {
        if !self.peer_answers_queries() {
            return None;
        }

        // A late reply from before a restart must not match.
        let id = base::Entropy::next_u64(&mut reactor::SystemEntropy);
        let (sender, reply) = sync_channel(1);
        let pending = &mut self.integrity.queries.pending;
        if pending.len() == QUERIES_MAX {
            pending.clear();
        }
        pending.insert(id, sender);

        Some((Message { version: MESSAGE_VERSION, id, body: Body::Query(query) }, reply))
    }

    /// The message that replies to the query `id`, if the peer is still there.
    pub fn reply(&self, id: u64, reply: Option<Reply>) -> Option<Message> {
        self.peer_answers_queries().then_some(Message {
            version: MESSAGE_VERSION,
            id,
            body: Body::Reply(reply),
        })
    }

    /// Handles a message from the peer, and returns any immediate reply. If the answer blocks, a thread later passes it to
    /// `on_answered` with the query's ID.
    pub fn handle_message(
        &mut self,
        Message { id, body, .. }: Message,
        on_answered: impl FnOnce(u64, Option<Reply>) + Send + 'static,
    ) -> Option<Message> {
        let slow = match body {
            Body::Reply(reply) => {
                // The query may have timed out, and then nobody needs the reply.
                let _ = self.integrity.queries.pending.remove(&id)?.try_send(reply);
                return None;
            }
            Body::Query(_) if self.cx.env.checksum_worker.is_none() => None,
            Body::Query(Query::Allocation(from)) => {
                self.integrity.pool.upgrade().map(|pool| SlowQuery::Allocation(pool, from))
            }
            Body::Query(Query::Sums(offset)) => {
                self.checksums().map(|open| SlowQuery::Sums(open.device.with_access(Access::Sums), offset))
            }
            Body::Query(Query::Ticket) => {
                let progress = self.cx.machine.skip_progress(self.cx.volume.number);
                return self.reply(id, progress.map(|progress| Reply::Ticket(progress.ticket)));
            }
            Body::Query(Query::Skip(ticket, ranges)) => {
                let is_accepted = self.skip_unused(SkipRequest::Skip(ticket, ranges, 0));
                return self.reply(id, is_accepted.then_some(Reply::Skipped));
            }
        };

        match slow.and_then(|slow| {
            self.integrity.queries.start((slow, Box::new(move |reply| on_answered(id, reply))))
        }) {
            Some(()) => None,
            None => self.reply(id, None),
        }
    }
}

impl Queries {
    /// Passes a query to the volume's thread. Returns `None` if that cannot start or is overloaded.
    fn start(&mut self, job: Job) -> Option<()> {
        if self.worker.is_none() {
            let (sender, jobs) = sync_channel(QUERIES_MAX);
            task::detach("replica-queries", move || answer_slow_queries(&jobs)).ok()?;
            self.worker = Some(sender);
        }

        self.worker.as_ref()?.try_send(job).ok()
    }
}
