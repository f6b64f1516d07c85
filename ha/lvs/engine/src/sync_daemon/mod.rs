//! The thread and sockets that sync connections with other directors.

mod socket;
mod sys;

use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::{Entropy, Mono, lock};
use lvs_core::model::sync::{SyncSettings, SyncTransport, SyncView};
use lvs_core::model::{SharedPlane, Timeouts};
use lvs_core::sync::SyncStateMachine;
use reactor::SystemEntropy;
use reactor::clock::now;
use runtime::health;
use runtime::task::{self, Task};
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec};

use crate::sync_daemon::socket::SyncSocket;

/// Maximum number of datagrams read before the state machine runs.
const READS_MAX: usize = 256;
/// How often to check whether the interface has been recreated.
const INTERFACE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// State shared between a [`SyncEngine`] and its thread. None of these locks is held while waiting for the plane's lock.
struct SyncShared {
    view: Mutex<SyncView>,
    timeouts: Mutex<Timeouts>,
    is_stopping: AtomicBool,
    wake_fd: OwnedFd,
}

/// Keeps a plane in sync with the planes of other directors. Dropping it sends the remaining changes to those directors, which takes
/// up to one second and acquires the plane's lock.
pub struct SyncEngine {
    shared_state: Arc<SyncShared>,
    thread: Option<Task>,
}

impl SyncEngine {
    /// Starts syncing, in the network namespace of the calling thread.
    ///
    /// # Errors
    /// Fails if the settings are invalid, the interface does not exist, or the port is in use.
    #[allow(clippy::needless_pass_by_value, reason = "no copy of the key is left with the caller")]
    pub fn start(
        settings: &SyncSettings,
        key: Option<Vec<u8>>,
        plane: SharedPlane,
    ) -> io::Result<SyncEngine> {
        let socket = SyncSocket::open(&settings.transport)?;
        let state_machine = SyncStateMachine::new(settings, key.as_deref(), SystemEntropy.next_u64(), now());

        if key.is_none() {
            tracing::info!(
                "lvs: connection sync is not authenticated: without a key, any host that can reach the sync port can add connections"
            );
        }

        let shared_state = Arc::new(SyncShared {
            view: Mutex::new(state_machine.view(now())),
            timeouts: Mutex::default(),
            is_stopping: AtomicBool::new(false),
            wake_fd: rustix::event::eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
        });

        let transport = settings.transport.clone();
        let worker = SyncWorker {
            state_machine,
            socket,
            transport,
            plane,
            shared_state: shared_state.clone(),
            send_error: None,
            problem: None,
        };

        let thread = task::spawn("lvs-sync", move || worker.run())?;
        Ok(SyncEngine { shared_state, thread: Some(thread) })
    }

    /// The current sync status.
    pub fn view(&self) -> SyncView {
        lock(&self.shared_state.view).clone()
    }

    /// Sets the plane's timeouts. When a director dies, its connections' timeouts restart from these values.
    pub fn set_timeouts(&self, timeouts: Timeouts) {
        *lock(&self.shared_state.timeouts) = timeouts;
    }
}

impl Drop for SyncEngine {
    fn drop(&mut self) {
        self.shared_state.is_stopping.store(true, Ordering::Release);

        // If this write fails, the thread still wakes up when its next hello is due.
        let _ = rustix::io::write(&self.shared_state.wake_fd, &1u64.to_ne_bytes());
        if self.thread.take().is_some_and(|thread| thread.join().is_none()) {
            tracing::error!("lvs: the connection sync thread panicked");
        }
    }
}

struct SyncWorker {
    state_machine: SyncStateMachine,
    socket: SyncSocket,
    transport: SyncTransport,
    plane: SharedPlane,
    shared_state: Arc<SyncShared>,
    /// The first send error since the last interface check.
    send_error: Option<String>,
    /// The problem that the last interface check found.
    problem: Option<String>,
}

impl SyncWorker {
    fn run(mut self) {
        let mut buffer = vec![0; 1 << 16];
        let mut next_interface_check = now() + INTERFACE_POLL_INTERVAL;
        let probe = health::Probe::new(health::ProbeSubject {
            name: "the load balancer's sync thread".into(),
            scope: health::FailureScope::Device(lvs_core::model::HEALTH_SCOPE.into()),
            stall_timeout: lvs_core::model::STALL_TIMEOUT,
            remedy: "a failover would lose connections; run `systemctl restart plinthd`".into(),
        });

        while !self.state_machine.has_left() {
            self.wait(self.state_machine.deadline());
            let _in_flight = probe.track_request();

            for _ in 0..READS_MAX {
                let Ok((bytes, from)) = self.socket.udp.recv_from(&mut buffer) else { break };
                self.state_machine.receive(from, &buffer[..bytes], now());
            }

            if self.shared_state.is_stopping.load(Ordering::Acquire) {
                self.state_machine.leave(now());
            }

            self.state_machine.set_timeouts(*lock(&self.shared_state.timeouts));

            // Read the clock before waiting for the plane's lock. This thread does not listen while it waits, so the wait must not
            // make peers appear silent.
            let received_at = now();
            self.state_machine.exchange_with_plane(&mut *lock(&self.plane), received_at);

            while let Some((to, bytes)) = self.state_machine.transmit(received_at) {
                match self.socket.send(to, &bytes) {
                    Err(e) if e.kind() != io::ErrorKind::WouldBlock => {
                        self.send_error.get_or_insert_with(|| format!("cannot send datagrams to {to}: {e}"));
                    }
                    _ => {}
                }
            }

            if received_at >= next_interface_check {
                next_interface_check = received_at + INTERFACE_POLL_INTERVAL;
                self.reopen_if_interface_changed();
            }

            self.publish(received_at);
        }
    }

    fn wait(&self, until: Mono) {
        let timeout = until.since(now()).min(INTERFACE_POLL_INTERVAL);
        let timeout = Timespec { tv_sec: timeout.as_secs() as _, tv_nsec: timeout.subsec_nanos().into() };
        let mut fds = [
            PollFd::new(&self.socket.udp, PollFlags::IN),
            PollFd::new(&self.shared_state.wake_fd, PollFlags::IN),
        ];

        if rustix::event::poll(&mut fds, Some(&timeout)).is_ok() && !fds[1].revents().is_empty() {
            let _ = rustix::io::read(&self.shared_state.wake_fd, &mut [0; 8]);
        }
    }

    /// Reopens the socket if the interface was recreated, as happens to a bond or VLAN when the network restarts. The new
    /// interface is not in the multicast group.
    fn reopen_if_interface_changed(&mut self) {
        let reopened = socket::link_of(&self.transport).and_then(|link| {
            if link != self.socket.link {
                self.socket = SyncSocket::open(&self.transport)?;
            }
            Ok(())
        });

        let send_error = self.send_error.take();
        let problem = reopened.err().map(|e| e.to_string()).or(send_error);
        if let (Some(problem), None) = (&problem, &self.problem) {
            tracing::warn!(error = %problem, "lvs: connection sync error");
        }

        self.problem = problem;
    }

    fn publish(&mut self, now: Mono) {
        while let Some(notice) = self.state_machine.notice() {
            if notice.is_warning {
                tracing::warn!("lvs: sync: {}", notice.text);
            } else {
                tracing::info!("lvs: sync: {}", notice.text);
            }
        }

        let mut view = self.state_machine.view(now);
        view.problems.extend(self.problem.clone());
        *lock(&self.shared_state.view) = view;
    }
}
