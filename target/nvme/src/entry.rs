//! A submission queue entry (NVMe Base 2.0, 3.3.3.1), and the little-endian fields of the protocol.

/// The opcode of all fabrics commands.
pub(crate) const FABRICS: u8 = 0x7f;

/// The `N` bytes at `at`. Those past the end read as zeros.
#[inline]
pub(crate) fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    bytes.get(at..).and_then(<[u8]>::first_chunk).copied().unwrap_or([0; N])
}

#[inline]
pub(crate) fn le16(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes(field(bytes, at))
}

#[inline]
pub(crate) fn le32(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(field(bytes, at))
}

#[inline]
pub(crate) fn le64(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(field(bytes, at))
}

/// A data structure that is being built. Its fields are zero until they are set.
pub(crate) struct Page(pub Vec<u8>);

impl Page {
    pub fn new(len: usize) -> Page {
        Page(vec![0; len])
    }

    pub fn set(&mut self, at: usize, bytes: impl AsRef<[u8]>) -> &mut Page {
        let bytes = bytes.as_ref();
        self.0[at..at + bytes.len()].copy_from_slice(bytes);
        self
    }

    /// Sets an ASCII field, which is padded with spaces.
    pub fn text(&mut self, at: usize, len: usize, text: &str) -> &mut Page {
        self.set(at, format!("{text:<len$.len$}"))
    }
}

/// A command's part in a fused operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fusion {
    None,
    First,
    Second,
    Reserved,
}

/// Where a command's data is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DataLocation {
    /// In its capsule, at this offset.
    Capsule(u64),
    /// In PDUs of its own.
    Transport,
    Unsupported,
}

/// A command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Entry(pub [u8; 64]);

impl Entry {
    #[inline]
    pub fn opcode(&self) -> u8 {
        self.0[0]
    }

    #[inline]
    pub fn fusion(&self) -> Fusion {
        [Fusion::None, Fusion::First, Fusion::Second, Fusion::Reserved][usize::from(self.0[1] & 3)]
    }

    #[inline]
    pub fn id(&self) -> u16 {
        le16(&self.0, 2)
    }

    #[inline]
    pub fn namespace(&self) -> u32 {
        le32(&self.0, 4)
    }

    /// The type of a fabrics command.
    pub fn fabrics_type(&self) -> u8 {
        self.0[4]
    }

    /// A command dword, by its number in the specification.
    #[inline]
    pub fn dword(&self, number: usize) -> u32 {
        le32(&self.0, number * 4)
    }

    #[inline]
    pub fn data_len(&self) -> u32 {
        le32(&self.0, 32)
    }

    #[inline]
    pub fn data_location(&self) -> DataLocation {
        match self.0[39] {
            0x01 => DataLocation::Capsule(le64(&self.0, 24)),
            0x5a => DataLocation::Transport,
            _ => DataLocation::Unsupported,
        }
    }

    /// Whether its data goes from the host to the controller.
    #[inline]
    pub fn sends_data(&self) -> bool {
        (if self.opcode() == FABRICS { self.fabrics_type() } else { self.opcode() }) & 1 != 0
    }

    /// The first block of a read, a write or a similar command, and the number of its blocks.
    #[inline]
    pub fn blocks(&self) -> (u64, u64) {
        (le64(&self.0, 40), u64::from(le16(&self.0, 48)) + 1)
    }

    #[inline]
    pub fn has_fua(&self) -> bool {
        self.dword(12) & 1 << 30 != 0
    }
}
