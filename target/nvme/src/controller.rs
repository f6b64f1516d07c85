//! The state that the queues of one controller share between threads.

use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use base::Mono;
use sha2::{Digest, Sha256};
use target_core::scsi::{InitiatorPort, NexusId};

/// Starts the name under which reservations store a host ID.
const REGISTRANT_PREFIX: &str = "nvme.";

/// The two ends of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Addresses {
    /// The host's address.
    pub peer: SocketAddr,
    /// The address that it has connected to.
    pub local: SocketAddr,
}

/// What a host has stated in the Connect of an admin queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ControllerIdentity {
    /// The subsystem's NQN.
    pub subsystem: String,
    /// The host's NQN.
    pub host: String,
    /// The host's ID.
    pub host_id: [u8; 16],
    /// The addresses of that queue.
    pub addresses: Addresses,
}

/// The I/O queues that a controller has been granted.
#[derive(Debug)]
struct Queues {
    count: u16,
    /// A bit for each number that is in use.
    connected: u64,
    /// The part of `connected` that the host has given up, but whose tasks may still be running.
    ending: u64,
}

/// An association between a host and a subsystem.
#[derive(Debug)]
pub struct Controller {
    /// Its CNTLID, which is unique among all nodes.
    pub id: u16,
    /// Its host and subsystem.
    pub identity: ControllerIdentity,
    /// The number by which management requests name it, as they name an iSCSI session.
    pub session: u16,
    /// The nexus that all of its I/O queues share.
    pub nexus: NexusId,
    /// It is odd while the controller is enabled. An I/O queue ends with the epoch in which it has connected.
    epoch: AtomicU32,
    /// When the keep-alive timer expires, in nanoseconds.
    expiry: AtomicU64,
    /// The keep-alive timeout in milliseconds, or 0 for none.
    timeout_ms: AtomicU32,
    is_shut_down: AtomicBool,
    queues: Mutex<Queues>,
}

impl Controller {
    /// Creates a controller that is not enabled.
    pub fn new(id: u16, identity: ControllerIdentity, session: u16, nexus: NexusId) -> Controller {
        Controller {
            id,
            identity,
            session,
            nexus,
            epoch: AtomicU32::new(0),
            expiry: AtomicU64::new(Mono::NEVER.as_nanos()),
            timeout_ms: AtomicU32::new(0),
            is_shut_down: AtomicBool::new(false),
            queues: Mutex::new(Queues { count: 1, connected: 0, ending: 0 }),
        }
    }

    /// The port under which reservations know the host, on every path. Cloned machines often share a host ID, and must still be able to
    /// fence each other, so the port depends on the NQN too. Reservations store it, so it must never change.
    pub fn registrant(&self) -> InitiatorPort {
        let [a, b, c, d, e, f, ..]: [u8; 32] = Sha256::digest(self.identity.host.to_ascii_lowercase()).into();
        let name = format!("{REGISTRANT_PREFIX}{:032x}", u128::from_be_bytes(self.identity.host_id));

        InitiatorPort { name, isid: [a, b, c, d, e, f] }
    }

    /// The host ID in a [registrant](Controller::registrant). An iSCSI initiator, which may have had the volume earlier, has none.
    pub(crate) fn host_id_of(registrant: &InitiatorPort) -> Option<[u8; 16]> {
        u128::from_str_radix(registrant.name.strip_prefix(REGISTRANT_PREFIX)?, 16).ok().map(u128::to_be_bytes)
    }

    /// Whether an admitted host has enabled it.
    pub fn is_enabled(&self) -> bool {
        self.epoch() % 2 == 1
    }

    #[inline]
    pub(crate) fn epoch(&self) -> u32 {
        self.epoch.load(Ordering::Acquire)
    }

    /// Enables or disables it. Returns whether that ends any I/O queue.
    pub(crate) fn set_enabled(&self, is_enabled: bool) -> bool {
        let mut queues = base::lock(&self.queues);
        if is_enabled == self.is_enabled() {
            return false;
        }

        let connected = queues.connected;
        self.is_shut_down.fetch_and(!is_enabled, Ordering::AcqRel);
        self.epoch.fetch_add(1, Ordering::AcqRel);
        std::mem::replace(&mut queues.ending, connected) != connected
    }

    pub(crate) fn mark_shut_down(&self) {
        self.is_shut_down.store(true, Ordering::Release);
    }

    pub(crate) fn is_shut_down(&self) -> bool {
        self.is_shut_down.load(Ordering::Acquire)
    }

    #[inline]
    pub(crate) fn expiry(&self) -> Mono {
        Mono::from_nanos(self.expiry.load(Ordering::Acquire))
    }

    pub(crate) fn timeout_ms(&self) -> u32 {
        self.timeout_ms.load(Ordering::Acquire)
    }

    pub(crate) fn set_timeout(&self, now: Mono, milliseconds: u32) {
        self.timeout_ms.store(milliseconds, Ordering::Release);
        self.restart_timer(now);
    }

    pub(crate) fn restart_timer(&self, now: Mono) {
        let expiry = match self.timeout_ms() {
            0 => Mono::NEVER,
            milliseconds => now + std::time::Duration::from_millis(milliseconds.into()),
        };

        self.expiry.store(expiry.as_nanos(), Ordering::Release);
    }

    pub(crate) fn queue_count(&self) -> u16 {
        base::lock(&self.queues).count
    }

    /// Sets the number of I/O queues. Fails once one has connected.
    pub(crate) fn set_queue_count(&self, count: u16) -> bool {
        let mut queues = base::lock(&self.queues);
        let is_unused = queues.connected == queues.ending;
        if is_unused {
            queues.count = count;
        }

        is_unused
    }

    /// Gives `number` to an I/O queue of `epoch`. Fails if another one has it. It also fails while any queue is ending, because the
    /// executor does not order the writes of one nexus, so a retry could overtake its original.
    pub(crate) fn claim_queue(&self, epoch: u32, number: u16) -> bool {
        let mut queues = base::lock(&self.queues);
        let is_free = epoch == self.epoch()
            && number <= queues.count
            && queues.connected & 1 << number == 0
            && queues.ending == 0;
        if is_free {
            queues.connected |= 1 << number;
        }

        is_free
    }

    /// Ends all I/O queues of `epoch`, because one was lost with running tasks, which a retry on another one could overtake. Returns
    /// false if that epoch has already ended.
    pub(crate) fn abandon_epoch(&self, epoch: u32) -> bool {
        let mut queues = base::lock(&self.queues);
        let is_current = epoch == self.epoch();
        if is_current {
            self.epoch.fetch_add(1, Ordering::AcqRel);
            queues.ending = queues.connected;
        }

        is_current
    }

    /// Frees the number of a queue whose last task has ended.
    pub(crate) fn release_queue(&self, number: u16) {
        let mut queues = base::lock(&self.queues);
        queues.connected &= !(1 << number);
        queues.ending &= !(1 << number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_queue_connects_while_an_abandoned_one_may_still_write() {
        let address = SocketAddr::from(([127, 0, 0, 1], 4420));
        let identity = ControllerIdentity {
            subsystem: "nqn.a".into(),
            host: "nqn.b".into(),
            host_id: [1; 16],
            addresses: Addresses { peer: address, local: address },
        };
        let controller = Controller::new(1, identity, 1, NexusId(1));
        let claim = |number| controller.claim_queue(controller.epoch(), number);
        controller.set_enabled(true);
        assert!(controller.set_queue_count(2) && claim(1));

        let epoch = controller.epoch();
        assert!(controller.abandon_epoch(epoch) && !controller.is_enabled());
        controller.set_enabled(true);
        assert!(!controller.abandon_epoch(epoch) && controller.is_enabled());
        assert!(!claim(1) && !claim(2));
        controller.release_queue(1);
        assert!(claim(1));

        assert!(controller.set_enabled(false) && !controller.set_enabled(true));
        assert!(controller.set_queue_count(2) && !claim(2));
        controller.release_queue(1);
        assert!(claim(2));
    }
}
