//! A health probe for a reactor thread.

use std::io;
use std::ops::ControlFlow;
use std::time::Duration;

use runtime::health::{FailureScope, Probe, ProbeSubject};
use runtime::task::Worker;

use crate::{ReactorCallError, ReactorThread};

/// How often the thread is asked to respond.
const PING_INTERVAL: Duration = Duration::from_secs(2);
/// How long it may take to respond before it counts as stalled. A reactor never blocks on a disk, so this is far more than even a busy
/// host needs.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);

impl ReactorThread {
    /// Starts a worker that makes the node unhealthy while this thread does not respond. The status calls the thread `subject`.
    pub fn watch(&self, subject: &str) -> io::Result<Worker> {
        let probe = Probe::new(ProbeSubject {
            name: subject.into(),
            scope: FailureScope::Node,
            stall_timeout: STALL_TIMEOUT,
            remedy: "restart the daemon with `systemctl restart plinthd`".into(),
        });
        let reactor = self.clone();

        Worker::every("reactor-ping", PING_INTERVAL, move || {
            let _ping = probe.track_request();

            loop {
                match reactor.call(STALL_TIMEOUT, |_| ()) {
                    Ok(()) => return ControlFlow::Continue(()),
                    Err(ReactorCallError::Gone) => return ControlFlow::Break(()),
                    Err(ReactorCallError::TimedOut) => {}
                }
            }
        })
    }
}
