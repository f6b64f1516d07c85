//! The counters that identify this node's packets and requests.

use replicator_wire::Seq;

/// Generates sequence numbers and serial numbers.
#[derive(Debug)]
pub struct RequestIds {
    seq: Seq,
    serial: u32,
}

impl Default for RequestIds {
    fn default() -> Self {
        RequestIds { seq: Seq(0), serial: 0 }
    }
}

impl RequestIds {
    /// The sequence number of the next write or acknowledgement on this connection.
    pub fn next_seq(&mut self) -> Seq {
        self.seq = self.seq.next();
        self.seq
    }

    /// A number that distinguishes successive requests that reuse the same key.
    pub fn next_serial(&mut self) -> u32 {
        self.serial = self.serial.wrapping_add(1);
        self.serial
    }

    /// Restarts the sequence numbers. Serial numbers continue, because requests can outlive their connection.
    pub fn connection_lost(&mut self) {
        self.seq = Seq(0);
    }
}
