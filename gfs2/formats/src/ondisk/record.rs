//! Fixed-layout structures of big-endian numbers, with the names and offsets of their fields.

/// A field of a structure, as the kernel's headers and gfs2_edit name it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Field {
    /// The field's name.
    pub name: &'static str,
    /// The byte offset in the structure.
    pub at: usize,
    /// The length in bytes.
    pub bytes: usize,
}

/// The type of a field. A field that lies outside the buffer reads as 0, and is not written.
pub(crate) trait FieldCodec: Copy {
    const BYTES: usize;
    fn read(bytes: &[u8], at: usize) -> Self;
    fn write(self, bytes: &mut [u8], at: usize);
}

impl<const N: usize> FieldCodec for [u8; N] {
    const BYTES: usize = N;

    #[inline]
    fn read(bytes: &[u8], at: usize) -> Self {
        bytes.get(at..).and_then(|rest| rest.first_chunk()).copied().unwrap_or([0; N])
    }

    fn write(self, bytes: &mut [u8], at: usize) {
        if let Some(slot) = bytes.get_mut(at..).and_then(|rest| rest.first_chunk_mut()) {
            *slot = self;
        }
    }
}

macro_rules! numbers {
    ($($number:ty),*) => {$(
        impl FieldCodec for $number {
            const BYTES: usize = size_of::<$number>();

            #[inline]
            fn read(bytes: &[u8], at: usize) -> Self {
                <$number>::from_be_bytes(FieldCodec::read(bytes, at))
            }

            fn write(self, bytes: &mut [u8], at: usize) {
                self.to_be_bytes().write(bytes, at);
            }
        }
    )*};
}

numbers!(u8, u16, u32, u64, i64);

/// Identifies an inode by its unique formal number and the block of its dinode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Inum {
    /// `no_formal_ino`.
    pub formal: u64,
    /// `no_addr`, which users see as the inode's number.
    pub addr: u64,
}

impl FieldCodec for Inum {
    const BYTES: usize = 16;

    #[inline]
    fn read(bytes: &[u8], at: usize) -> Self {
        Inum { formal: FieldCodec::read(bytes, at), addr: FieldCodec::read(bytes, at + 8) }
    }

    fn write(self, bytes: &mut [u8], at: usize) {
        self.formal.write(bytes, at);
        self.addr.write(bytes, at + 8);
    }
}

/// Defines a structure. Each field is written as `name: type = offset "name in the kernel's headers"`.
macro_rules! record {
    ($(#[$doc:meta])* $name:ident, $len:literal {
        $($(#[$about:meta])* $field:ident: $kind:ty = $at:literal $label:literal;)*
    }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub struct $name {
            $($(#[$about])* pub $field: $kind,)*
        }

        impl $name {
            /// The size on disk in bytes.
            pub const BYTES: usize = $len;

            /// The names, offsets and sizes of the fields.
            pub const FIELDS: &'static [$crate::ondisk::Field] = &[$($crate::ondisk::Field {
                name: $label,
                at: $at,
                bytes: <$kind as $crate::ondisk::record::FieldCodec>::BYTES,
            }),*];

            /// Reads the structure from the start of `bytes`. Missing fields read as 0.
            #[inline]
            pub fn read(bytes: &[u8]) -> Self {
                Self { $($field: $crate::ondisk::record::FieldCodec::read(bytes, $at)),* }
            }

            /// Writes the structure to the start of `bytes`, and preserves the bytes that no field covers.
            pub fn write(&self, bytes: &mut [u8]) {
                $($crate::ondisk::record::FieldCodec::write(self.$field, bytes, $at);)*
            }
        }

        impl Default for $name {
            fn default() -> Self {
                Self::read(&[])
            }
        }
    };
}

pub(crate) use record;
