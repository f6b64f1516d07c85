//! Non-blocking log output: a queue of lines, and a thread that writes them.
//!
//! ```text
//!   any thread ── LogQueue::push, never blocks ──▶ queue ──▶ thread "log" ──▶ LogSink (may block indefinitely)
//!                     └ queue full: the line is dropped and counted; the next line that fits reports the count
//! ```

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, sync_channel};
use std::time::{Duration, Instant};

use crate::task;

/// The maximum number of queued lines.
const LINES_MAX: usize = 4096;
/// The maximum total size of queued lines.
const BYTES_MAX: usize = 1 << 20;

/// A destination for log lines. Only one thread calls it, and it may block.
pub(crate) trait LogSink: Send + 'static {
    /// Writes one event, including its newline. If the write fails, the event is lost.
    fn write(&mut self, line: &[u8]);
}

#[derive(Debug, Default)]
struct QueueCounts {
    /// The number of bytes that are not written yet.
    queued_bytes: AtomicUsize,
    /// The number of lines dropped since the last line that was queued.
    dropped: AtomicU64,
}

struct LogLine {
    text: Vec<u8>,
    /// The number of lines dropped before this one.
    dropped: u64,
}

/// A handle to the log queue.
#[derive(Clone, Debug)]
pub(crate) struct LogQueue {
    counts: Arc<QueueCounts>,
    queue: SyncSender<LogLine>,
}

impl LogQueue {
    /// Starts the thread that writes to `sink`.
    pub fn start(sink: impl LogSink) -> io::Result<LogQueue> {
        let (queue, lines) = sync_channel(LINES_MAX);
        let counts = Arc::<QueueCounts>::default();
        let writer_counts = Arc::clone(&counts);
        task::detach("log", move || write_all(&lines, &writer_counts, sink))?;

        Ok(LogQueue { counts, queue })
    }

    /// Queues a line. If the queue is full, drops and counts the line.
    pub fn push(&self, text: Vec<u8>) {
        let QueueCounts { queued_bytes, dropped } = &*self.counts;
        let bytes = text.len();
        let fits = queued_bytes.fetch_add(bytes, Ordering::AcqRel) + bytes <= BYTES_MAX;
        let before = dropped.swap(0, Ordering::AcqRel);
        if !fits || self.queue.try_send(LogLine { text, dropped: before }).is_err() {
            queued_bytes.fetch_sub(bytes, Ordering::AcqRel);
            dropped.fetch_add(before + 1, Ordering::AcqRel);
        }
    }

    /// Waits until all lines are written, but not longer than `limit`.
    pub fn flush(&self, limit: Duration) {
        let until = Instant::now() + limit;
        while self.counts.queued_bytes.load(Ordering::Acquire) > 0 && Instant::now() < until {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

fn write_all(lines: &Receiver<LogLine>, counts: &QueueCounts, mut sink: impl LogSink) {
    let drop_notice = |n: u64| {
        format!("{n} log lines were dropped here because the log's reader did not keep up\n").into_bytes()
    };
    loop {
        let next = match lines.try_recv() {
            Err(TryRecvError::Empty) => {
                let dropped = counts.dropped.swap(0, Ordering::AcqRel);
                if dropped > 0 {
                    sink.write(&drop_notice(dropped));
                }

                lines.recv().ok()
            }
            next => next.ok(),
        };

        let Some(LogLine { text, dropped }) = next else { return };
        if dropped > 0 {
            sink.write(&drop_notice(dropped));
        }

        sink.write(&text);
        counts.queued_bytes.fetch_sub(text.len(), Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes one line per permit.
    struct SlowSink(Receiver<()>, SyncSender<String>);

    impl LogSink for SlowSink {
        fn write(&mut self, line: &[u8]) {
            let _ = self.0.recv();
            let _ = self.1.send(String::from_utf8_lossy(line).into_owned());
        }
    }

    #[test]
    fn stalled_reader_does_not_block_and_dropped_lines_are_counted() {
        let (permit, permits) = sync_channel(2 * LINES_MAX);
        let (sender, receiver) = sync_channel(2 * LINES_MAX);
        let lines = LogQueue::start(SlowSink(permits, sender)).unwrap();

        // The first line is either with the writer thread or still in the queue.
        let all = LINES_MAX + 100;
        for n in 0..all {
            lines.push(format!("{n}\n").into_bytes());
        }

        lines.push(vec![b'x'; BYTES_MAX + 1]);
        lines.flush(Duration::ZERO);
        drop(permit);
        lines.flush(Duration::from_secs(60));
        lines.push(b"last\n".to_vec());
        lines.flush(Duration::from_secs(60));

        let written: Vec<String> = receiver.try_iter().collect();
        let queued = written.iter().take_while(|line| line.trim_end().parse::<usize>().is_ok()).count();
        assert!((LINES_MAX..=LINES_MAX + 1).contains(&queued), "{queued}");

        let drop_notice = format!(
            "{} log lines were dropped here because the log's reader did not keep up\n",
            all + 1 - queued
        );

        assert_eq!(written[queued..], [drop_notice, "last\n".into()]);
    }
}
