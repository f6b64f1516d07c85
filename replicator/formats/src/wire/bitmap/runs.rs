//! A variable-length code for run lengths. A prefix selects the number of data bits and the base length. The least significant
//! bit comes first.

/// A row of the code.
struct CodeRow {
    prefix: u64,
    prefix_bits: u32,
    data_bits: u32,
    /// The run length that a data value of 0 encodes.
    from: u64,
}

const CODE_ROWS: [CodeRow; 10] = rows([
    (0x00, 1, 1),
    (0x01, 2, 1),
    (0x03, 3, 2),
    (0x07, 4, 3),
    (0x0f, 5, 5),
    (0x1f, 6, 8),
    (0x3f, 8, 13),
    (0x7f, 8, 21),
    (0xbf, 8, 34),
    (0xff, 8, 56),
]);

/// Builds the code table. The first row starts at run length 1, and each later row starts where the previous one ends.
const fn rows(code: [(u64, u32, u32); 10]) -> [CodeRow; 10] {
    let mut rows = [const { CodeRow { prefix: 0, prefix_bits: 0, data_bits: 0, from: 1 } }; 10];
    let mut i = 0;
    let mut from = 1;

    while i < code.len() {
        let (prefix, prefix_bits, data_bits) = code[i];
        rows[i] = CodeRow { prefix, prefix_bits, data_bits, from };
        from += 1 << data_bits;
        i += 1;
    }
    rows
}

/// A mask of the lowest `bits` bits.
const fn ones(bits: u32) -> u64 {
    if bits >= 64 { u64::MAX } else { (1 << bits) - 1 }
}

/// Writes run lengths.
pub(super) struct RunWriter<'a> {
    out: &'a mut [u8],
    /// The number of bits written.
    at: usize,
}

impl<'a> RunWriter<'a> {
    pub(super) fn new(out: &'a mut [u8]) -> Self {
        out.fill(0);
        RunWriter { out, at: 0 }
    }

    /// Writes a non-zero run length. Returns false if it does not fit.
    pub(super) fn write_run(&mut self, length: u64) -> bool {
        let Some(row) = CODE_ROWS.iter().rev().find(|row| row.from <= length) else { return false };
        let bits = (row.prefix_bits + row.data_bits) as usize;
        let data = length - row.from;
        if data > ones(row.data_bits) || self.out.len() * 8 - self.at < bits {
            return false;
        }

        let code = u128::from(row.prefix | data << row.prefix_bits) << (self.at % 8);
        let target = self.out[self.at / 8..].iter_mut();
        for (byte, bits) in target.zip(code.to_le_bytes()) {
            *byte |= bits;
        }

        self.at += bits;
        true
    }

    /// The number of bytes written, and the number of unused bits in the last one.
    pub(super) fn encoded_len(&self) -> (usize, u8) {
        let bytes = self.at.div_ceil(8);
        (bytes, (bytes * 8 - self.at) as u8)
    }
}

/// Reads run lengths.
#[derive(Clone, Debug)]
pub(super) struct RunReader<'a> {
    code: &'a [u8],
    /// The number of bits read.
    at: usize,
    total_bits: usize,
}

impl<'a> RunReader<'a> {
    /// The last `unused` bits, at most 7, are padding.
    pub(super) fn new(code: &'a [u8], unused: u8) -> Self {
        RunReader { code, at: 0, total_bits: (code.len() * 8).saturating_sub(usize::from(unused)) }
    }

    /// The next length, which is never 0. Returns `None` at the end, and an error if the length is truncated.
    pub(super) fn next(&mut self) -> Option<Result<u64, ()>> {
        if self.at >= self.total_bits {
            return None;
        }

        let mut ahead = [0; 16];
        let rest = &self.code[self.at / 8..];
        let n = rest.len().min(ahead.len());
        ahead[..n].copy_from_slice(&rest[..n]);

        let ahead = (u128::from_le_bytes(ahead) >> (self.at % 8)) as u64;
        let row = CODE_ROWS.iter().find(|row| ahead & ones(row.prefix_bits) == row.prefix)?;
        let bits = (row.prefix_bits + row.data_bits) as usize;
        if bits > self.total_bits - self.at {
            return Some(Err(()));
        }

        self.at += bits;
        Some(Ok(row.from + ((ahead >> row.prefix_bits) & ones(row.data_bits))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_lengths_round_trip_at_code_row_boundaries() {
        let mut lengths: Vec<u64> = (1..400).collect();
        for row in &CODE_ROWS {
            lengths.extend([row.from, row.from + 1, row.from + ones(row.data_bits)]);
        }

        lengths.extend([1 << 38, 1 << 55]);
        let mut out = vec![0xff; lengths.len() * 8];
        let mut writer = RunWriter::new(&mut out);
        assert!(lengths.iter().all(|&length| writer.write_run(length)));

        let (bytes, unused) = writer.encoded_len();
        let mut reader = RunReader::new(&out[..bytes], unused);
        let read: Vec<u64> = std::iter::from_fn(|| reader.next()).map(Result::unwrap).collect();
        assert_eq!(read, lengths);
    }

    #[test]
    fn code_row_boundaries_match_drbd() {
        let from: Vec<u64> = CODE_ROWS.iter().map(|row| row.from).collect();
        assert_eq!(from[..8], [1, 3, 5, 9, 17, 49, 305, 8497]);

        let mut out = [0; 8];
        let mut writer = RunWriter::new(&mut out);
        assert!(
            !writer.write_run(0)
                && !writer.write_run(u64::MAX)
                && writer.write_run(CODE_ROWS[9].from)
                && !writer.write_run(1)
        );
    }

    #[test]
    fn truncated_run_length_is_an_error() {
        let mut reader = RunReader::new(&[0xff, 0xff], 0);
        assert_eq!(reader.next(), Some(Err(())));

        let mut reader = RunReader::new(&[0], 7);
        assert_eq!(reader.next(), Some(Err(())));
        assert_eq!(RunReader::new(&[], 0).next(), None);
    }
}
