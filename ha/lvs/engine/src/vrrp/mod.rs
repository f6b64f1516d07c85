//! The threads, sockets and address management for VRRP.
//!
//! ```text
//!   sockets: adverts, ARP, NA ──┐                                  ┌─▶ address_manager: addresses with a lease, routes, macvlans
//!   kernel link events ─────────┼─▶ engine: one thread, ───────────┼─▶ sockets: adverts, announcements
//!   trackers: a thread each ────┘   lvs_core::vrrp::VrrpStateMachine     └─▶ notifier: scripts in order, on other threads
//! ```

mod address_manager;
mod engine;
mod notifier;
mod rtnetlink;
mod shared;
mod sockets;
mod sys;
mod trackers;

use std::io;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::lock;
use lvs_core::model::vrrp::{VrrpConfig, VrrpInstanceView};
use runtime::task::{self, Task};

use crate::vrrp::engine::VrrpEngine;
use crate::vrrp::shared::VrrpShared;

/// How long [`VirtualRouters::wait_until_applied`] waits.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// The virtual routers of a host, in the network namespace of the thread that starts them. They stop when this value is dropped.
pub struct VirtualRouters {
    shared: Arc<VrrpShared>,
    thread: Mutex<Option<Task>>,
}

impl VirtualRouters {
    /// Starts the VRRP thread without any routers. No privileges are needed until a router is configured. No router becomes master
    /// while `may_take_over` returns false. `may_take_over` must not block.
    pub fn start(may_take_over: Arc<dyn Fn() -> bool + Send + Sync>) -> io::Result<VirtualRouters> {
        let shared = Arc::new(VrrpShared::new()?);
        let engine = VrrpEngine::new(shared.clone(), may_take_over)?;
        let thread = task::spawn("vrrp", move || engine.run())?;
        Ok(VirtualRouters { shared, thread: Mutex::new(Some(thread)) })
    }

    /// Sets the configuration, which is applied asynchronously. Unchanged parts are not touched.
    pub fn set(&self, config: &VrrpConfig) {
        lock(&self.shared.commands).config = Some(config.clone());
        self.shared.wake();
    }

    /// Waits until the last configuration has been applied to the host. Returns false if the VRRP thread has stalled.
    pub fn wait_until_applied(&mut self) -> bool {
        let (sender, receiver) = sync_channel(1);
        lock(&self.shared.commands).applied = Some(sender);
        self.shared.wake();
        receiver.recv_timeout(APPLY_TIMEOUT).is_ok()
    }

    /// Returns a recent status of each instance. By the time a state is reported, a master's addresses exist and those of other
    /// instances are gone.
    pub fn views(&self) -> Vec<VrrpInstanceView> {
        lock(&self.shared.views).clone()
    }

    /// Removes the addresses, notifies the other routers, and waits briefly for the notify scripts.
    pub fn stop(&self) {
        lock(&self.shared.commands).is_stopping = true;
        self.shared.wake();

        if lock(&self.thread).take().is_some_and(|thread| thread.join().is_none()) {
            tracing::error!(
                "vrrp: the VRRP thread failed; the addresses will be removed when their lifetime expires"
            );
        }
    }
}

impl Drop for VirtualRouters {
    fn drop(&mut self) {
        self.stop();
    }
}
