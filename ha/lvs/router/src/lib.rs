//! Threads, sockets and addresses of VRRP.
//!
//! ```text
//!   wire: adverts, ARP, NA ─┐                          ┌─▶ holder: addresses with a lease, routes, macvlans
//!   the kernel's link events ┼─▶ engine: one thread, ──┼─▶ wire: adverts, announcements
//!   trackers: a thread each ─┘   lvs_vrrp::Machine     └─▶ notifier: scripts in order, on other threads
//! ```

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod engine;
mod holder;
mod notifier;
mod requests;
mod shared;
mod sys;
mod trackers;
mod wire;

use std::io;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use base::lock;
use lvs_model::vrrp::{Setup, View};

use crate::engine::Engine;
use crate::shared::Shared;

/// The virtual routers of a machine, in the network namespace of the thread that starts them. They stop when this is dropped.
pub struct Routers {
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Routers {
    /// None yet, and no rights are needed until there is one. While `may_take` says no, none becomes master; it must not wait.
    pub fn start(may_take: Arc<dyn Fn() -> bool + Send + Sync>) -> io::Result<Routers> {
        let shared = Arc::new(Shared::new()?);
        let engine = Engine::new(shared.clone(), may_take)?;
        let thread = std::thread::Builder::new().name("vrrp".into()).spawn(move || engine.run())?;
        Ok(Routers { shared, thread: Mutex::new(Some(thread)) })
    }

    /// What there is to be, in a moment. What has not changed is not touched.
    pub fn set(&self, setup: &Setup) {
        lock(&self.shared.orders).setup = Some(setup.clone());
        self.shared.wake();
    }

    /// How they were a moment ago. A master's addresses are there by then, and those of others gone.
    pub fn views(&self) -> Vec<View> {
        lock(&self.shared.views).clone()
    }

    /// Takes the addresses off, tells the other routers, and gives notify scripts a moment.
    pub fn stop(&self) {
        lock(&self.shared.orders).ends = true;
        self.shared.wake();
        if lock(&self.thread).take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("vrrp: its thread has failed; the addresses go with their lease");
        }
    }
}

impl Drop for Routers {
    fn drop(&mut self) {
        self.stop();
    }
}
