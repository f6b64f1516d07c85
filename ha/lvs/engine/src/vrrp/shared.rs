//! State that the VRRP thread shares with other threads.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Mutex;
use std::sync::mpsc::SyncSender;

use lvs_core::model::vrrp::{VrrpConfig, VrrpInstanceView};
use rustix::event::{EventfdFlags, eventfd};

#[derive(Default)]
pub struct PendingCommands {
    pub config: Option<VrrpConfig>,
    pub is_stopping: bool,
    /// Notified when the commands have been applied.
    pub applied: Option<SyncSender<()>>,
}

pub struct VrrpShared {
    pub wakeup_fd: OwnedFd,
    pub commands: Mutex<PendingCommands>,
    pub views: Mutex<Vec<VrrpInstanceView>>,
}

impl VrrpShared {
    pub fn new() -> io::Result<VrrpShared> {
        let wakeup_fd = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        Ok(VrrpShared { wakeup_fd, commands: Mutex::default(), views: Mutex::default() })
    }

    pub fn wake(&self) {
        // The write fails only if a wakeup is already pending.
        let _ = rustix::io::write(&self.wakeup_fd, &1u64.to_ne_bytes());
    }
}
