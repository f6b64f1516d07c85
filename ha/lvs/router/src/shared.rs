//! State that the VRRP thread shares with other threads.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Mutex;

use lvs_model::vrrp::{Setup, View};
use rustix::event::{EventfdFlags, eventfd};

#[derive(Default)]
pub struct Orders {
    pub setup: Option<Setup>,
    pub ends: bool,
}

pub struct Shared {
    pub bell: OwnedFd,
    pub orders: Mutex<Orders>,
    pub views: Mutex<Vec<View>>,
}

impl Shared {
    pub fn new() -> io::Result<Shared> {
        let bell = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        Ok(Shared { bell, orders: Mutex::default(), views: Mutex::default() })
    }

    pub fn wake(&self) {
        // The write fails only if a wakeup is already pending.
        let _ = rustix::io::write(&self.bell, &1u64.to_ne_bytes());
    }
}
