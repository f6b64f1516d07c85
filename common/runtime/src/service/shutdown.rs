//! Shutdown requests for a daemon.

use std::io;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use anyhow::{Result, bail};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGUSR1, SIGUSR2};
use signal_hook::iterator::Signals;

use crate::task;

/// The reason for a shutdown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ShutdownReason {
    /// An administrator requested it.
    Request,
    /// A signal, by its number.
    Signal(i32),
    /// An essential component failed.
    Failed(String),
}

/// The receiver for a daemon's shutdown requests.
#[derive(Debug)]
pub struct ShutdownReceiver {
    sender: SyncSender<ShutdownReason>,
    receiver: Receiver<ShutdownReason>,
}

/// A handle for requesting a shutdown.
#[derive(Clone, Debug)]
pub struct ShutdownSender(SyncSender<ShutdownReason>);

impl ShutdownSender {
    /// Requests a shutdown. If there are several requests, the first one counts.
    pub fn request_shutdown(&self, reason: ShutdownReason) {
        // If the queue is full, the daemon is already shutting down.
        let _ = self.0.try_send(reason);
    }
}

impl Default for ShutdownReceiver {
    fn default() -> Self {
        let (sender, receiver) = sync_channel(8);
        ShutdownReceiver { sender, receiver }
    }
}

impl ShutdownReceiver {
    /// Returns a handle with which a subsystem can shut the daemon down.
    pub fn sender(&self) -> ShutdownSender {
        ShutdownSender(self.sender.clone())
    }

    /// Waits for a shutdown request. Returns an error if the cause is a failure.
    pub fn wait(&self) -> Result<()> {
        match self.receiver.recv() {
            Ok(ShutdownReason::Request) => tracing::info!("shutting down on request"),
            Ok(ShutdownReason::Signal(n)) => tracing::info!(signal = n, "shutting down on a signal"),
            Ok(ShutdownReason::Failed(reason)) => bail!(reason),
            Err(_) => bail!("all senders of shutdown requests have been dropped"),
        }
        Ok(())
    }

    /// Handles signals on a new thread. SIGTERM and SIGINT shut the daemon down, and a second one exits immediately. SIGHUP calls
    /// `reload`. The signals that make keepalived dump its state are logged and ignored.
    pub fn serve_signals(&self, mut reload: impl FnMut() + Send + 'static) -> io::Result<()> {
        let ignored = [SIGUSR1, SIGUSR2].into_iter().chain(libc::SIGRTMIN()..=libc::SIGRTMIN() + 4);
        let mut signals = Signals::new(ignored.chain([SIGTERM, SIGINT, SIGHUP]))?;
        let sender = self.sender();

        let body = move || {
            let mut is_shutting_down = false;
            for number in signals.forever() {
                if number == SIGHUP {
                    reload();
                    continue;
                }

                if ![SIGTERM, SIGINT].contains(&number) {
                    tracing::info!(
                        signal = number,
                        "ignoring a signal; `plinth status --json` shows the daemon's state"
                    );
                    continue;
                }

                if is_shutting_down {
                    tracing::warn!(signal = number, "received a second signal; exiting immediately");
                    crate::service::logging::flush();
                    std::process::exit(128 + number);
                }

                is_shutting_down = true;
                sender.request_shutdown(ShutdownReason::Signal(number));
            }
        };

        task::detach("signals", body)
    }
}
