//! Encrypts a socket's batches. A large one is encrypted on the socket's own thread, while the previous one is being sent.
//!
//! The sealer travels with its batch, so records keep their order and no sequence number is used twice.

use std::sync::mpsc::{SyncSender, sync_channel};

use block::{Buf, DetachedBuf, Pool, Segment, TxBatch};
use ha_stream::{Sealer, SecureStreamError, SendableSealer};

use super::framing::PacketWriter;

/// For a smaller batch, two wakeups cost more than they save.
const LARGE_BATCH_BYTES: usize = 256 << 10;

/// A batch and its sealer, on their way between threads.
pub(crate) struct SealJob {
    sealer: SendableSealer,
    headers: Vec<u8>,
    segments: Vec<Segment>,
    bufs: Vec<DetachedBuf>,
    total: usize,
}

impl SealJob {
    fn pack(sealer: Sealer, batch: TxBatch) -> SealJob {
        let TxBatch { headers, segments, bufs, loans, total } = batch;
        debug_assert!(loans.is_empty(), "the replicator sends no borrowed pages");

        let bufs = bufs.into_iter().map(Buf::detach).collect();
        SealJob { sealer: sealer.into_sendable(), headers, segments, bufs, total }
    }

    fn unpack(self, pool: &Pool) -> (Sealer, TxBatch) {
        let SealJob { sealer, headers, segments, bufs, total } = self;
        let bufs = bufs.into_iter().map(|buf| buf.attach(pool)).collect();

        (sealer.into_local(), TxBatch { headers, segments, bufs, loans: Vec::new(), total })
    }

    fn run(self, pool: &Pool) -> SealResult {
        let (mut sealer, mut batch) = self.unpack(pool);
        sealer.seal(&mut batch)?;

        Ok(SealJob::pack(sealer, batch))
    }
}

pub(crate) type SealResult = Result<SealJob, SecureStreamError>;

enum SealState {
    Idle(Sealer),
    /// The thread has the sealer, or sealing has failed.
    Away,
    /// This batch must be sent next.
    Sealed(Sealer, TxBatch),
}

enum SealThread {
    NotStarted,
    /// The thread exits when this is dropped.
    Running(SyncSender<SealJob>),
    Unavailable,
}

/// The sending direction of an encrypted socket.
pub(crate) struct SendCipher {
    state: SealState,
    thread: SealThread,
}

impl SendCipher {
    pub fn new(sealer: Sealer) -> SendCipher {
        SendCipher { state: SealState::Idle(sealer), thread: SealThread::NotStarted }
    }

    /// Whether no batch has left the writer without having been returned by [`SendCipher::next_batch`].
    pub fn is_idle(&self) -> bool {
        matches!(self.state, SealState::Idle(_))
    }

    /// Passes the writer's next batch to the thread if it is large. `make_reply` creates the function with which a new thread
    /// returns its results, for [`SendCipher::on_sealed`].
    pub fn offload<R>(&mut self, writer: &mut PacketWriter, pool: &Pool, make_reply: impl FnOnce() -> R)
    where
        R: Fn(SealResult) + Send + 'static,
    {
        if !self.is_idle() || writer.next_batch_bytes() < LARGE_BATCH_BYTES {
            return;
        }

        if matches!(self.thread, SealThread::NotStarted) {
            self.thread = start_thread(make_reply());
        }
        let SealThread::Running(jobs) = &self.thread else { return };

        let state = std::mem::replace(&mut self.state, SealState::Away);
        let (SealState::Idle(sealer), Some(batch)) = (state, writer.next_batch()) else {
            unreachable!("the sealer is idle, and a batch is waiting")
        };

        // The queue is empty, because only one job exists at a time.
        if let Err(unsent) = jobs.send(SealJob::pack(sealer, batch)) {
            let (sealer, batch) = unsent.0.unpack(pool);
            writer.put_back(batch);
            self.state = SealState::Idle(sealer);
            self.thread = SealThread::Unavailable;
        }
    }

    pub fn on_sealed(&mut self, job: SealJob, pool: &Pool) {
        debug_assert!(matches!(self.state, SealState::Away), "only the thread returns the sealer");

        let (sealer, batch) = job.unpack(pool);
        self.state = SealState::Sealed(sealer, batch);
    }

    /// The next encrypted batch, unless there is none or the thread has it.
    pub fn next_batch(&mut self, writer: &mut PacketWriter) -> Result<Option<TxBatch>, SecureStreamError> {
        if let SealState::Idle(sealer) = &mut self.state {
            let Some(mut batch) = writer.next_batch() else { return Ok(None) };
            sealer.seal(&mut batch)?;
            return Ok(Some(batch));
        }

        let SealState::Sealed(sealer, batch) = std::mem::replace(&mut self.state, SealState::Away) else {
            return Ok(None);
        };
        self.state = SealState::Idle(sealer);
        Ok(Some(batch))
    }
}

fn start_thread(reply: impl Fn(SealResult) + Send + 'static) -> SealThread {
    let (sender, jobs) = sync_channel::<SealJob>(1);
    let body = move || {
        let pool = Pool::default();

        for job in jobs {
            reply(job.run(&pool));
        }
    };

    match std::thread::Builder::new().name("replica-seal".into()).spawn(body) {
        Ok(_) => SealThread::Running(sender),
        Err(error) => {
            tracing::warn!(%error, "cannot start a thread for encryption; using the replica's thread");
            SealThread::Unavailable
        }
    }
}
