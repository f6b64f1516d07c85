//! What differs between peers: DRBD's protocol versions and features, and Plinth's extensions.

use replicator_formats::wire::{DpFlags, Features, WireFormat};

use crate::peer::generation::ComparisonRules;

/// The largest payload of a packet that this node sends.
pub const PACKET_BYTES_MAX: u64 = 1 << 20;

/// What the connected peer understands and guarantees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capabilities {
    /// The most data that one packet may carry or request.
    pub packet_bytes: u64,
    /// It accepts OUT_OF_SYNC, which names blocks that were written but not sent.
    pub out_of_sync: bool,
    /// A disconnect has its own packets. Otherwise, it uses those of a volume's state change.
    pub connection_changes: bool,
    /// It acknowledges a write on request, even under protocols A and B.
    pub write_acks: bool,
    /// It accepts a write without data, which opens an epoch.
    pub empty_writes: bool,
    pub discards: bool,
    pub zeroes: bool,
    /// It replies briefly to a resync request for zero blocks.
    pub thin_resync: bool,

    /// It repeats the ID of a resync or verify request. DRBD accepts only one fixed ID.
    pub request_ids: bool,
    /// The flags of its read replies say whether the data is verified, in doubt or stale. DRBD does not initialize them.
    pub read_flags: bool,
    /// It reports the state that follows a disk error, and does so before it acknowledges the next barrier.
    pub ordered_disk_errors: bool,
    /// It starts a write without the SYNC flag before the earlier epochs are flushed.
    pub epoch_batches: bool,
    /// It acknowledges the barrier of an epoch whose writes it has all rejected.
    pub empty_epoch_acks: bool,
    /// It applies every change that it was granted. DRBD checks again, and reports nothing if it then refuses.
    pub binding_grants: bool,
    /// It understands which node was primary last, and that a disconnecting primary will return.
    pub role_history: bool,
    /// Its sizes say how much data it has, and it emulates any sector size.
    pub data_sizes: bool,
    /// It announces a new volume before that volume's handshake.
    pub volume_announcements: bool,
    /// It keeps every bit of its bitmap, and resyncs marked blocks even if the generations are equal.
    pub exact_bitmaps: bool,
    /// It accepts a bitmap that is relative to its own generation in a full resync.
    pub rebased_bitmaps: bool,
    /// It serves unreadable blocks again. DRBD considers such a resync finished.
    pub resync_retries: bool,
    /// As a source, it waits for the target's report that a resync has ended, and confirms it.
    pub resync_confirmation: bool,
    /// One verify digest may cover several blocks. DRBD counts each result as one block.
    pub verify_chunks: bool,
    /// It accepts COPY, and computes that write's data from its own disk.
    pub copies: bool,
}

impl Capabilities {
    pub fn of(format: WireFormat, rules: ComparisonRules, copies: bool) -> Capabilities {
        let is_plinth = rules != ComparisonRules::Drbd;

        Capabilities {
            packet_bytes: PACKET_BYTES_MAX.min(format.request_bytes_max().into()),
            out_of_sync: format.has_out_of_sync(),
            connection_changes: format.has_connection_changes(),
            write_acks: DpFlags::SEND_WRITE_ACK.supported_in_version(format.version) != DpFlags::NONE,
            // DRBD disconnects on an empty write before 8.3.14, and from 8.4.0 until 8.4.2.
            empty_writes: is_plinth || matches!(format.version.get(), 97..=99 | 101..),
            discards: format.features.has(Features::TRIM),
            zeroes: format.features.has(Features::WZEROES),
            thin_resync: format.features.has(Features::THIN_RESYNC),

            request_ids: is_plinth,
            read_flags: is_plinth,
            ordered_disk_errors: is_plinth,
            epoch_batches: is_plinth,
            empty_epoch_acks: is_plinth,
            binding_grants: is_plinth,
            role_history: is_plinth,
            data_sizes: is_plinth,
            volume_announcements: is_plinth,
            exact_bitmaps: is_plinth,
            rebased_bitmaps: is_plinth,
            resync_retries: is_plinth,
            resync_confirmation: is_plinth,
            verify_chunks: is_plinth,
            // A rejected COPY is answered with RETRY_WRITE.
            copies: copies && format.version.get() >= 100,
        }
    }

    /// Without a peer, nothing restricts a request, and no extension applies.
    pub const WITHOUT_PEER: Capabilities = Capabilities {
        packet_bytes: PACKET_BYTES_MAX,
        out_of_sync: true,
        connection_changes: true,
        write_acks: true,
        empty_writes: false,
        discards: true,
        zeroes: true,
        thin_resync: false,

        request_ids: false,
        read_flags: false,
        ordered_disk_errors: false,
        epoch_batches: false,
        empty_epoch_acks: false,
        binding_grants: false,
        role_history: false,
        data_sizes: false,
        volume_announcements: false,
        exact_bitmaps: false,
        rebased_bitmaps: false,
        resync_retries: false,
        resync_confirmation: false,
        verify_chunks: false,
        copies: false,
    };
}
