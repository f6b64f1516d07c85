//! The initiator's formats and state machines: SCSI commands, sessions, multipath disks, and open-iscsi's records.

pub mod disk;
pub mod records;
pub mod scsi;
pub mod session;
