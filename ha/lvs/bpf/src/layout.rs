//! What stands in the maps. Addresses and ports are as in a packet; an address of IPv4 is the first of four words.
//!
//! The daemon changes what programs read one `u64` at a time, or makes it anew and then changes the `u64` that names it.

use lvs_model::SERVERS_MAX;

use crate::asm::record;

/// Of all in this file. Maps with another one are not taken over.
pub(crate) const VERSION: u64 = 2;

/// Rows for servers, and for removed ones that still have connections.
pub(crate) const SLOTS: usize = 3 << 14;
/// Rows for interfaces: each has the one that the last bits of its index say.
pub(crate) const LINKS: usize = 4096;
/// Requests that one run of the control program takes.
pub(crate) const DESK: usize = 1024;
/// Buckets of an order, at most.
pub(crate) const ORDER: usize = 4096;
/// No server.
pub(crate) const NOBODY: u32 = 0xffff;

/// All of an entry that changes, so that one exchange changes it, and whoever wins that exchange corrects the server's counts:
///
/// ```text
///   63                      24 23           8 7     4 3     0
///   │ when it expires, in ms  │ server's row │ flags │ state │
/// ```
pub(crate) mod word {
    /// It is no connection, but a [`super::Reply`].
    pub const REPLY: u64 = 0;
    /// It is being removed.
    pub const DEAD: u64 = 1;
    pub const STATE: u64 = 15;
    pub const ADOPTED: u64 = 1 << 4;
    /// Other directors should know of it.
    pub const SHARED: u64 = 1 << 5;
    /// It lasts longer than they were told.
    pub const PROLONGED: u64 = 1 << 6;
    /// It ends with the packet that it was made for.
    pub const ONCE: u64 = 1 << 7;
    pub const SLOT_AT: u64 = 8;
    pub const SLOT: u64 = 0xffff << SLOT_AT;
    pub const EXPIRY_AT: u64 = 24;
}

/// [`Key::kind`], beside the protocol's number.
pub(crate) mod kind {
    pub const PROTOCOL: u32 = 0xff;
    pub const TEMPLATE: u32 = 1 << 8;
    /// The ports are the serial of a template, and the word counts the connections that keep it.
    pub const USERS: u32 = 1 << 9;
    pub const INET6: u32 = 1 << 10;
}

/// [`Entry::way`]: those that translate come first, those that only the daemon can do last.
pub(crate) mod way {
    pub const NAT: u8 = 0;
    pub const FULL_NAT: u8 = 1;
    pub const ROUTE: u8 = 2;
    pub const IPIP: u8 = 3;
    pub const GRE: u8 = 4;
    pub const GUE: u8 = 5;
    pub const GRE_SUMMED: u8 = 6;
    pub const GUE_SUMMED: u8 = 7;
    pub const GUE_REMOTE: u8 = 8;
}

/// [`Work::request`]
pub(crate) mod request {
    /// A packet that came to the daemon.
    pub const PACKET: u8 = 1;
    /// The scheduler's next choice, into [`super::Scan::best`].
    pub const PREDICT: u8 = 2;
    pub const INSERT: u8 = 3;
    /// Gives the entry a new word, if it has the one in [`super::Scan::load`].
    pub const REPLACE: u8 = 4;
    /// Removes it, if it has this word.
    pub const REMOVE: u8 = 5;
    /// Removes it here and at the other directors, if it has this server.
    pub const FINISH: u8 = 6;
    /// Does what its time asks for.
    pub const SWEEP: u8 = 7;
}

/// [`Work::verdict`], and what functions answer.
pub(crate) mod verdict {
    pub const DONE: u8 = 0;
    pub const PASS: u8 = 1;
    pub const DROP: u8 = 2;
    pub const REFUSE: u8 = 3;
    /// Another processor was faster.
    pub const AGAIN: u8 = 4;
    /// The entry in [`super::Work::flow`] has expired: the daemon removes it and repeats the request.
    pub const EXPIRED: u8 = 5;
    /// A new connection replaces that entry: the daemon finishes it and repeats the request.
    pub const REPLACED: u8 = 6;
}

/// [`Link::flags`]
pub(crate) mod link {
    /// It sends back what came by it, at XDP.
    pub const RETURNS: u16 = 1;
    /// It sends what XDP redirects to it.
    pub const SENDS: u16 = 2;
}

/// [`Plan::flags`]
pub(crate) mod plan {
    pub const FALLBACK: u16 = 1;
    pub const PORT: u16 = 2;
    pub const THIRD: u16 = 4;
    pub const ONE_PACKET: u16 = 8;
    pub const PERSISTENT: u16 = 16;
}

/// [`Entry::tell_at`] leaves out so many bits of a time.
pub(crate) const TELL_SHIFT: u64 = 8;
/// A template that still has connections when its time is over gets so much more.
pub(crate) const HELD_MS: u64 = 60_000;
/// Of lblc and lblcr: a destination that was not asked for is forgotten after it, and a set that did not change loses a server.
pub(crate) const DAY_MS: u64 = 24 * 3600 * 1000;

record! {
    /// A tuple. The map of IPv4 has only its beginning.
    #[repr(align(8))]
    struct Key {
        ports: [u16; 2],
        kind: u32,
        /// The source, and right behind it the destination.
        addresses: [u32; 8],
    }

    /// A connection or a template. The map of IPv4 has only its beginning.
    struct Entry {
        word: u64,
        /// Of a template; of a connection that of the template which it keeps, or 0.
        serial: u32,
        /// When other directors hear of it again, if it is prolonged.
        tell_at: u32,
        way: u8,
        /// Its replies look like those of a newer one.
        is_displaced: u8,
        /// The source port of full NAT, or the destination port of GUE.
        port: u16,
        /// The source of full NAT.
        local: [u32; 4],
        spare: [u32; 3],
    }

    /// What stands in an entry's place under the tuple of a connection's replies.
    struct Reply {
        word: u64,
        key: Key,
    }

    /// A copy of an entry.
    struct Flow {
        key: Key,
        entry: Entry,
        now: u64,
    }

    /// Where a scheduler stands. Before and after it, room for the options of TCP and the like.
    struct Scan {
        /// Of the best so far.
        load: u64,
        weight: u64,
        best: u32,
        best_place: u32,
        /// The next to be looked at.
        place: u32,
        /// The least weight; of a hash, the offset.
        level: u32,
        /// A server that does not count.
        left_out: u32,
        hashed: u32,
        first_bucket: u32,
        bucket: u32,
    }

    /// What the functions of the program work on.
    struct Work {
        flow: Flow,
        bytes: u32,
        mark: u32,
        /// The service's row, plus 1.
        service: u32,
        flags: u8,
        is_outbound: u8,
        /// 0: a frame.
        request: u8,
        verdict: u8,
        scan: Scan,
    }

    /// The key of a service. A mark stands for the address, with protocol 0.
    struct Name {
        address: [u32; 4],
        port: u16,
        protocol: u8,
        is_inet6: u8,
    }

    /// Rows of servers.
    struct List {
        count: u64,
        slots: [u16; SERVERS_MAX],
    }

    /// A service with its servers. It is never changed.
    struct Plan {
        name: Name,
        scheduler: u16,
        flags: u16,
        timeout_ms: u64,
        mask: [u32; 4],
        /// Of wrr.
        step: u32,
        top: u32,
        /// Of `order`.
        buckets: u32,
        local_count: u32,
        locals: [[u32; 4]; lvs_model::LOCAL_ADDRESSES_MAX],
        list: List,
        /// The low 8 bits of each bucket's index in `list`.
        order: [u8; ORDER],
        /// The high 2 bits, four buckets per byte. A plan with 16-bit indexes would exceed 8 KiB and take twice the memory.
        order_high: [u8; ORDER / 4],
    }

    /// In the order of [`lvs_model::Counters`].
    struct Tally {
        connections: u64,
        packets: [u64; 2],
        bytes: [u64; 2],
    }

    /// What changes of a service.
    struct ServiceRow {
        /// The key of its plan; 0: there is no service.
        plan: u64,
        /// Of rr and wrr: the servers that are passed, above 32 bits of the level.
        cursor: u64,
        /// Under which lblc and lblcr remember.
        memory: u64,
        /// What servers had counted when they were removed.
        carried: Tally,
    }

    /// The next machine; all zeros where only the kernel knows it.
    #[repr(align(8))]
    struct Hop {
        mac: [u16; 3],
        /// The row of the interface.
        link: u16,
    }

    /// A server. What each packet reads has a line of the cache of its own.
    struct ServerRow {
        /// Its service's row plus 1; 0: it is removed.
        service: u64,
        hop: u64,
        mtu: u64,
        address: [u32; 4],
        port: u16,
        is_inet6: u16,
        /// The row has a server, or had one.
        is_taken: u32,
        /// [`Entry::way`], and [`Entry::port`] above its 8 bits.
        way: u64,
        weight: u64,
        /// Its active connections, above 32 bits of the others.
        load: u64,
        templates: u64,
        is_overloaded: u64,
        upper: u64,
        /// Below so many it is not overloaded any more.
        relief: u64,
        /// Which of `sources` counts, plus 1.
        source: u64,
        /// The director's address towards it.
        sources: [[u32; 4]; 2],
        lower: u64,
        /// The last one other than 0, for mh.
        last_weight: u64,
        /// What the stripes had when its counters were 0.
        zeroed: Tally,
        name: Name,
        spare: [u32; 9],
    }

    /// An interface.
    #[repr(align(8))]
    struct Link {
        mac: [u16; 3],
        flags: u16,
        /// 0: there is none.
        index: u64,
    }

    /// The key of a route. The trie of IPv4 has only its beginning.
    struct Prefix {
        length: u32,
        address: [u32; 4],
    }

    /// The way to clients.
    struct Route {
        hop: u64,
        mtu: u32,
        /// A packet took it since the daemon has looked.
        is_used: u32,
    }

    /// A destination of lblc and lblcr.
    struct Place {
        memory: u64,
        address: [u32; 4],
    }

    /// Its servers, the oldest first.
    struct Set {
        used: u64,
        changed: u64,
        list: List,
    }

    /// The runs of packet programs on one processor, in a cache line of their own.
    struct Readers {
        /// Finished runs in the high 32 bits, current ones in the low 32 bits.
        runs: u64,
        padding: [u64; 7],
    }

    /// What there is once.
    struct Board {
        version: u64,
        room: u64,
        /// The time in ms is the kernel's coarse one in ns by this, plus `ahead`.
        divisor: u64,
        ahead: u64,
        is_watched: u64,
        /// The daemon is deleting elements, so packet programs must not insert any; see [`crate::reclaim`].
        is_reclaiming: u64,
        /// Services by mark, of each family.
        marks: [u64; 2],
        /// In ms, by state.
        timeouts: [u64; 16],
        /// By flags, plus 32 where replies are seen, or 64 for a reply: the next state, in four bits for each old one.
        steps: [u64; 96],
        /// Zeros.
        blank: Set,
        entries: u64,
        serials: u64,
        dropped_full: u64,
        /// The ring had no room for a change.
        has_overflowed: u64,
        /// The last server for which full NAT found no source, plus 1.
        sourceless: u64,
        /// The last key of a plan.
        plans: u64,
    }
}

const _: () = assert!(SERVERS_MAX <= 1 << 10 && size_of::<Plan>() < 8000);
const _: () = assert!(size_of::<ServerRow>() == 256 && size_of::<Reply>() == size_of::<Entry>());
