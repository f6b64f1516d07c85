//! The maps of one table, either newly created or taken over from an attached program.

use std::io;
use std::marker::PhantomData;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::atomic::{AtomicU64, Ordering, fence};

use lvs_core::model::{Family, SERVICES_MAX};
use rustix::param::page_size;
use zerocopy::{FromBytes, Immutable, IntoBytes};

use crate::bpf::asm::{MemOperand, R0};
use crate::bpf::layout::{
    Flow, GlobalState, LAYOUT_VERSION, LINK_ROWS, LblcKey, Link, Plan, Readers, Route, SERVER_ROWS,
    ServerRow, ServerSet, ServiceName, ServiceRow, TrafficCounters,
};
use crate::bpf::sys::{Map, MapDefinition, MappedMemory, Program};

pub(crate) const FAMILIES: [Family; 2] = [Family::Inet, Family::Inet6];
/// Maximum number of per-processor counter stripes.
pub(crate) const STRIPES_MAX: usize = 16;
/// The maximum number of processors that Linux supports.
const PROCESSORS_MAX: usize = 8192;
/// Maximum number of replaced plans that a program may still be reading.
pub(crate) const OLD_PLANS_MAX: usize = 512;
/// Maximum number of lblc and lblcr sets across all services.
pub(crate) const SETS_MAX: u32 = 24_576;
/// Maximum number of routes and neighbours per address family.
pub(crate) const PREFIXES_MAX: u32 = 65_536;
/// The size of the change ring, which is enough for about 80,000 changes.
const CHANGE_RING_BYTES: u32 = 8 << 20;
/// Number of extra records in a connection map. They are needed because several processors may concurrently find space for one more
/// connection, and each of them then inserts a connection.
const SPARE_RECORDS: u32 = 4096;

/// Base operands for selecting a field in [`MappedArray::word`], as in `SERVER.weight()`.
pub(crate) const GLOBAL_STATE: MemOperand<GlobalState> = R0.to();
pub(crate) const READERS: MemOperand<Readers> = R0.to();
pub(crate) const SERVER: MemOperand<ServerRow> = R0.to();
pub(crate) const SERVICE: MemOperand<ServiceRow> = R0.to();

/// Number of 32-bit words in an address.
pub(crate) fn address_words(family: Family) -> usize {
    if family == Family::Inet { 1 } else { 4 }
}

pub(crate) fn key_bytes(family: Family) -> usize {
    8 + 8 * address_words(family)
}

pub(crate) fn entry_bytes(family: Family) -> usize {
    8 + key_bytes(family)
}

/// An array map that is mapped into the daemon's memory.
pub(crate) struct MappedArray<T> {
    pub map: Map,
    memory: MappedMemory,
    of: PhantomData<T>,
}

impl<T: FromBytes + IntoBytes + Immutable> MappedArray<T> {
    fn new(map: Map) -> io::Result<MappedArray<T>> {
        let bytes = map.definition().entries as usize * size_of::<T>();
        Ok(MappedArray {
            memory: map.mmap(0, bytes.next_multiple_of(page_size()), true)?,
            map,
            of: PhantomData,
        })
    }

    fn words_from(&self, row: usize, offset: usize) -> &[AtomicU64] {
        &self.memory.words()[(row * size_of::<T>() + offset) / 8..]
    }

    pub fn word(&self, row: usize, field: MemOperand<u64>) -> &AtomicU64 {
        &self.words_from(row, field.offset())[0]
    }

    pub fn load(&self, row: usize, field: MemOperand<u64>) -> u64 {
        self.word(row, field).load(Acquire)
    }

    pub fn store(&self, row: usize, field: MemOperand<u64>, value: u64) {
        self.word(row, field).store(value, Release);
    }

    pub fn get(&self, row: usize) -> T {
        read(self.words_from(row, 0))
    }

    /// Writes `value` one word at a time.
    pub fn write_field<U: IntoBytes + Immutable>(&self, row: usize, part: MemOperand<U>, value: &U) {
        write(self.words_from(row, part.offset()), value);
    }
}

pub(crate) fn read<'a, T: FromBytes + IntoBytes>(words: impl IntoIterator<Item = &'a AtomicU64>) -> T {
    let mut value = T::new_zeroed();
    for (bytes, word) in value.as_mut_bytes().chunks_exact_mut(8).zip(words) {
        bytes.copy_from_slice(&word.load(Ordering::Relaxed).to_ne_bytes());
    }
    value
}

pub(crate) fn write<T: IntoBytes + Immutable>(words: &[AtomicU64], value: &T) {
    for (bytes, word) in value.as_bytes().as_chunks().0.iter().zip(words) {
        word.store(u64::from_ne_bytes(*bytes), Release);
    }
}

/// Builds a `T` from `bytes`, padded with zeros.
pub(crate) fn padded<T: FromBytes + IntoBytes>(bytes: &[u8]) -> T {
    let mut value = T::new_zeroed();
    value.as_mut_bytes()[..bytes.len()].copy_from_slice(bytes);
    value
}

pub(crate) struct Maps {
    pub global_state: MappedArray<GlobalState>,
    pub services: MappedArray<ServiceRow>,
    pub servers: MappedArray<ServerRow>,
    /// [`SERVER_ROWS`] rows for each stripe.
    pub server_counters: MappedArray<TrafficCounters>,
    pub links: MappedArray<Link>,
    /// One row for each processor.
    pub readers: MappedArray<Readers>,
    /// Connections, their reply records, templates and their reference counts.
    pub flows: [Map; 2],
    pub routes: [Map; 2],
    /// Maps a service's [`ServiceName`] to its row plus 1.
    pub names: Map,
    pub plans: Map,
    pub sets: Map,
    /// A ring buffer of [`Flow`]s to announce to other directors.
    pub change_ring: Map,
    /// The ring buffer's consumer page, and its producer page followed by the data.
    ring: [MappedMemory; 2],
    pub stripes: usize,
    /// No two processors share a stripe.
    pub has_per_cpu_stripes: bool,
}

fn permission_hint(e: &io::Error) -> &'static str {
    if e.kind() == io::ErrorKind::PermissionDenied {
        " (requires CAP_BPF, CAP_PERFMON and CAP_NET_ADMIN)"
    } else {
        ""
    }
}

/// The highest possible processor number, plus 1.
fn processors() -> Option<usize> {
    let possible = std::fs::read_to_string("/sys/devices/system/cpu/possible").ok()?;
    Some(possible.trim().rsplit(['-', ',']).next()?.parse::<usize>().ok()? + 1)
}

impl Maps {
    fn of(capacity: u32, get: impl Fn(MapDefinition) -> io::Result<Map>) -> io::Result<Maps> {
        let map = |name: &str, kind, [key_bytes, value_bytes]: [usize; 2], entries, flags| {
            let key_bytes = key_bytes as u32;
            let value_bytes = value_bytes as u32;
            get(MapDefinition {
                name: format!("plinth_{name}"),
                kind,
                key_bytes,
                value_bytes,
                entries,
                flags,
            })
        };

        let array = |name, bytes, rows: usize| {
            map(name, MapDefinition::ARRAY, [4, bytes], rows as u32, MapDefinition::MMAPABLE)
        };
        let hash =
            |name, sizes, entries| map(name, MapDefinition::HASH, sizes, entries, MapDefinition::NO_PREALLOC);

        // A connection also needs a reply record, and a template needs a reference count. The spare records are omitted if they
        // would double the number of buckets.
        let records = (2 * capacity + SPARE_RECORDS).min((2 * capacity).next_power_of_two());

        // Preallocation halves the time to create a connection. The IPv6 map is not preallocated, because it would take twice as much
        // memory, which would often go unused.
        let flows = |name, family| {
            let flags = if family == Family::Inet { 0 } else { MapDefinition::NO_PREALLOC };
            map(name, MapDefinition::HASH, [key_bytes(family), entry_bytes(family)], records, flags)
        };

        let routes = |name, family| {
            map(
                name,
                MapDefinition::TRIE,
                [4 + 4 * address_words(family), size_of::<Route>()],
                PREFIXES_MAX,
                MapDefinition::NO_PREALLOC,
            )
        };

        let processors = processors().unwrap_or(usize::MAX);
        let stripes = processors.min(STRIPES_MAX);
        let change_ring = map("news", MapDefinition::RING, [0, 0], CHANGE_RING_BYTES, 0)?;
        let page = page_size();

        Ok(Maps {
            global_state: MappedArray::new(array("board", size_of::<GlobalState>(), 1)?)?,
            services: MappedArray::new(array("services", size_of::<ServiceRow>(), SERVICES_MAX)?)?,
            servers: MappedArray::new(array("servers", size_of::<ServerRow>(), SERVER_ROWS)?)?,
            server_counters: MappedArray::new(array(
                "tallies",
                size_of::<TrafficCounters>(),
                stripes * SERVER_ROWS,
            )?)?,
            links: MappedArray::new(array("links", size_of::<Link>(), LINK_ROWS)?)?,
            readers: MappedArray::new(array(
                "readers",
                size_of::<Readers>(),
                processors.min(PROCESSORS_MAX),
            )?)?,
            flows: [flows("flows4", Family::Inet)?, flows("flows6", Family::Inet6)?],
            routes: [routes("routes4", Family::Inet)?, routes("routes6", Family::Inet6)?],
            names: hash("names", [size_of::<ServiceName>(), 4], SERVICES_MAX as u32)?,
            plans: hash("plans", [4, size_of::<Plan>()], (SERVICES_MAX + OLD_PLANS_MAX + 1) as u32)?,
            sets: hash("sets", [size_of::<LblcKey>(), size_of::<ServerSet>()], SETS_MAX)?,
            ring: [
                change_ring.mmap(0, page, true)?,
                change_ring.mmap(page, page + CHANGE_RING_BYTES as usize, false)?,
            ],
            change_ring,
            stripes,
            has_per_cpu_stripes: processors <= STRIPES_MAX,
        })
    }

    /// Creates empty maps.
    pub fn new(capacity: u32) -> io::Result<Maps> {
        let maps = Maps::of(capacity, |definition| {
            let name = definition.name.clone();
            Map::create(definition).map_err(|e| {
                io::Error::new(e.kind(), format!("cannot create BPF map {name}: {e}{}", permission_hint(&e)))
            })
        })?;

        maps.global_state.store(0, GLOBAL_STATE.version(), LAYOUT_VERSION);
        maps.global_state.store(0, GLOBAL_STATE.capacity(), capacity.into());
        Ok(maps)
    }

    /// Opens the maps of `program`. An error explains why they are incompatible.
    pub fn of_program(program: &Program, capacity: u32) -> io::Result<Maps> {
        let incompatible = |reason: &str| io::Error::other(reason.to_owned());
        let maps = Maps::of(capacity, |definition| {
            let mut all = program.maps.iter().filter_map(|id| Map::by_id(*id).ok());
            match all.find(|map| map.definition().name == definition.name) {
                Some(map) if *map.definition() == definition => Ok(map),
                Some(map)
                    if MapDefinition { entries: definition.entries, ..map.definition().clone() }
                        == definition =>
                {
                    Err(incompatible("the map sizes differ"))
                }
                _ => Err(incompatible("the map layout differs")),
            }
        })?;

        if maps.global_state.load(0, GLOBAL_STATE.version()) == LAYOUT_VERSION {
            Ok(maps)
        } else {
            Err(incompatible("the map layout differs"))
        }
    }

    pub fn all(&self) -> impl Iterator<Item = &Map> {
        let rows = [
            &self.global_state.map,
            &self.services.map,
            &self.servers.map,
            &self.server_counters.map,
            &self.links.map,
        ];
        rows.into_iter().chain(&self.flows).chain(&self.routes).chain([
            &self.readers.map,
            &self.names,
            &self.plans,
            &self.sets,
            &self.change_ring,
        ])
    }

    /// The memory that the maps use while they are empty.
    pub fn fixed_bytes(&self) -> u64 {
        const BUCKET_BYTES: u64 = 16;
        const RECORD_BYTES: u64 = 48;

        let bytes = |definition: &MapDefinition| match definition.kind {
            MapDefinition::ARRAY => u64::from(definition.entries) * u64::from(definition.value_bytes),
            MapDefinition::HASH if definition.flags == 0 => {
                let each = RECORD_BYTES + u64::from(definition.key_bytes + definition.value_bytes);
                u64::from(definition.entries).next_power_of_two() * BUCKET_BYTES
                    + u64::from(definition.entries) * each
            }
            MapDefinition::HASH => u64::from(definition.entries).next_power_of_two() * BUCKET_BYTES,
            MapDefinition::RING => definition.entries.into(),
            _ => 0,
        };

        self.all().map(|map| bytes(map.definition())).sum()
    }

    pub fn drain_change_ring(&self) -> Vec<Flow> {
        const IS_BUSY: u32 = 1 << 31;

        let consumer = &self.ring[0].words()[0];
        let producer = self.ring[1].words();
        let data = &producer[page_size() / 8..];
        let mut at = consumer.load(Acquire);
        let end = producer[0].load(Ordering::Relaxed);
        let mut changes = Vec::new();

        while at < end {
            fence(Acquire);
            let first = (at / 8) as usize % data.len();
            if read::<[u32; 2]>([&data[first]])[0] & IS_BUSY != 0 {
                break;
            }

            fence(Acquire);
            changes.push(read(data[first + 1..].iter().chain(data)));
            at += 8 + size_of::<Flow>() as u64;
        }

        consumer.store(at, Release);
        changes
    }
}
