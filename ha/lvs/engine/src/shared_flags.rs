//! State that threads share without taking the director's lock. That lock can be held for seconds if the table is large.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::SyncSender;

pub struct SharedFlags {
    /// Whether the director is ready to take the virtual addresses.
    pub is_ready: AtomicBool,
    /// Why the director is not forwarding.
    pub not_forwarding_reason: Mutex<Option<String>>,
    /// A check has a verdict that the table may not reflect yet.
    pub has_verdict: AtomicBool,
    wake_sender: SyncSender<()>,
}

impl SharedFlags {
    pub fn new(wake_sender: SyncSender<()>) -> SharedFlags {
        SharedFlags {
            is_ready: AtomicBool::default(),
            not_forwarding_reason: Mutex::default(),
            has_verdict: AtomicBool::default(),
            wake_sender,
        }
    }

    /// Wakes the director's thread. The send may fail if a wakeup is already pending, which is harmless.
    pub fn wake(&self) {
        let _ = self.wake_sender.try_send(());
    }

    pub fn notify_check_result(&self) {
        self.has_verdict.store(true, Ordering::Release);
        self.wake();
    }
}
