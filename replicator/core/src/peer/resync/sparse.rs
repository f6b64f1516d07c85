//! Preserves the source's holes during a resync, block by block, so that a sparse volume takes no more space on the target.

use std::ops::Range;

use block::{Bufs, Op, Pool, Request};

use crate::peer::buffer_copy;
use crate::peer::units::BLOCK_BYTES;

/// The requests that write `data` to a disk at the offset `start`.
pub(super) fn write_requests(pool: &Pool, start: u64, data: Bufs) -> Vec<Request> {
    let runs = split_zero_runs(&data);
    if let [(_, false)] = &runs[..] {
        return vec![Request::write(start, data, false)];
    }

    let request = |(range, is_zero): &(Range<u64>, bool)| {
        let at = start + range.start;
        let len = range.end - range.start;

        match is_zero {
            true => hole_request(at, len),
            false => Request::write(at, buffer_copy::copy(pool, &data, range.start, len), false),
        }
    };

    runs.iter().map(request).collect()
}

/// A request that punches a hole.
pub(super) fn hole_request(at: u64, len: u64) -> Request {
    Request::new(Op::WriteZeroes { unmap: true }, at, len)
}

/// Splits the data into runs, each with a flag for whether all its blocks are zero.
fn split_zero_runs(data: &Bufs) -> Vec<(Range<u64>, bool)> {
    let mut runs: Vec<(Range<u64>, bool)> = Vec::new();
    let mut at = 0;
    let mut block_is_zero = true;

    let mut extend_runs = |at: u64, is_zero: bool| match runs.last_mut() {
        Some((range, was_zero)) if *was_zero == is_zero => range.end = at,
        last => {
            let start = last.map_or(0, |(range, _)| range.end);
            runs.push((start..at, is_zero));
        }
    };

    for buf in data {
        let mut rest = &buf[..];
        while !rest.is_empty() {
            let left = (BLOCK_BYTES - at % BLOCK_BYTES).min(rest.len() as u64);
            let (piece, after) = rest.split_at(left as usize);
            block_is_zero = block_is_zero && base::bytes::is_zero(piece);
            at += left;
            rest = after;

            if at.is_multiple_of(BLOCK_BYTES) {
                extend_runs(at, std::mem::replace(&mut block_is_zero, true));
            }
        }
    }

    if !at.is_multiple_of(BLOCK_BYTES) {
        extend_runs(at, block_is_zero);
    }
    runs
}

#[cfg(test)]
mod tests {
    use block::Buf;

    use super::*;

    #[test]
    fn zero_blocks_become_holes_and_other_blocks_are_written() {
        let block = BLOCK_BYTES as usize;
        let mut bytes = vec![0; 5 * block + 512];
        bytes[block] = 1;
        bytes[3 * block - 1] = 2;
        bytes[5 * block + 1] = 3;

        for buffer_len in [1, 511, block, 3 * block + 7] {
            let data: Bufs = bytes.chunks(buffer_len).map(Buf::copy_of).collect();
            let mut disk = vec![9; bytes.len()];
            let mut holes = Vec::new();

            for request in write_requests(&Pool::default(), 0, data) {
                let from = request.offset as usize;
                let to = (request.offset + request.len) as usize;

                match request.op {
                    Op::Write { .. } => {
                        disk[from..to].copy_from_slice(
                            &request.bufs.iter().flat_map(|b| b.to_vec()).collect::<Vec<_>>(),
                        );
                    }
                    _ => {
                        holes.push(from / block..to / block);
                        disk[from..to].fill(0);
                    }
                }
            }

            assert!(disk == bytes, "buffers of {buffer_len} bytes");
            assert_eq!(holes, [0..1, 3..5], "buffers of {buffer_len} bytes");
        }
    }

    #[test]
    fn data_without_zero_blocks_is_not_copied() {
        let data = Bufs::from_iter([Buf::copy_of(&[1; 8192])]);
        let address = data[0].as_ptr();
        let requests = write_requests(&Pool::default(), 4096, data);
        assert_eq!((requests.len(), requests[0].offset, requests[0].bufs[0].as_ptr()), (1, 4096, address));
    }
}
