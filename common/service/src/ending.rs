//! How a daemon learns that it is to end.

use std::io;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use anyhow::{Result, bail};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGUSR1, SIGUSR2};
use signal_hook::iterator::Signals;

/// Why a daemon ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// An administrator said so.
    Request,
    /// A signal, by its number.
    Signal(i32),
    /// Something that it cannot go on without failed.
    Failed(String),
}

/// Where the ends of a daemon arrive.
#[derive(Debug)]
pub struct Ending {
    tell: SyncSender<End>,
    told: Receiver<End>,
}

/// Somebody's way to end the daemon.
#[derive(Clone, Debug)]
pub struct Teller(SyncSender<End>);

impl Teller {
    /// The daemon is to end. Of several that say so the first counts.
    pub fn end(&self, why: End) {
        // Where the queue is full, the daemon ends already.
        let _ = self.0.try_send(why);
    }
}

impl Default for Ending {
    fn default() -> Self {
        let (tell, told) = sync_channel(8);
        Ending { tell, told }
    }
}

impl Ending {
    /// For a part that can end the daemon.
    pub fn teller(&self) -> Teller {
        Teller(self.tell.clone())
    }

    /// Waits until the daemon is to end. An error where it fails.
    pub fn wait(&self) -> Result<()> {
        match self.told.recv() {
            Ok(End::Request) => tracing::info!("asked to end"),
            Ok(End::Signal(n)) => tracing::info!("signal {n}"),
            Ok(End::Failed(why)) => bail!(why),
            Err(_) => bail!("nobody is left who could end the daemon"),
        }
        Ok(())
    }

    /// SIGTERM and SIGINT end the daemon, a second one at once; SIGHUP calls `reread`. The signals that ask keepalived for a dump of
    /// its state are logged and ignored.
    pub fn serve_signals(&self, mut reread: impl FnMut() + Send + 'static) -> io::Result<()> {
        let ignored = [SIGUSR1, SIGUSR2].into_iter().chain(libc::SIGRTMIN()..=libc::SIGRTMIN() + 4);
        let mut signals = Signals::new(ignored.chain([SIGTERM, SIGINT, SIGHUP]))?;
        let teller = self.teller();
        let body = move || {
            let mut ending = false;
            for number in signals.forever() {
                if number == SIGHUP {
                    reread();
                    continue;
                }
                if ![SIGTERM, SIGINT].contains(&number) {
                    tracing::info!(
                        "ignoring signal {number}; `plinth status --json` shows the daemon's state"
                    );
                    continue;
                }
                if ending {
                    tracing::warn!("signal {number} again: ending at once");
                    crate::logging::flush();
                    std::process::exit(128 + number);
                }
                ending = true;
                teller.end(End::Signal(number));
            }
        };
        std::thread::Builder::new().name("signals".into()).spawn(body).map(drop)
    }
}
