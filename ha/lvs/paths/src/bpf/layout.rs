//! The layout of the maps. Addresses and ports are in network byte order. An IPv4 address occupies the first of four words.
//!
//! The daemon changes data that programs read in one of two ways. Either it writes one `u64` at a time, or it builds a new copy
//! and then changes the `u64` that refers to it.

use lvs_core::model::SERVERS_MAX;

use crate::bpf::asm::record;

/// The version of all layouts in this file. Maps with a different version are not taken over.
pub(crate) const LAYOUT_VERSION: u64 = 2;

/// Number of rows for servers, including removed servers that still have connections.
pub(crate) const SERVER_ROWS: usize = 3 << 14;
/// Number of rows for interfaces. The low bits of an interface's index select its row.
pub(crate) const LINK_ROWS: usize = 4096;
/// Maximum number of requests per invocation of the control program.
pub(crate) const CONTROL_REQUESTS_MAX: usize = 1024;
/// Maximum number of buckets in a plan's `order`.
pub(crate) const HASH_BUCKETS_MAX: usize = 4096;
/// The row number that means "no server".
pub(crate) const NO_SERVER: u32 = 0xffff;

/// The mutable state of an entry, packed into one word so that a single compare-and-exchange updates it. The processor whose exchange
/// succeeds adjusts the server's counters.
///
/// ```text
///   63                      24 23           8 7     4 3     0
///   │ expiry time, in ms      │ server's row │ flags │ state │
/// ```
pub(crate) mod word {
    /// The record is a [`super::Reply`], not a connection.
    pub const REPLY: u64 = 0;
    /// The record is being removed.
    pub const DEAD: u64 = 1;
    pub const STATE: u64 = 15;
    pub const ADOPTED: u64 = 1 << 4;
    /// The entry should be synchronised to other directors.
    pub const SHARED: u64 = 1 << 5;
    /// The entry now expires later than the other directors were told.
    pub const EXPIRY_EXTENDED: u64 = 1 << 6;
    /// The entry is removed after its first packet, for one-packet scheduling.
    pub const ONE_SHOT: u64 = 1 << 7;
    pub const SLOT_SHIFT: u64 = 8;
    pub const SLOT: u64 = 0xffff << SLOT_SHIFT;
    pub const EXPIRY_SHIFT: u64 = 24;
}

/// The bits of [`Key::kind`], which also holds the protocol number.
pub(crate) mod kind {
    pub const PROTOCOL: u32 = 0xff;
    pub const TEMPLATE: u32 = 1 << 8;
    /// The key's ports hold a template's serial, and the entry's word counts the connections that reference that template.
    pub const REFCOUNT: u32 = 1 << 9;
    pub const INET6: u32 = 1 << 10;
}

/// Forwarding methods for `Entry::method`. The NAT methods come first, and the methods that only the daemon implements come last.
pub(crate) mod method {
    pub const NAT: u8 = 0;
    pub const FULL_NAT: u8 = 1;
    pub const ROUTE: u8 = 2;
    pub const IPIP: u8 = 3;
    pub const GRE: u8 = 4;
    pub const GUE: u8 = 5;
    pub const GRE_CSUM: u8 = 6;
    pub const GUE_CSUM: u8 = 7;
    pub const GUE_REMOTE: u8 = 8;
}

/// Values of [`Work::request`].
pub(crate) mod request {
    /// Processes a packet that the daemon received.
    pub const PACKET: u8 = 1;
    /// Stores the scheduler's next choice in [`super::Scan::best`].
    pub const PREDICT: u8 = 2;
    pub const INSERT: u8 = 3;
    /// Gives the entry a new word if its current word equals [`super::Scan::load`].
    pub const REPLACE: u8 = 4;
    /// Removes the entry if it still has the given word.
    pub const REMOVE: u8 = 5;
    /// Removes the entry, here and on the other directors, if it still refers to the given server.
    pub const FINISH: u8 = 6;
    /// Expires, extends or re-announces the entry, whichever is due.
    pub const SWEEP: u8 = 7;
}

/// Values of [`Work::verdict`], and return values of the program's functions.
pub(crate) mod verdict {
    pub const DONE: u8 = 0;
    pub const PASS: u8 = 1;
    pub const DROP: u8 = 2;
    pub const REJECT: u8 = 3;
    /// The request lost a race with another processor.
    pub const RETRY: u8 = 4;
    /// The entry in [`super::Work::flow`] has expired: the daemon removes it and repeats the request.
    pub const EXPIRED: u8 = 5;
    /// A new connection replaces the entry in [`super::Work::flow`]: the daemon removes it with a `FINISH` request and repeats
    /// the request.
    pub const REPLACED: u8 = 6;
}

/// The bits of [`Link::flags`].
pub(crate) mod link {
    /// XDP can send a frame back out of this interface if the frame arrived on it.
    pub const CAN_XDP_TX: u16 = 1;
    /// The interface transmits frames that XDP redirects to it.
    pub const CAN_REDIRECT_TO: u16 = 2;
}

/// The bits of [`Plan::flags`].
pub(crate) mod plan {
    pub const FALLBACK: u16 = 1;
    pub const PORT: u16 = 2;
    pub const THIRD: u16 = 4;
    pub const ONE_PACKET: u16 = 8;
    pub const PERSISTENT: u16 = 16;
}

/// Number of low bits that [`Entry::next_sync_at`] drops from a time.
pub(crate) const SYNC_TIME_SHIFT: u64 = 8;
/// The time by which a template is extended if it still has connections when it expires.
pub(crate) const TEMPLATE_EXTENSION_MS: u64 = 60_000;
/// For lblc and lblcr: a destination that is unused for this long is forgotten. A server set that is unchanged for this long loses one
/// server.
pub(crate) const LBLC_EXPIRY_MS: u64 = 24 * 3600 * 1000;

record! {
    /// A connection tuple. The IPv4 map stores only the start of this struct.
    #[repr(align(8))]
    struct Key {
        ports: [u16; 2],
        kind: u32,
        /// The source address, immediately followed by the destination address.
        addresses: [u32; 8],
    }

    /// A connection or a template. The IPv4 map stores only the start of this struct.
    struct Entry {
        word: u64,
        /// For a template, its serial. For a connection, the serial of the template that it references, or 0.
        serial: u32,
        /// When to announce the entry to other directors again, if it has been extended.
        next_sync_at: u32,
        method: u8,
        /// Nonzero if a newer connection has the same reply tuple.
        is_displaced: u8,
        /// The source port for full NAT, or the destination port for GUE.
        port: u16,
        /// The source address for full NAT.
        local: [u32; 4],
        spare: [u32; 3],
    }

    /// The record that is stored under a connection's reply tuple, in place of an `Entry`. It holds the connection's key.
    struct Reply {
        word: u64,
        key: Key,
    }

    /// A copy of an entry, with its key and the current time in ms.
    struct Flow {
        key: Key,
        entry: Entry,
        now: u64,
    }

    /// A scheduler's working state. Before and after scheduling, it is scratch space for TCP options and similar data.
    struct Scan {
        /// The load of the best server so far.
        load: u64,
        weight: u64,
        best: u32,
        best_index: u32,
        /// The next list index to examine.
        next_index: u32,
        /// The minimum weight, or the offset for a hash scheduler.
        level: u32,
        /// A server to skip.
        skipped_server: u32,
        hashed: u32,
        first_bucket: u32,
        bucket: u32,
    }

    /// The context that the program's functions operate on.
    struct Work {
        flow: Flow,
        bytes: u32,
        mark: u32,
        /// The service's row, plus 1.
        service: u32,
        flags: u8,
        is_outbound: u8,
        /// The request type, or 0 when forwarding a frame.
        request: u8,
        verdict: u8,
        scan: Scan,
    }

    /// The key of a service. For a firewall mark service, the mark replaces the address and the protocol is 0.
    struct ServiceName {
        address: [u32; 4],
        port: u16,
        protocol: u8,
        is_inet6: u8,
    }

    /// A list of server rows.
    struct ServerList {
        count: u64,
        slots: [u16; SERVERS_MAX],
    }

    /// An immutable description of a service and its servers.
    struct Plan {
        name: ServiceName,
        scheduler: u16,
        flags: u16,
        timeout_ms: u64,
        mask: [u32; 4],
        /// The weight step for wrr.
        step: u32,
        /// The first weight level for wrr, or 0 if no server has a weight.
        first_level: u32,
        /// Number of buckets in `order`.
        buckets: u32,
        local_count: u32,
        locals: [[u32; 4]; lvs_core::model::LOCAL_ADDRESSES_MAX],
        list: ServerList,
        /// The low 8 bits of each bucket's index in `list`.
        order: [u8; HASH_BUCKETS_MAX],
        /// The high 2 bits of each bucket's index in `list`, packed four to a byte. With 16-bit indexes, a plan would exceed 8 KiB and
        /// take twice the memory.
        order_high: [u8; HASH_BUCKETS_MAX / 4],
    }

    /// Counters, in the order of [`lvs_core::model::Counters`].
    struct TrafficCounters {
        connections: u64,
        packets: [u64; 2],
        bytes: [u64; 2],
    }

    /// The mutable state of a service.
    struct ServiceRow {
        /// The key of the service's plan, or 0 if the row is unused.
        plan: u64,
        /// For rr and wrr: the number of servers already passed (high 32 bits) and the weight level (low 32 bits).
        cursor: u64,
        /// The ID under which lblc and lblcr store the service's destinations.
        lblc_id: u64,
        /// The counters of removed servers at the time of their removal.
        carried: TrafficCounters,
    }

    /// The next hop. All zeros if only the kernel can determine it.
    #[repr(align(8))]
    struct Hop {
        mac: [u16; 3],
        /// The row of the interface.
        link: u16,
    }

    /// A real server. The fields that every packet reads have their own cache line.
    struct ServerRow {
        /// The service's row plus 1, or 0 if the server has been removed.
        service: u64,
        hop: u64,
        mtu: u64,
        address: [u32; 4],
        port: u16,
        is_inet6: u16,
        /// Nonzero if the row holds, or once held, a server.
        is_taken: u32,
        /// [`Entry::method`] in the low 8 bits, and [`Entry::port`] above them.
        method: u64,
        weight: u64,
        /// Active connections in the high 32 bits, inactive connections in the low 32 bits.
        load: u64,
        templates: u64,
        is_overloaded: u64,
        upper: u64,
        /// The server stops being overloaded when it has fewer connections than this.
        overload_clear_threshold: u64,
        /// The index of the current element of `sources`, plus 1.
        source: u64,
        /// The director's source address for reaching the server. There are two elements, so that the daemon can write the unused
        /// one and then switch to it.
        sources: [[u32; 4]; 2],
        lower: u64,
        /// The last nonzero weight, for mh.
        last_weight: u64,
        /// The sum of the counter stripes when the server's counters were last zeroed.
        zeroed: TrafficCounters,
        name: ServiceName,
        spare: [u32; 9],
    }

    /// An interface.
    #[repr(align(8))]
    struct Link {
        mac: [u16; 3],
        flags: u16,
        /// The interface index, or 0 if the row is unused.
        index: u64,
    }

    /// The key of a route. The IPv4 trie stores only the start of this struct.
    struct Prefix {
        length: u32,
        address: [u32; 4],
    }

    /// A route to clients.
    struct Route {
        hop: u64,
        mtu: u32,
        /// Nonzero if a packet has used the route since the daemon last checked.
        is_used: u32,
    }

    /// The key of a destination for lblc and lblcr.
    struct LblcKey {
        lblc_id: u64,
        address: [u32; 4],
    }

    /// The servers of a destination, oldest first.
    struct ServerSet {
        used: u64,
        changed: u64,
        list: ServerList,
    }

    /// Counts the runs of packet programs on one processor. Each processor's row has its own cache line.
    struct Readers {
        /// Finished runs in the high 32 bits, current ones in the low 32 bits.
        runs: u64,
        padding: [u64; 7],
    }

    /// Global state.
    struct GlobalState {
        version: u64,
        capacity: u64,
        /// To get the time in ms, a program divides the kernel's coarse time in ns by this value, and adds `clock_offset_ms`.
        clock_divisor: u64,
        clock_offset_ms: u64,
        is_change_tracking_on: u64,
        /// The daemon is deleting elements, so packet programs must not insert any; see [`crate::bpf::reclaim`].
        is_reclaiming: u64,
        /// Number of firewall mark services in each address family.
        marks: [u64; 2],
        /// Timeouts in ms, indexed by state.
        timeouts: [u64; 16],
        /// The state transition table. The index is the packet's TCP flags, plus 32 for a client's packet if the director also sees
        /// the replies, or plus 64 for a reply. Each element has four bits per old state, which hold the next state.
        transitions: [u64; 96],
        /// An all-zero set.
        empty_set: ServerSet,
        entries: u64,
        serials: u64,
        dropped_full: u64,
        /// Nonzero if a change was lost because the ring buffer was full.
        has_overflowed: u64,
        /// The row, plus 1, of the last server for which full NAT found no source.
        source_exhausted_row: u64,
        /// The most recently assigned plan key.
        plans: u64,
    }
}

const _: () = assert!(SERVERS_MAX <= 1 << 10 && size_of::<Plan>() < 8000);
const _: () = assert!(size_of::<ServerRow>() == 256 && size_of::<Reply>() == size_of::<Entry>());
