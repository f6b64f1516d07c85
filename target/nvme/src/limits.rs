//! The limits that a controller reports and enforces.

use std::time::Duration;

use base::limits as shared;

/// The entries of a queue (MQES and MAXCMD).
pub(crate) const COMMANDS_MAX: usize = shared::COMMANDS_PER_SESSION_MAX as usize;
/// The outstanding commands of a queue that has proved no secret, or belongs to a discovery controller.
pub(crate) const UNAUTHENTICATED_COMMANDS_MAX: usize = 4;
/// The I/O queues of a controller. They are the bits of one word.
pub(crate) const IO_QUEUES_MAX: u16 = 63;
/// The data of one command (MDTS).
pub(crate) const TRANSFER_BYTES_MAX: u32 = 1 << 20;
/// The data in a command's capsule (IOCCSZ). Such a write needs no round trip for its data.
pub(crate) const CAPSULE_DATA_BYTES_MAX: u32 = shared::RECV_DATA_SEGMENT_MAX;
/// The data that a host sends with a fabrics or admin command.
pub(crate) const ADMIN_DATA_BYTES_MAX: u32 = 8192;
/// The write data that a queue buffers before its further writes wait.
pub(crate) const WRITE_BYTES_MAX: usize = 32 << 20;
/// The unsent replies at which a queue without I/O is no longer read.
pub(crate) const ADMIN_BACKLOG_BYTES_MAX: usize = 64 << 10;
/// The blocks of a fused Compare and Write (ACWU).
pub(crate) const FUSED_BLOCKS_MAX: u64 = 128;
/// The blocks that one task deallocates.
pub(crate) const DEALLOCATE_BLOCKS_MAX: u64 = 1 << 20;
/// The highest namespace ID (NN).
pub(crate) const NAMESPACE_MAX: u32 = shared::LUNS_PER_TARGET_MAX as u32 - 1;
/// The outstanding Asynchronous Event Requests of a controller.
pub(crate) const EVENT_REQUESTS_MAX: usize = 4;

/// The time from accepting a connection until its Connect and its authentication must have succeeded.
pub(crate) const LOGIN_TIMEOUT: Duration = Duration::from_secs(shared::LOGIN_SECONDS_MAX);
/// How long a host may take to read replies, or to send data that it owes, without any progress.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(shared::TX_STALL_SECONDS_MAX);
/// Replaces the keep-alive timeout of a discovery controller whose host has asked for none.
pub(crate) const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(120);
