//! Shared limits of queues, tables and messages. Their relations are checked at compile time.

/// The maximum number of sessions per target daemon.
pub const SESSIONS_MAX: usize = 4096;
/// The maximum number of connections per target daemon, whether logged in or not.
pub const CONNECTIONS_MAX: usize = 8192;
/// The maximum number of connections that have not finished logging in. Further connections are refused on accept.
pub const CONNECTIONS_UNAUTHENTICATED_MAX: usize = 1024;
/// The login timeout of a connection, in seconds.
pub const LOGIN_SECONDS_MAX: u64 = 15;
/// The maximum number of connections per session (RFC 7143 13.2, MaxConnections).
pub const CONNECTIONS_PER_SESSION_MAX: u16 = 8;
/// The maximum number of non-immediate commands in flight per session (MaxCmdSN - ExpCmdSN + 1).
pub const COMMANDS_PER_SESSION_MAX: u32 = 128;
/// The maximum number of immediate commands in flight per session. Further ones are rejected.
pub const IMMEDIATE_COMMANDS_PER_SESSION_MAX: u32 = 16;
/// The maximum size of a login or text negotiation sequence, across all PDUs joined by the C bit.
pub const TEXT_BYTES_MAX: usize = 64 * 1024;
/// The maximum number of keys in a text sequence.
pub const TEXT_KEYS_MAX: usize = 512;
/// The maximum number of text exchanges before a login is refused.
pub const LOGIN_EXCHANGES_MAX: u32 = 64;
/// The MaxRecvDataSegmentLength that this side declares, in bytes.
pub const RECV_DATA_SEGMENT_MAX: u32 = 256 * 1024;
/// The maximum transfer size of a command, in either direction.
pub const TRANSFER_BYTES_MAX: u32 = 16 * 1024 * 1024;
/// The maximum amount of write data that a session may buffer while it collects Data-Out. R2Ts wait for free space.
pub const SESSION_WRITE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The maximum size of a connection's queued replies. At this limit, its input is no longer read.
pub const CONNECTION_TX_BYTES_MAX: usize = 64 * 1024 * 1024;
/// How many seconds a pending send may make no progress before the connection is dropped.
pub const TX_STALL_SECONDS_MAX: u64 = 30;
/// The maximum buffer memory in use on one reactor thread. At this limit, further reads wait for buffers to be released.
pub const REACTOR_BUFFER_BYTES_MAX: usize = 512 * 1024 * 1024;
/// The maximum amount of buffered write data per reactor thread, summed over its sessions. Data counts while it is being received or
/// written to disk. The remaining buffer memory is reserved for reads.
pub const REACTOR_WRITE_BYTES_MAX: usize = 256 * 1024 * 1024;
/// The maximum number of targets per daemon.
pub const TARGETS_MAX: usize = 4096;
/// The maximum number of logical units per target.
pub const LUNS_PER_TARGET_MAX: usize = 16384;
/// The maximum number of persistent reservation registrations per logical unit.
pub const REGISTRATIONS_MAX: usize = 1024;
/// The maximum number of queued unit attentions per nexus and logical unit.
pub const UNIT_ATTENTIONS_MAX: usize = 8;
/// The maximum number of cluster nodes that a target records as fenced.
pub const FENCED_NODES_MAX: usize = 1024;
/// The maximum number of incarnations recorded for a fenced node. Beyond this limit, entries are merged, so the target rejects
/// more incarnations than were fenced.
pub const FENCED_INCARNATIONS_MAX: usize = 8;
/// The maximum number of third-party initiators recorded for a fenced node.
pub const FENCED_INITIATORS_MAX: usize = 64;
/// The maximum payload of a management request in bytes (the stock tool's limit).
pub const MANAGEMENT_PAYLOAD_MAX: usize = 8 * 1024;
/// The maximum payload of a batch of changes, in bytes. Only Plinth's own tools send such management requests.
pub const MANAGEMENT_BATCH_MAX: usize = 32 * 1024 * 1024;
/// The maximum number of threads per process for system calls that block on disks.
pub const FILE_THREADS_MAX: usize = 512;
/// The maximum number of blocking I/O threads that one file or block device may occupy.
pub const THREADS_PER_FILE_MAX: usize = 16;
/// The maximum number of requests per channel that wait at a frozen gate.
pub const GATE_WAITING_MAX: usize = 16 * 1024;
/// The maximum number of queued messages in a reactor's mailbox.
pub const MAILBOX_MAX: usize = 64 * 1024;

const _: () = {
    assert!(RECV_DATA_SEGMENT_MAX <= 0x00ff_ffff);
    assert!(TRANSFER_BYTES_MAX as usize <= SESSION_WRITE_BYTES_MAX);
    assert!(SESSION_WRITE_BYTES_MAX <= REACTOR_WRITE_BYTES_MAX);
    assert!(REACTOR_WRITE_BYTES_MAX < REACTOR_BUFFER_BYTES_MAX);
    assert!(CONNECTIONS_UNAUTHENTICATED_MAX < CONNECTIONS_MAX);
    assert!(SESSIONS_MAX <= CONNECTIONS_MAX);
    assert!(SESSIONS_MAX < u16::MAX as usize);
};
