//! Wrappers for bpf(2) and the other system calls that have no safe API.

#![allow(unsafe_code)]

use std::ffi::c_void;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::ptr::NonNull;
use std::sync::atomic::AtomicU64;

use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};
use zerocopy::{FromBytes, Immutable, IntoBytes};

use crate::bpf::bytecode::Bytecode;

const MAP_CREATE: u32 = 0;
const MAP_LOOKUP_ELEM: u32 = 1;
const MAP_UPDATE_ELEM: u32 = 2;
const MAP_DELETE_ELEM: u32 = 3;
const MAP_GET_NEXT_KEY: u32 = 4;
const PROG_LOAD: u32 = 5;
const PROG_TEST_RUN: u32 = 10;
const PROG_GET_FD_BY_ID: u32 = 13;
const MAP_GET_FD_BY_ID: u32 = 14;
const OBJ_GET_INFO_BY_FD: u32 = 15;
const BTF_LOAD: u32 = 18;
const MAP_LOOKUP_BATCH: u32 = 24;
const PROG_BIND_MAP: u32 = 35;

/// The kernel's limit on maps per program.
const MAPS_MAX: usize = 64;
const LOG_BYTES: usize = 16 << 20;
/// Number of lines from the end of the verifier's log that are included in an error.
const LOG_LINES: usize = 30;
/// Maximum number of load attempts. The verifier aborts when a signal arrives.
const LOAD_ATTEMPTS_MAX: usize = 5;

/// A `union bpf_attr` or an object's info struct: a zeroed buffer with fields at their offsets.
struct BpfAttr([u64; 16]);

impl BpfAttr {
    fn new() -> BpfAttr {
        BpfAttr([0; 16])
    }

    fn with(mut self, at: usize, value: &(impl IntoBytes + Immutable + ?Sized)) -> BpfAttr {
        self.0.as_mut_bytes()[at..at + size_of_val(value)].copy_from_slice(value.as_bytes());
        self
    }

    fn pointer<T>(self, at: usize, pointer: *const T) -> BpfAttr {
        self.with(at, &(pointer.expose_provenance() as u64))
    }

    fn name(self, at: usize, name: &str) -> BpfAttr {
        self.with(at, &name.as_bytes()[..name.len().min(15)])
    }

    fn u32(&self, at: usize) -> u32 {
        u32::read_from_prefix(&self.0.as_bytes()[at..]).map_or(0, |(value, _)| value)
    }

    fn text(&self, at: usize) -> String {
        self.0.as_bytes()[at..at + 16].iter().take_while(|b| **b != 0).map(|b| char::from(*b)).collect()
    }

    /// # Safety
    ///
    /// Each pointer in the attributes must be valid for as much memory as `command` reads or writes through it.
    unsafe fn call(&mut self, command: u32) -> io::Result<i32> {
        // SAFETY: the attributes are valid for this size, and the caller guarantees the pointers in them.
        let result =
            unsafe { libc::syscall(libc::SYS_bpf, command, self.0.as_mut_ptr(), size_of::<BpfAttr>()) };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result as i32) }
    }

    /// # Safety
    ///
    /// As for [`Self::call`]. In addition, `command` must return a new file descriptor.
    unsafe fn open(&mut self, command: u32) -> io::Result<OwnedFd> {
        // SAFETY: guaranteed by the caller, and the new descriptor has no other owner.
        unsafe { self.call(command).map(|fd| OwnedFd::from_raw_fd(fd)) }
    }

    /// # Safety
    ///
    /// As for [`Self::call`], for the pointers in `self`, which is the info struct to fill in.
    unsafe fn object_info(mut self, fd: &OwnedFd) -> io::Result<BpfAttr> {
        let attr = BpfAttr::new().with(0, &fd.as_raw_fd()).with(4, &(size_of::<BpfAttr>() as u32));
        // SAFETY: `self` has the declared size.
        unsafe { attr.pointer(8, self.0.as_mut_ptr()).call(OBJ_GET_INFO_BY_FD)? };
        Ok(self)
    }
}

/// Maps success to `true` and the error number `expected` to `false`.
fn tolerate_errno(expected: i32, result: io::Result<i32>) -> io::Result<bool> {
    match result {
        Err(e) if e.raw_os_error() == Some(expected) => Ok(false),
        result => result.map(|_| true),
    }
}

/// The definition of a map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MapDefinition {
    /// The map's name, at most 15 characters.
    pub name: String,
    /// `BPF_MAP_TYPE_*`
    pub kind: u32,
    /// The size of a key.
    pub key_bytes: u32,
    /// The size of a value.
    pub value_bytes: u32,
    /// The maximum number of entries.
    pub entries: u32,
    /// `BPF_F_*`
    pub flags: u32,
}

impl MapDefinition {
    /// `BPF_MAP_TYPE_HASH`
    pub const HASH: u32 = 1;
    /// `BPF_MAP_TYPE_ARRAY`
    pub const ARRAY: u32 = 2;
    /// `BPF_MAP_TYPE_LPM_TRIE`
    pub const TRIE: u32 = 11;
    /// `BPF_MAP_TYPE_RINGBUF`
    pub const RING: u32 = 27;
    /// Flag: memory for an entry is allocated on insertion.
    pub const NO_PREALLOC: u32 = 1;
    /// Flag: the map can be memory-mapped with [`Map::mmap`].
    pub const MMAPABLE: u32 = 1 << 10;
}

/// A BPF map in the kernel.
#[derive(Debug)]
pub struct Map {
    fd: OwnedFd,
    definition: MapDefinition,
}

impl Map {
    /// Creates a map.
    pub fn create(definition: MapDefinition) -> io::Result<Map> {
        let numbers = [
            definition.kind,
            definition.key_bytes,
            definition.value_bytes,
            definition.entries,
            definition.flags,
        ];

        // SAFETY: no pointers.
        let fd = unsafe { BpfAttr::new().with(0, &numbers).name(28, &definition.name).open(MAP_CREATE)? };
        Ok(Map { fd, definition })
    }

    /// Opens an existing map by its ID.
    pub fn by_id(id: u32) -> io::Result<Map> {
        // SAFETY: no pointers.
        let fd = unsafe { BpfAttr::new().with(0, &id).open(MAP_GET_FD_BY_ID)? };

        // SAFETY: no pointers.
        let info = unsafe { BpfAttr::new().object_info(&fd)? };
        let [kind, key_bytes, value_bytes, entries, flags] = [0, 8, 12, 16, 20].map(|at| info.u32(at));
        Ok(Map {
            fd,
            definition: MapDefinition { name: info.text(24), kind, key_bytes, value_bytes, entries, flags },
        })
    }

    /// The map's definition.
    pub fn definition(&self) -> &MapDefinition {
        &self.definition
    }

    /// The file descriptor, for use in a program's instructions.
    pub fn fd(&self) -> i32 {
        self.fd.as_raw_fd()
    }

    /// Returns attributes that refer to this map. Fails unless the kernel would access exactly `key_bytes` bytes for a key and
    /// `value_bytes` bytes for a value.
    fn attr(&self, key_bytes: usize, value_bytes: usize) -> io::Result<BpfAttr> {
        let MapDefinition { kind, name, .. } = &self.definition;
        let sizes = (self.definition.key_bytes as usize, self.definition.value_bytes as usize);
        if sizes != (key_bytes, value_bytes)
            || ![MapDefinition::HASH, MapDefinition::ARRAY, MapDefinition::TRIE].contains(kind)
        {
            return Err(io::Error::other(format!(
                "BPF map {name} has an unexpected type, key size or value size"
            )));
        }

        Ok(BpfAttr::new().with(0, &self.fd()))
    }

    /// Looks up `key` and fills in `value`. Returns whether the key exists.
    pub fn get(&self, key: &[u8], value: &mut [u8]) -> io::Result<bool> {
        let mut attr =
            self.attr(key.len(), value.len())?.pointer(8, key.as_ptr()).pointer(16, value.as_mut_ptr());
        // SAFETY: key and value have the map's sizes.
        tolerate_errno(libc::ENOENT, unsafe { attr.call(MAP_LOOKUP_ELEM) })
    }

    /// Inserts or replaces an entry.
    pub fn update(&self, key: &[u8], value: &[u8]) -> io::Result<()> {
        let mut attr =
            self.attr(key.len(), value.len())?.pointer(8, key.as_ptr()).pointer(16, value.as_ptr());
        // SAFETY: key and value have the map's sizes.
        unsafe { attr.call(MAP_UPDATE_ELEM) }.map(drop)
    }

    /// Deletes `key`, and returns whether it existed.
    pub fn delete(&self, key: &[u8]) -> io::Result<bool> {
        let mut attr = self.attr(key.len(), self.definition.value_bytes as usize)?.pointer(8, key.as_ptr());
        // SAFETY: the key has the map's size.
        tolerate_errno(libc::ENOENT, unsafe { attr.call(MAP_DELETE_ELEM) })
    }

    /// Lists all keys. The map must not change during the call.
    pub fn keys(&self) -> io::Result<Vec<Vec<u8>>> {
        let mut keys: Vec<Vec<u8>> = Vec::new();
        while keys.len() < self.definition.entries as usize {
            let mut next = vec![0; self.definition.key_bytes as usize];
            let last = keys.last().map_or(std::ptr::null(), Vec::as_ptr);
            let mut attr = BpfAttr::new().with(0, &self.fd()).pointer(8, last).pointer(16, next.as_mut_ptr());

            // SAFETY: both keys have the map's key size. On the first call the previous key is null, which is allowed.
            if !tolerate_errno(libc::ENOENT, unsafe { attr.call(MAP_GET_NEXT_KEY) })? {
                break;
            }

            keys.push(next);
        }

        Ok(keys)
    }

    /// Calls `each` for up to `count` entries of a hash map, starting at bucket `from`. Returns the bucket at which to continue.
    pub fn batch(
        &self,
        from: u32,
        count: u32,
        mut each: impl FnMut(&[u8], &[u8]),
    ) -> io::Result<Option<u32>> {
        if self.definition.kind != MapDefinition::HASH {
            return Err(io::ErrorKind::Unsupported.into());
        }

        let key_bytes = self.definition.key_bytes as usize;
        let value_bytes = self.definition.value_bytes as usize;
        let mut keys = vec![0; key_bytes * count as usize];
        let mut values = vec![0; value_bytes * count as usize];
        let mut next = 0u32;
        let attr = BpfAttr::new().pointer(0, &raw const from).pointer(8, &raw mut next);
        let attr = attr.pointer(16, keys.as_mut_ptr()).pointer(24, values.as_mut_ptr());
        let mut attr = attr.with(32, &count).with(36, &self.fd());

        // SAFETY: the buffers hold `count` keys and values of the map's sizes, and a hash map's cursor is a u32.
        let has_more = tolerate_errno(libc::ENOENT, unsafe { attr.call(MAP_LOOKUP_BATCH) })?;
        let entries = keys.chunks(key_bytes).zip(values.chunks(value_bytes));
        for (key, value) in entries.take(attr.u32(32) as usize) {
            each(key, value);
        }

        Ok(has_more.then_some(next))
    }

    /// Memory-maps `bytes` bytes of the map, starting at `offset`.
    pub fn mmap(&self, offset: usize, bytes: usize, is_writable: bool) -> io::Result<MappedMemory> {
        let protection = if is_writable { ProtFlags::READ | ProtFlags::WRITE } else { ProtFlags::READ };

        // SAFETY: this is a new mapping at an address that the kernel chooses. The kernel rejects a range beyond the map's end.
        let start = unsafe {
            mmap(std::ptr::null_mut(), bytes, protection, MapFlags::SHARED, &self.fd, offset as u64)?
        };
        Ok(MappedMemory { start: NonNull::new(start).ok_or(io::ErrorKind::OutOfMemory)?, bytes })
    }
}

/// Mapped memory that programs access concurrently.
#[derive(Debug)]
pub struct MappedMemory {
    start: NonNull<c_void>,
    bytes: usize,
}

// SAFETY: a mapping is not tied to a thread.
unsafe impl Send for MappedMemory {}

impl MappedMemory {
    /// The whole mapping. If it is read-only, only relaxed loads are allowed.
    pub fn words(&self) -> &[AtomicU64] {
        // SAFETY: the mapping is page-aligned and lives as long as `self`. Atomics permit concurrent changes.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr().cast(), self.bytes / 8) }
    }
}

impl Drop for MappedMemory {
    fn drop(&mut self) {
        // SAFETY: `self` owns the mapping, and nothing borrows it any more.
        let _ = unsafe { munmap(self.start.as_ptr(), self.bytes) };
    }
}

/// Where a program runs: `BPF_PROG_TYPE_*`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProgramType {
    /// As a tc classifier.
    Tc = 3,
    /// At XDP, in the driver.
    Xdp = 6,
}

/// A program that is loaded into the kernel.
#[derive(Debug)]
pub struct Program {
    fd: OwnedFd,
    /// The kernel's ID for the program.
    pub id: u32,
    /// The name under which it was loaded.
    pub name: String,
    /// The IDs of its maps.
    pub maps: Vec<u32>,
}

impl Program {
    /// Loads and verifies a program. An error ends with the last lines of the verifier's log.
    pub fn load(kind: ProgramType, name: &str, code: &Bytecode) -> io::Result<Program> {
        let Bytecode { insns, types, functions } = code;

        // SAFETY: `types` has the declared length.
        let types = unsafe {
            BpfAttr::new().pointer(0, types.as_ptr()).with(16, &(types.len() as u32)).open(BTF_LOAD)?
        };

        let attr = || {
            let attr = BpfAttr::new().with(0, &[kind as u32, insns.len() as u32]).pointer(8, insns.as_ptr());
            let attr = attr.with(72, &[types.as_raw_fd(), 8]).pointer(80, functions.as_ptr());
            attr.with(88, &(functions.len() as u32)).pointer(16, c"Apache-2.0".as_ptr()).name(48, name)
        };

        for _ in 0..LOAD_ATTEMPTS_MAX {
            // SAFETY: the instruction and function counts match their buffers, and the licence is NUL-terminated.
            match unsafe { attr().open(PROG_LOAD) } {
                Ok(fd) => return Program::of(fd),
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
                Err(_) => break,
            }
        }

        let mut log = vec![0u8; LOG_BYTES];

        // SAFETY: as above, and `log` has the declared length.
        let retried =
            unsafe { attr().with(24, &[1, LOG_BYTES as u32]).pointer(32, log.as_mut_ptr()).open(PROG_LOAD) };
        retried.and_then(Program::of).map_err(|e| {
            let log = String::from_utf8_lossy(log.split(|b| *b == 0).next().unwrap_or_default());
            let lines: Vec<&str> = log.lines().collect();
            let last: String =
                lines[lines.len().saturating_sub(LOG_LINES)..].iter().flat_map(|l| ["\n", l]).collect();

            io::Error::new(e.kind(), format!("the kernel rejected BPF program {name}: {e}{last}"))
        })
    }

    /// Opens a loaded program by its ID.
    pub fn by_id(id: u32) -> io::Result<Program> {
        // SAFETY: no pointers.
        Program::of(unsafe { BpfAttr::new().with(0, &id).open(PROG_GET_FD_BY_ID)? })
    }

    fn of(fd: OwnedFd) -> io::Result<Program> {
        let mut maps = vec![0u32; MAPS_MAX];

        // SAFETY: `maps` holds the declared number of IDs.
        let info = unsafe {
            BpfAttr::new().with(52, &(MAPS_MAX as u32)).pointer(56, maps.as_mut_ptr()).object_info(&fd)?
        };
        maps.truncate(info.u32(52) as usize);

        Ok(Program { fd, id: info.u32(4), name: info.text(64), maps })
    }

    /// The file descriptor, for attaching the program.
    pub fn fd(&self) -> i32 {
        self.fd.as_raw_fd()
    }

    /// Keeps `map` alive as long as the program, even if the program does not use it.
    pub fn bind_map(&self, map: &Map) -> io::Result<()> {
        // SAFETY: no pointers.
        unsafe { BpfAttr::new().with(0, &[self.fd(), map.fd()]).call(PROG_BIND_MAP) }.map(drop)
    }

    /// Test-runs the program `repeat` times on `frame`, as if `lo` had received it. Writes the resulting frame to `out` instead
    /// of sending it.
    pub fn run(&self, frame: &[u8], out: &mut [u8], repeat: u32) -> io::Result<TestRunResult> {
        let attr = BpfAttr::new().with(0, &self.fd()).with(8, &[frame.len() as u32, out.len() as u32]);
        let mut attr = attr.pointer(16, frame.as_ptr()).pointer(24, out.as_mut_ptr()).with(32, &repeat);
        if out.is_empty() {
            return Err(io::ErrorKind::InvalidInput.into());
        }

        // SAFETY: both buffers have the declared lengths. `out` is not empty, because a length of 0 would mean no limit.
        unsafe { attr.call(PROG_TEST_RUN)? };
        Ok(TestRunResult { verdict: attr.u32(4), bytes: attr.u32(12) as usize, ns: attr.u32(36) })
    }
}

/// The result of [`Program::run`].
#[derive(Clone, Copy, Debug)]
pub struct TestRunResult {
    /// What the program returned.
    pub verdict: u32,
    /// The length of the resulting frame.
    pub bytes: usize,
    /// The duration of one run.
    pub ns: u32,
}
