//! Asynchronous events (NVMe Base 2.0, 5.2). A notice is sent once, and is then masked until the host reads its log page.

use std::collections::VecDeque;

use crate::limits::EVENT_REQUESTS_MAX;
use crate::status::Status;

/// Something has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Notice {
    Namespaces,
    Ana,
    Discovery,
}

impl Notice {
    const ALL: [Notice; 3] = [Notice::Namespaces, Notice::Ana, Notice::Discovery];

    /// Its bit in OAES, and in the host's configuration.
    pub const fn bit(self) -> u32 {
        match self {
            Notice::Namespaces => 1 << 8,
            Notice::Ana => 1 << 11,
            Notice::Discovery => 1 << 31,
        }
    }

    /// The log page, the information and the type, as the completion has them.
    fn result(self) -> u64 {
        match self {
            Notice::Namespaces => 0x04_00_02,
            Notice::Ana => 0x0c_03_02,
            Notice::Discovery => 0x70_f0_02,
        }
    }
}

/// The notices of one controller, each as its [`Notice::bit`].
#[derive(Default)]
pub(crate) struct Events {
    pub enabled: u32,
    /// The changes that the host has not read. They wait even while they are disabled, because a host enables its notices only
    /// after it has read the logs.
    unread: u32,
    masked: u32,
    requests: VecDeque<u16>,
}

impl Events {
    pub fn add_request(&mut self, command: u16) -> Result<(), Status> {
        if self.requests.len() >= EVENT_REQUESTS_MAX {
            return Err(Status::TOO_MANY_EVENT_REQUESTS);
        }

        self.requests.push_back(command);
        Ok(())
    }

    pub fn raise(&mut self, notice: Notice) {
        self.unread |= notice.bit();
    }

    /// Records that the host has read a notice's log page.
    pub fn clear(&mut self, notice: Notice) {
        self.unread &= !notice.bit();
        self.masked &= !notice.bit();
    }

    /// The next request to complete, with its result.
    pub fn next(&mut self) -> Option<(u16, u64)> {
        let due = self.unread & self.enabled & !self.masked;
        let notice = Notice::ALL.into_iter().find(|notice| due & notice.bit() != 0)?;
        let command = self.requests.pop_front()?;

        self.masked |= notice.bit();
        Some((command, notice.result()))
    }
}
