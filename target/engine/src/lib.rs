//! The iSCSI target daemon, a replacement for tgtd: the threads, sockets and files around the control plane, and the engine that
//! runs the sessions.
//!
//! # Design decisions
//!
//! - **Fast path** (`engine/executor/fast_path.rs`). A cached READ of up to 64 KiB (unless it is zero-copy) or a small WRITE to memory creates no
//!   task. The reply is sent while the data is still in the CPU cache. The fast path never rejects or waits: it leaves unusual
//!   cases to the slow path, so each rule is implemented only once. Implementing `read_now` is optional; gates, linear and thin
//!   volumes, replicas and checksums pass it through.
//! - **`zero-copy`** splices pages into the socket (`block::PageLoan`). It is off by default because a page can change until the
//!   initiator has received it, and the target cannot tell when that has happened. A stalled reader could see half of an atomic
//!   write, or data that was written after the reader was fenced. mmap with residency checks, SEND_ZC and multishot receives gain
//!   nothing over loopback.
//! - **A reactor never blocks on a disk** (common/reactor/src/file). The ring handles reads, O_DIRECT I/O, and buffered writes on
//!   XFS and btrfs. ext4 and block devices lack non-blocking buffered writes, so a writer thread performs their buffered writes in
//!   batches. The reactor stops waiting for that thread after 1 ms without progress. An isolated write costs two thread switches,
//!   both on the reactor's CPU. Worker threads take over reads and O_DIRECT I/O if even submitting them could block, as on loop,
//!   nbd and ublk devices.
//! - **Blocking operations** (flushes, FUA, allocation changes, writes to a recently slow file) use a thread pool. Each file may
//!   occupy only a few threads, so a hung disk does not stall others.
//! - **Buffers are not registered** with the ring, although files are. Large O_DIRECT buffers already use transparent huge pages
//!   (`block::PageReserve`), so registration would save only a microsecond and require locked memory.
//! - **Workers** spin for at most 50 µs before sleeping, and only if recent idle periods were short. Busy workers pass sessions to
//!   idle ones (`engine/worker/balance.rs`). A session moves only with nothing in flight, and never misses a broadcast to all workers
//!   (`engine/worker/session_migration.rs`).
//! - **The control plane** handles one request at a time and needs no runtime. The management socket and signals each have a
//!   thread, and a child process serves metrics. Other threads reach a session only through messages.
//! - **LUN state** (reservations, unit attentions, mode parameters) is behind a mutex in `target_core::scsi::LogicalUnit`. Each change
//!   increments an atomic epoch, so a nexus that passed its checks in the current epoch needs no lock.
//! - **Writes from different sessions are ordered** (`scsi/src/range_lock.rs`), and a delayed write starts only after the target
//!   has confirmed that its initiator is still running (`engine/executor/late_writes.rs`). Otherwise a write could outlive the power fencing
//!   of its node. The servers of a shared LUN poll each other for such writes (`scsi/src/shared_writes.rs`).
//! - **Aborting other nexuses' tasks** involves every worker (`engine/executor/task_management.rs`). Other initiators receive TASK ABORTED,
//!   because a node resets a LUN after each lost session and would otherwise stall every initiator that shares the LUN.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod activity;
pub mod engine;
mod fence_error;
mod fences;
pub mod ledger_driver;
pub mod ledger_error;
mod metrics;
pub mod mgmt_socket;
pub mod operations;
pub mod persist;
pub mod tgtd;

pub use activity::{ActivityMonitor, LunActivity, TargetActivity, TrafficTotals};
pub use engine::{
    Admission, FenceError, HolderState, Keeper, Keepers, KeepingPool, KeptCallback, KeptState, LoginGate,
    NvmeConfig, ServiceCluster, ServiceTargets, SizeLease, Subsystem,
};

/// The directory for the state of LUNs that are not clustered. Each file's name starts with the LUN's NAA designator.
pub const RESERVATIONS_DIR: &str = "/var/lib/plinth/reservations";
