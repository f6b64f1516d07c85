//! Encodes and parses netlink messages.

use crate::netlink::ReceivedAttributes;

/// The message header: length, type, flags, sequence number and port.
pub(crate) const HEADER_BYTES: usize = 16;

/// A message that was received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The message type.
    pub kind: u16,
    /// NLM_F_*.
    pub flags: u16,
    /// The sequence number of the request.
    pub sequence: u32,
    /// The bytes after the header.
    pub body: Vec<u8>,
}

impl Message {
    /// Returns the attributes that follow the protocol's own header of `header_bytes` bytes.
    pub fn attributes(&self, header_bytes: usize) -> ReceivedAttributes<'_> {
        ReceivedAttributes::new(self.body.get(header_bytes.next_multiple_of(4)..).unwrap_or_default())
    }

    /// Parses the first message in `bytes`, and advances `bytes` past it.
    pub fn parse_next(bytes: &mut &[u8]) -> Option<Message> {
        let len = u32::from_ne_bytes(*bytes.first_chunk()?) as usize;
        let kind = u16::from_ne_bytes(*bytes.get(4..)?.first_chunk()?);
        let flags = u16::from_ne_bytes(*bytes.get(6..)?.first_chunk()?);
        let sequence = u32::from_ne_bytes(*bytes.get(8..)?.first_chunk()?);
        let body = bytes.get(HEADER_BYTES..len)?.to_vec();

        *bytes = bytes.get(len.next_multiple_of(4)..).unwrap_or_default();
        Some(Message { kind, flags, sequence, body })
    }

    /// Encodes the message for sending.
    pub fn to_bytes(&self) -> Vec<u8> {
        let len = HEADER_BYTES + self.body.len();
        let mut bytes = Vec::with_capacity(len);
        bytes.extend((len as u32).to_ne_bytes());
        bytes.extend(self.kind.to_ne_bytes());
        bytes.extend(self.flags.to_ne_bytes());
        bytes.extend(self.sequence.to_ne_bytes());

        // The kernel assigns the port.
        bytes.extend([0; 4]);
        bytes.extend(&self.body);
        bytes
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn concatenated_messages_parse_in_order() {
        let one = Message { kind: 20, flags: 5, sequence: 3, body: b"abc\0".to_vec() };
        let two = Message { body: Vec::new(), ..one.clone() };
        let bytes = [one.to_bytes(), two.to_bytes()].concat();
        let mut rest = &bytes[..];

        assert_eq!([Message::parse_next(&mut rest), Message::parse_next(&mut rest)], [Some(one), Some(two)]);
        assert_eq!(Message::parse_next(&mut rest), None);
    }

    proptest! {
        #[test]
        fn parsing_arbitrary_messages_terminates(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            let mut rest = &bytes[..];
            let mut before = rest.len();
            while Message::parse_next(&mut rest).is_some() {
                prop_assert!(rest.len() < before);
                before = rest.len();
            }
        }
    }
}
