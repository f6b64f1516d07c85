//! Tests pools on disks that lose cached writes and tear writes, against a model, Plinth's own checker and the stock tools.

mod check;
mod contract;
mod host;
mod log;
mod metadata;
mod partial;
mod scenario;
mod sharing;
mod stock_tools;
mod threads;
mod volumes;

use std::cell::RefCell;
use std::fmt::Write;
use std::sync::Arc;

use block::{Buf, Bufs, IoError, MemoryDevice, Op, Request};

use crate::thin::block_bytes::BLOCK_BYTES;
use crate::thin::mapping::{MAPPING_TREE, MappingView, unpack};
use crate::thin::{Pool, PoolDevice, PoolIoFn, PoolIoRequest, PoolOptions};

/// A metadata device that logs its writes.
#[derive(Default)]
struct LoggingDevice {
    bytes: Vec<u8>,
    /// The offset and data of each write, in order.
    writes: Vec<(usize, Vec<u8>)>,
    /// For each flush, the number of writes that preceded it.
    flushes: Vec<usize>,
}

impl LoggingDevice {
    fn new(blocks: usize) -> RefCell<LoggingDevice> {
        RefCell::new(LoggingDevice { bytes: vec![0; blocks * BLOCK_BYTES], ..LoggingDevice::default() })
    }

    fn execute(&mut self, request: PoolIoRequest<'_>) -> Result<Buf, IoError> {
        match request {
            PoolIoRequest::Read(at, len) => {
                return Ok(Buf::copy_of(&self.bytes[at as usize..at as usize + len]));
            }
            PoolIoRequest::Write(blocks) => {
                for &(at, bytes) in blocks {
                    self.bytes[at as usize..][..bytes.len()].copy_from_slice(bytes);
                    self.writes.push((at as usize, bytes.to_vec()));
                }
            }
            PoolIoRequest::Flush(PoolDevice::Metadata) => self.flushes.push(self.writes.len()),
            PoolIoRequest::Flush(PoolDevice::Data) | PoolIoRequest::Discard(_) => {}
            PoolIoRequest::Pause => panic!("unexpected pause: no other thread uses the pool"),
        }
        Ok(Buf::zeroed(0))
    }
}

fn io(log: &RefCell<LoggingDevice>) -> Box<PoolIoFn<'_>> {
    Box::new(|request| log.borrow_mut().execute(request))
}

/// Performs a pool's operation with `run`, which runs one request on a device.
fn perform(request: PoolIoRequest<'_>, run: impl Fn(PoolDevice, Request) -> Request) -> Result<Buf, IoError> {
    match request {
        PoolIoRequest::Read(at, len) => {
            let mut done = run(PoolDevice::Metadata, Request::read(at, Bufs::from_iter([Buf::zeroed(len)])));
            return done.result.map(|()| done.bufs.remove(0));
        }
        PoolIoRequest::Write(blocks) => {
            for &(at, bytes) in blocks {
                run(PoolDevice::Metadata, Request::write(at, Bufs::from_iter([Buf::copy_of(bytes)]), false))
                    .result?;
            }
        }
        PoolIoRequest::Flush(device) => run(device, Request::flush()).result?,
        PoolIoRequest::Discard(ranges) => {
            for &(at, len) in ranges {
                run(PoolDevice::Data, Request::new(Op::Discard, at, len)).result?;
            }
        }
        PoolIoRequest::Pause => std::thread::yield_now(),
    }
    Ok(Buf::zeroed(0))
}

/// Opens the pool whose metadata is in `log`.
fn open(log: &RefCell<LoggingDevice>, data_blocks: u64) -> Arc<Pool> {
    let metadata = Arc::new(MemoryDevice::new(log.borrow().bytes.len() as u64, 512));
    let data = Arc::new(MemoryDevice::new(data_blocks << 16, 512));
    Pool::open(metadata, data, PoolOptions::default(), &mut io(log)).unwrap()
}

/// Prints the pool in the format of `thin_dump`.
fn dump(pool: &Pool, io: &mut PoolIoFn<'_>) -> String {
    let volumes = pool.volumes(io).unwrap();
    let mut out = String::new();
    let superblock = pool.read().blocks.superblock.clone();
    let _ = writeln!(
        out,
        r#"<superblock uuid="" time="{}" transaction="{}" version="2" data_block_size="{}" nr_data_blocks="{}">"#,
        superblock.time, superblock.transaction_id, superblock.chunk_sectors, superblock.data.blocks
    );

    for (volume, details) in volumes {
        let _ = writeln!(
            out,
            r#"  <device dev_id="{volume}" mapped_blocks="{}" transaction="{}" creation_time="{}" snap_time="{}">"#,
            details.mapped, details.transaction_id, details.created, details.snapshotted_time
        );

        let mut runs: Vec<(u64, u64, u32, u64)> = Vec::new();
        let mut next = 0;

        while let Some((block, data, time)) = pool
            .until_done(io, |pool| {
                let state = pool.read();
                let found = MappingView::new(&state.blocks, volume).and_then(|view| {
                    let root = view.map_or(0, |view| view.root());
                    MAPPING_TREE.next(&state.blocks, root, next..u64::MAX).map(|found| {
                        found.map(|(block, value)| {
                            let (data, time) = unpack(crate::thin::block_bytes::u64_at(value, 0));
                            (block, data, time)
                        })
                    })
                });

                state.read_step_result(found)
            })
            .unwrap()
        {
            match runs.last_mut() {
                Some((first, from, run_time, len))
                    if (*first + *len, *from + *len, *run_time) == (block, data, time) =>
                {
                    *len += 1;
                }
                _ => runs.push((block, data, time, 1)),
            }
            next = block + 1;
        }

        for (block, data, time, len) in runs {
            let _ = match len {
                1 => writeln!(
                    out,
                    r#"    <single_mapping origin_block="{block}" data_block="{data}" time="{time}"/>"#
                ),
                _ => writeln!(
                    out,
                    r#"    <range_mapping origin_begin="{block}" data_begin="{data}" length="{len}" time="{time}"/>"#
                ),
            };
        }

        out.push_str("  </device>\n");
    }

    out.push_str("</superblock>\n");
    out
}
