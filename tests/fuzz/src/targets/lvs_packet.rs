//! Fuzzes the packets that a director forwards.

use crate::FuzzTarget;

/// Treats arbitrary bytes as packets of every kind of connection.
pub const TARGET: FuzzTarget = FuzzTarget {
    name: "lvs-packet",
    description: "packets, fragments and ICMP errors that a director receives",
    input_bytes_max: 4096,
    run: lvs_core::packet::fuzz,
};
