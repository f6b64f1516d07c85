//! An encrypted backup, version 1. It is the STREAM construction with AES-256-GCM, so it cannot be truncated or reordered unnoticed.
//!
//! ```text
//!   | "PLINTHEN", version | the key's ID | salt | segment | segment ...        segment: | 64 KiB, or less in the last one | tag |
//! ```

use std::io::{self, Read, Write};

use aead_stream::{NewStream, StreamBE32, StreamPrimitive};
use aes_gcm::Aes256Gcm;
use base::Entropy;

use crate::keys::Key;

/// Starts an encrypted backup.
pub const MAGIC: [u8; 8] = *b"PLINTHEN";
const VERSION: u32 = 1;
const ID_DIGITS: usize = 16;
const SALT_BYTES: usize = 32;
const ID_OFFSET: usize = MAGIC.len() + size_of::<u32>();
const HEADER_BYTES: usize = ID_OFFSET + ID_DIGITS + SALT_BYTES;
const SEGMENT_BYTES: usize = 64 << 10;
const TAG_BYTES: usize = 16;

fn invalid(reason: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.into())
}

/// The start of an encrypted backup.
pub struct Header([u8; HEADER_BYTES]);

impl Header {
    /// Reads it from an input that starts with [`MAGIC`].
    pub fn read(input: &mut impl Read) -> io::Result<Header> {
        let mut bytes = [0; HEADER_BYTES];
        input.read_exact(&mut bytes)?;

        if bytes[MAGIC.len()..ID_OFFSET] != VERSION.to_le_bytes() {
            return Err(invalid("a later release has encrypted the backup; upgrade Plinth"));
        }
        Ok(Header(bytes))
    }

    /// The [ID](Key::id) of the backup's key.
    pub fn key_id(&self) -> String {
        String::from_utf8_lossy(&self.0[ID_OFFSET..][..ID_DIGITS]).into_owned()
    }
}

/// Each backup has its own key, so the nonce is only the segment's number.
struct Segments {
    stream: StreamBE32<Aes256Gcm>,
    next: u32,
}

impl Segments {
    fn new(key: &Key, header: &Header) -> Segments {
        Segments {
            stream: StreamBE32::new(key.derive(&header.0).bytes().into(), &Default::default()),
            next: 0,
        }
    }

    fn take_number(&mut self) -> io::Result<u32> {
        let following =
            self.next.checked_add(1).ok_or_else(|| invalid("an encrypted backup holds at most 256 TiB"))?;

        Ok(std::mem::replace(&mut self.next, following))
    }
}

/// Encrypts what is written to it. Without [`Encryptor::finish`], the output counts as truncated.
pub struct Encryptor<W> {
    output: W,
    segments: Segments,
    pending: Vec<u8>,
}

impl<W: Write> Encryptor<W> {
    /// Writes the header.
    pub fn new(mut output: W, key: &Key, entropy: &mut dyn Entropy) -> io::Result<Self> {
        let mut header = Header([0; HEADER_BYTES]);
        let (start, salt) = header.0.split_at_mut(HEADER_BYTES - SALT_BYTES);
        start.copy_from_slice(&[&MAGIC[..], &VERSION.to_le_bytes(), key.id().as_bytes()].concat());
        entropy.fill(salt);

        output.write_all(&header.0)?;
        Ok(Encryptor { output, segments: Segments::new(key, &header), pending: Vec::new() })
    }

    fn write_segment(&mut self) -> io::Result<()> {
        let number = self.segments.take_number()?;
        let is_last = self.pending.len() < SEGMENT_BYTES;
        self.segments
            .stream
            .encrypt_in_place(number, is_last, &[], &mut self.pending)
            .map_err(io::Error::other)?;

        self.output.write_all(&self.pending)?;
        self.pending.clear();
        Ok(())
    }

    /// Writes the last segment.
    pub fn finish(mut self) -> io::Result<()> {
        self.write_segment()
    }
}

impl<W: Write> Write for Encryptor<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let len = bytes.len().min(SEGMENT_BYTES - self.pending.len());
        self.pending.extend_from_slice(&bytes[..len]);

        if self.pending.len() == SEGMENT_BYTES {
            self.write_segment()?;
        }
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

/// What a [`Decryptor`] does with a segment that fails its authentication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnDamage {
    /// It fails.
    Fail,
    /// It returns zeroes instead.
    ReadZeroes,
}

/// Returns only authenticated data.
pub struct Decryptor<R> {
    input: R,
    segments: Segments,
    on_damage: OnDamage,
    current: io::Cursor<Vec<u8>>,
    has_ended: bool,
}

impl<R: Read> Decryptor<R> {
    /// Continues after `header`.
    pub fn new(input: R, header: &Header, key: &Key, on_damage: OnDamage) -> Self {
        let segments = Segments::new(key, header);

        Decryptor { input, segments, on_damage, current: io::Cursor::default(), has_ended: false }
    }

    fn read_segment(&mut self) -> io::Result<()> {
        let mut segment = std::mem::take(&mut self.current).into_inner();
        segment.clear();
        let len = self.input.by_ref().take((SEGMENT_BYTES + TAG_BYTES) as u64).read_to_end(&mut segment)?;

        let number = self.segments.take_number()?;
        let is_last = len < SEGMENT_BYTES + TAG_BYTES;
        if self.segments.stream.decrypt_in_place(number, is_last, &[], &mut segment).is_err() {
            if self.on_damage == OnDamage::Fail {
                return Err(invalid(format!("its encrypted segment {number} is damaged or cut off")));
            }
            segment = vec![0; len.saturating_sub(TAG_BYTES)];
        }

        self.has_ended = is_last;
        self.current = io::Cursor::new(segment);
        Ok(())
    }
}

impl<R: Read> Read for Decryptor<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let is_consumed = self.current.position() == self.current.get_ref().len() as u64;
        if is_consumed && !self.has_ended {
            self.read_segment()?;
        }

        self.current.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use base::random::SeededRandom;

    use super::*;

    fn key() -> Key {
        Key::generate(&mut SeededRandom::new(1))
    }

    fn encrypt(plain: &[u8]) -> Vec<u8> {
        let mut output = Vec::new();
        let mut encryptor = Encryptor::new(&mut output, &key(), &mut SeededRandom::new(2)).unwrap();
        encryptor.write_all(plain).unwrap();
        encryptor.finish().unwrap();

        output
    }

    fn decrypt(mut input: &[u8], on_damage: OnDamage) -> io::Result<Vec<u8>> {
        let header = Header::read(&mut input)?;
        assert_eq!(header.key_id(), key().id());

        let mut plain = Vec::new();
        Decryptor::new(input, &header, &key(), on_damage).read_to_end(&mut plain).map(|_| plain)
    }

    #[test]
    fn backup_of_any_length_is_restored_and_hides_its_data() {
        for len in [0, 1, SEGMENT_BYTES - 1, SEGMENT_BYTES, 2 * SEGMENT_BYTES + 5] {
            let encrypted = encrypt(&vec![b'x'; len]);

            assert!(!encrypted.windows(8).any(|bytes| bytes == b"xxxxxxxx"));
            assert_eq!(decrypt(&encrypted, OnDamage::Fail).unwrap(), vec![b'x'; len]);
        }
    }

    #[test]
    fn truncation_is_noticed_even_between_segments() {
        let encrypted = encrypt(&vec![1; 2 * SEGMENT_BYTES]);

        for len in [HEADER_BYTES, HEADER_BYTES + SEGMENT_BYTES + TAG_BYTES, encrypted.len() - TAG_BYTES] {
            assert_eq!(
                decrypt(&encrypted[..len], OnDamage::Fail).unwrap_err().kind(),
                io::ErrorKind::InvalidData
            );
        }
    }

    #[test]
    fn salvage_loses_only_the_damaged_segment() {
        let mut encrypted = encrypt(&vec![1; 3 * SEGMENT_BYTES]);
        encrypted[HEADER_BYTES + SEGMENT_BYTES + 100] ^= 1;

        assert!(decrypt(&encrypted, OnDamage::Fail).is_err());
        assert_eq!(
            decrypt(&encrypted, OnDamage::ReadZeroes).unwrap(),
            [1, 0, 1].map(|byte| vec![byte; SEGMENT_BYTES]).concat()
        );
    }
}
