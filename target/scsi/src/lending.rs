//! Whether a read may be answered with the disk's own pages in the place of a copy ([`block::Loan`]).
//!
//! What is written to such pages before the reader has them goes to the reader, even half of a block; so a device lends only where an
//! admin asks for it. This is for the disk that is not what the admin thought: lending ends once another host has written to it, or
//! anybody has written atomically. The first atomic write waits for the loans of readers that do not stall.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use base::Mono;

/// How long lent pages are taken to be on their way.
const LOAN_TIME: Duration = Duration::from_secs(1);

const NOBODY: u64 = 0;
const SEVERAL: u64 = 1;

/// An initiator, by whichever of its sessions it comes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Host(u64);

impl Host {
    pub(crate) fn of(name: &str) -> Host {
        let mut hasher = DefaultHasher::new();
        name.hash(&mut hasher);
        Host(hasher.finish().max(SEVERAL + 1))
    }
}

/// See the module. A loan is noted before it looks at `writer`, and an atomic write sets that before it looks for loans.
#[derive(Debug, Default)]
pub(crate) struct Lending {
    writer: AtomicU64,
    /// Nanoseconds.
    until: AtomicU64,
}

impl Lending {
    /// `host` is about to change the disk.
    pub(crate) fn written_by(&self, host: Host) {
        if self.writer.compare_exchange(NOBODY, host.0, SeqCst, SeqCst).is_err_and(|other| other != host.0) {
            self.writer.store(SEVERAL, SeqCst);
        }
    }

    /// Whether `host` may be lent pages.
    #[inline]
    pub(crate) fn is_open_to(&self, host: Host) -> bool {
        [NOBODY, host.0].contains(&self.writer.load(SeqCst))
    }

    /// Notes a loan; false where it must not go out after all.
    pub(crate) fn lend(&self, host: Host, now: Mono) -> bool {
        self.until.fetch_max((now + LOAN_TIME).as_nanos(), SeqCst);
        self.is_open_to(host)
    }

    /// Nothing is lent any more. Gives the time until which something may be on its way, unless that is over.
    pub(crate) fn end(&self, now: Mono) -> Option<Mono> {
        self.writer.store(SEVERAL, SeqCst);
        Some(Mono::from_nanos(self.until.load(SeqCst))).filter(|&until| until > now)
    }
}
