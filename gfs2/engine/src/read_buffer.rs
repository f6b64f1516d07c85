//! Finds out whether the buffer of an uncached read lies in a shared mapping of a GFS2 file, and where. See [`crate::writeback`].

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use gfs2_api::DeviceNumber;

use crate::syscall_inspect::{self, SYNC_BLOCK_TIMEOUT, Syscall};

/// The kernel's limit for the buffers of one call.
const IOVECS_MAX: u64 = 1024;
const IOVEC_SIZE: usize = 16;

/// One READ request.
pub struct UncachedRead {
    pub thread: u32,
    pub inode: u64,
    /// The byte range of the file that the request returns.
    pub bytes: Range<u64>,
    /// The file is open with `O_DIRECT`.
    pub is_direct: bool,
}

/// Where a read stores its data.
pub enum ReadDestination {
    /// The buffer is not in a mapping that may have lost pages.
    Safe,
    /// The buffer is partly or entirely in shared mappings.
    Mapped(MappedBuffer),
    /// The buffer belongs to io_uring or AIO and cannot be found. It may be in a mapping of one of these inodes.
    Unknown { mapped_inodes: Vec<u64> },
}

/// The parts of a read's buffer that are in shared mappings.
pub struct MappedBuffer {
    /// The caller's /proc/PID/mem. The file is opened before the inspection. If the caller executes another program afterwards, the
    /// file cannot refer to that program's memory.
    memory: File,
    segments: Vec<BufferSegment>,
}

/// A part of a read's data, and its address.
#[derive(Debug, PartialEq, Eq)]
struct BufferSegment {
    data: Range<usize>,
    address: u64,
}

/// A line of /proc/PID/maps that describes a shared writable mapping.
#[derive(Debug, PartialEq, Eq)]
struct Mapping {
    addresses: Range<u64>,
    device: DeviceNumber,
    inode: u64,
}

impl MappedBuffer {
    /// Stores the read's data through the caller's page tables.
    pub fn store(&self, data: &[u8]) -> io::Result<()> {
        self.segments.iter().try_for_each(|segment| {
            let bytes = data.get(segment.data.clone()).ok_or(io::ErrorKind::InvalidInput)?;
            self.memory.write_all_at(bytes, segment.address)
        })
    }
}

impl Mapping {
    fn parse(line: &str) -> Option<Mapping> {
        let [range, permissions, _, device, inode] =
            *line.split_whitespace().collect::<Vec<_>>().first_chunk()?;
        let pair = |text: &str, separator| {
            let (first, second) = text.split_once(separator)?;
            u64::from_str_radix(first, 16).ok().zip(u64::from_str_radix(second, 16).ok())
        };

        let (start, end) = pair(range, '-')?;
        let (major, minor) = pair(device, ':')?;
        let mapping = Mapping {
            addresses: start..end,
            device: (major as u32, minor as u32),
            inode: inode.parse().ok()?,
        };

        (permissions.contains('w') && permissions.ends_with('s')).then_some(mapping)
    }
}

/// The address ranges that `call` reads into, in order.
fn buffers(call: &Syscall, memory: &File) -> Option<Vec<Range<u64>>> {
    let [_, address, count, ..] = call.arguments;
    let range = |start: u64, len| Some(start..start.checked_add(len)?);

    match call.number {
        libc::SYS_read | libc::SYS_pread64 => Some(vec![range(address, count)?]),
        libc::SYS_readv | libc::SYS_preadv | libc::SYS_preadv2 if count <= IOVECS_MAX => {
            let mut iovecs = vec![0; count as usize * IOVEC_SIZE];
            memory.read_exact_at(&mut iovecs, address).ok()?;
            let words: Vec<u64> = iovecs.as_chunks().0.iter().map(|word| u64::from_ne_bytes(*word)).collect();
            words.as_chunks().0.iter().map(|&[start, len]| range(start, len)).collect()
        }
        _ => None,
    }
}

/// The file offset at which `call` started to read. `fdinfo` describes its descriptor.
fn position(call: &Syscall, fdinfo: &str) -> Option<u64> {
    match (call.number, call.arguments[3]) {
        // The kernel updates the descriptor's position only when the call returns, so it still shows the start offset.
        (libc::SYS_read | libc::SYS_readv, _) | (libc::SYS_preadv2, u64::MAX) => {
            syscall_inspect::field(fdinfo, "pos:")?.parse().ok()
        }
        (_, offset) => Some(offset),
    }
}

/// Returns the parts of `buffers` that receive the byte range `wanted` and lie in `mappings`. `wanted` is relative to the start of the
/// call's data.
fn mapped_segments(buffers: &[Range<u64>], wanted: Range<u64>, mappings: &[Mapping]) -> Vec<BufferSegment> {
    let mut segments = Vec::new();
    let mut filled = 0u64;

    for buffer in buffers {
        let len = buffer.end - buffer.start;
        let address = |in_call: u64| buffer.start + in_call.saturating_sub(filled).min(len);

        for mapping in mappings {
            let start = address(wanted.start).max(mapping.addresses.start);
            let end = address(wanted.end).min(mapping.addresses.end);
            if start < end {
                let first = (filled + (start - buffer.start) - wanted.start) as usize;
                segments.push(BufferSegment { data: first..first + (end - start) as usize, address: start });
            }
        }

        filled = filled.saturating_add(len);
    }

    segments
}

/// Inspects the caller of `read`. `devices` holds the device numbers of all GFS2 mounts. Returns `None` if the caller cannot be
/// inspected, as with a kernel thread.
pub fn destination(read: &UncachedRead, devices: &[DeviceNumber]) -> Option<ReadDestination> {
    let thread = read.thread;
    let memory = File::options().read(true).write(true).open(format!("/proc/{thread}/mem")).ok()?;
    let maps = syscall_inspect::read(thread, "maps")?;
    let mappings: Vec<_> =
        maps.lines().filter_map(Mapping::parse).filter(|mapping| devices.contains(&mapping.device)).collect();
    if mappings.is_empty() {
        return Some(ReadDestination::Safe);
    }

    let is_worker = syscall_inspect::is_io_uring_thread(thread);
    let may_be_asynchronous = is_worker || maps.contains("[aio]") || maps.contains("[io_uring]");

    // A thread keeps running after it has submitted an asynchronous O_DIRECT read, so its current system call may be an unrelated
    // one.
    let may_have_returned = is_worker || may_be_asynchronous && read.is_direct;
    let call = if may_have_returned { None } else { Syscall::of(thread, SYNC_BLOCK_TIMEOUT) };
    let synchronous = call.and_then(|call| {
        let fdinfo = syscall_inspect::read(thread, &format!("fdinfo/{}", call.source()?))?;
        let inode = syscall_inspect::field(&fdinfo, "ino:");
        inode.is_none_or(|number| number.parse() == Ok(read.inode)).then_some((call, fdinfo))
    });
    let Some((call, fdinfo)) = synchronous else {
        let mapped_inodes = mappings.iter().map(|mapping| mapping.inode).collect();
        return Some(if may_be_asynchronous {
            ReadDestination::Unknown { mapped_inodes }
        } else {
            ReadDestination::Safe
        });
    };

    let start = position(&call, &fdinfo)?;
    let wanted = read.bytes.start.checked_sub(start)?..read.bytes.end - start;
    let segments = mapped_segments(&buffers(&call, &memory)?, wanted, &mappings);
    Some(if segments.is_empty() {
        ReadDestination::Safe
    } else {
        ReadDestination::Mapped(MappedBuffer { memory, segments })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_shared_writable_mappings_count() {
        let mapping = Mapping { addresses: 0x2000..0x3000, device: (0, 0x2f), inode: 77 };
        assert_eq!(Mapping::parse("2000-3000 rw-s 00000000 00:2f 77 /mnt/a b"), Some(mapping));
        assert_eq!(Mapping::parse("2000-3000 rw-p 00000000 00:2f 77 /mnt/a"), None);
        assert_eq!(Mapping::parse("2000-3000 r--s 00000000 00:2f 77 /mnt/a"), None);
    }

    #[test]
    fn request_is_scattered_over_mapped_parts_of_buffers() {
        let mappings = [Mapping { addresses: 1000..2000, device: (0, 1), inode: 1 }];
        let buffers = [1000..1010, 5000..5010, 995..1005, 1990..2100];
        let segment = |data, address| BufferSegment { data, address };
        assert_eq!(
            mapped_segments(&buffers, 4..100, &mappings),
            [segment(0..6, 1004), segment(21..26, 1000), segment(26..36, 1990)]
        );
        assert_eq!(mapped_segments(&buffers, 10..25, &mappings), []);
    }
}
