//! Netlink attributes. Each has a length, a type and a payload, which may contain nested attributes, and is aligned to four
//! bytes. Numbers are in native byte order unless a protocol specifies otherwise.

const HEADER_BYTES: usize = 4;
/// The flag for a payload that contains nested attributes.
const NESTED: u16 = 1 << 15;
/// The mask that removes the flags from a type.
const TYPE_MASK: u16 = 0x3fff;

/// Attributes to be sent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Attributes(Vec<u8>);

impl Attributes {
    /// Creates an empty list.
    pub fn new() -> Attributes {
        Attributes::default()
    }

    /// Appends an attribute with an arbitrary payload of less than 64 KiB.
    #[must_use]
    pub fn bytes(mut self, kind: u16, payload: &[u8]) -> Attributes {
        let len = HEADER_BYTES + payload.len();
        debug_assert!(len <= usize::from(u16::MAX), "attribute {kind} is too long: {len} bytes");

        self.0.extend((len as u16).to_ne_bytes());
        self.0.extend(kind.to_ne_bytes());
        self.0.extend(payload);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
        self
    }

    /// Appends a 16-bit integer.
    #[must_use]
    pub fn u16(self, kind: u16, value: u16) -> Attributes {
        self.bytes(kind, &value.to_ne_bytes())
    }

    /// Appends a 32-bit integer.
    #[must_use]
    pub fn u32(self, kind: u16, value: u32) -> Attributes {
        self.bytes(kind, &value.to_ne_bytes())
    }

    /// Appends a 64-bit integer.
    #[must_use]
    pub fn u64(self, kind: u16, value: u64) -> Attributes {
        self.bytes(kind, &value.to_ne_bytes())
    }

    /// Appends a NUL-terminated string.
    #[must_use]
    pub fn text(self, kind: u16, text: &str) -> Attributes {
        self.bytes(kind, &[text.as_bytes(), &[0]].concat())
    }

    /// Appends an attribute that contains the attributes `inner`.
    #[must_use]
    pub fn nested(self, kind: u16, inner: &Attributes) -> Attributes {
        self.bytes(kind | NESTED, &inner.0)
    }

    /// Returns the encoded attributes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

/// Attributes that were received, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReceivedAttributes<'a>(&'a [u8]);

impl<'a> ReceivedAttributes<'a> {
    /// Parses the attributes in `bytes`, stopping at the first invalid one.
    pub fn new(bytes: &'a [u8]) -> ReceivedAttributes<'a> {
        ReceivedAttributes(bytes)
    }

    /// Returns the payload of the first attribute of type `kind`.
    pub fn get(mut self, kind: u16) -> Option<&'a [u8]> {
        self.find(|(found, _)| *found == kind).map(|(_, payload)| payload)
    }

    /// Returns the first attribute of type `kind` as a 16-bit integer.
    pub fn u16(self, kind: u16) -> Option<u16> {
        self.get(kind)?.first_chunk().copied().map(u16::from_ne_bytes)
    }

    /// Returns the first attribute of type `kind` as a 32-bit integer.
    pub fn u32(self, kind: u16) -> Option<u32> {
        self.get(kind)?.first_chunk().copied().map(u32::from_ne_bytes)
    }

    /// Returns the first attribute of type `kind` as a 64-bit integer.
    pub fn u64(self, kind: u16) -> Option<u64> {
        self.get(kind)?.first_chunk().copied().map(u64::from_ne_bytes)
    }

    /// Returns the first attribute of type `kind` as a string.
    pub fn text(self, kind: u16) -> Option<&'a str> {
        let bytes = self.get(kind)?;
        std::str::from_utf8(bytes.split(|b| *b == 0).next()?).ok()
    }

    /// Returns the attributes nested in the first attribute of type `kind`.
    pub fn nested(self, kind: u16) -> Option<ReceivedAttributes<'a>> {
        self.get(kind).map(ReceivedAttributes)
    }
}

impl<'a> Iterator for ReceivedAttributes<'a> {
    type Item = (u16, &'a [u8]);

    fn next(&mut self) -> Option<(u16, &'a [u8])> {
        let len = usize::from(u16::from_ne_bytes(*self.0.first_chunk()?));
        let kind = u16::from_ne_bytes(*self.0.get(2..)?.first_chunk()?) & TYPE_MASK;
        let payload = self.0.get(HEADER_BYTES..len)?;
        self.0 = self.0.get(len.next_multiple_of(4)..).unwrap_or_default();

        Some((kind, payload))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn attributes_round_trip() {
        let inner = Attributes::new().u16(1, 7).text(2, "lo");
        let all = Attributes::new().bytes(1, b"abc").bytes(2, b"").u64(3, 9).nested(5, &inner).u32(6, 8);
        assert_eq!(all.as_bytes().len() % 4, 0);

        let fields = ReceivedAttributes::new(all.as_bytes());
        assert_eq!((fields.get(1), fields.get(2), fields.get(4)), (Some(&b"abc"[..]), Some(&b""[..]), None));
        assert_eq!((fields.u64(3), fields.u32(6), fields.u64(6)), (Some(9), Some(8), None));

        let inner = fields.nested(5).unwrap();
        assert_eq!((inner.u16(1), inner.text(2)), (Some(7), Some("lo")));
        assert_eq!(fields.map(|(kind, _)| kind).collect::<Vec<_>>(), [1, 2, 3, 5, 6]);
    }

    proptest! {
        #[test]
        fn parsing_arbitrary_attributes_terminates(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            prop_assert!(ReceivedAttributes::new(&bytes).count() <= bytes.len() / HEADER_BYTES);
        }
    }
}
