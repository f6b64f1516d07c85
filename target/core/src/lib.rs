//! The target's state machines: logical units that know no transport, and iSCSI sessions.

pub mod scsi;
pub mod session;
