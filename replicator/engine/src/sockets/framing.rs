//! Packet framing. Reassembles packets from received pieces of any size, and batches outgoing packets into as few calls as
//! possible.

use std::collections::VecDeque;

use block::{Buf, Bufs, Pool, RxBatch, TxBatch};
use replicator_formats::wire::packet::PacketHead;
use replicator_formats::wire::{DataPacket, Frame, MetaPacket, SocketKind, WireError, WireFormat};

/// The buffer size for headers and small payloads.
const STAGING_BYTES: usize = 64 << 10;
/// Maximum number of pieces and bytes in one send.
const SEND_MAX: (usize, usize) = (512, 1 << 20);

/// Why a stream cannot be read any further.
#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    /// The stream is malformed.
    #[error(transparent)]
    Wire(#[from] WireError),
    /// Data was corrupted in transit.
    #[error("Digest integrity check FAILED: {0} bytes at sector {1}")]
    Integrity(u32, u64),
}

/// A packet with its payload.
#[derive(Debug)]
pub enum Packet {
    /// From the data socket.
    Data(DataPacket, Bufs),
    /// From the meta socket.
    Meta(MetaPacket),
}

/// A packet whose payload is incomplete.
#[derive(Debug)]
struct PartialPacket {
    frame: Frame,
    packet: DataPacket,
    digest: Vec<u8>,
    payload: Buf,
    received: usize,
}

/// The result of parsing a packet's header.
enum HeaderProgress {
    Incomplete,
    /// A meta packet, which has no payload.
    Meta(u16, MetaPacket),
    Data(PartialPacket),
}

/// Reassembles packets from a byte stream.
#[derive(Debug)]
pub struct PacketReader {
    socket: SocketKind,
    wire_format: WireFormat,
    /// Bytes `start..end` have been received but not consumed.
    staging: Option<Buf>,
    start: usize,
    end: usize,
    partial: Option<PartialPacket>,
}

impl PacketReader {
    /// Creates a reader for one socket of a connection.
    pub fn new(socket: SocketKind, format: WireFormat) -> PacketReader {
        PacketReader { socket, wire_format: format, staging: None, start: 0, end: 0, partial: None }
    }

    /// Which of the two sockets this is.
    pub fn socket(&self) -> SocketKind {
        self.socket
    }

    /// Returns the buffers for the next receive.
    pub fn receive_buffers(&mut self, pool: &Pool) -> RxBatch {
        let mut staging = self.staging.take().unwrap_or_else(|| pool.get(STAGING_BYTES));
        if self.start > 0 {
            staging.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
        }

        staging.narrow(self.end..STAGING_BYTES);
        let direct =
            self.partial.as_mut().filter(|partial| partial.received < partial.payload.len()).map(|partial| {
                let mut payload = std::mem::replace(&mut partial.payload, Buf::zeroed(0));
                payload.advance(partial.received);
                payload
            });

        RxBatch { direct, staging }
    }

    /// Takes the buffers back, after `bytes` were received into them.
    pub fn on_received(&mut self, batch: RxBatch, bytes: usize) {
        let RxBatch { direct, mut staging } = batch;
        let mut rest = bytes;

        if let (Some(mut payload), Some(partial)) = (direct, &mut self.partial) {
            let taken = rest.min(payload.len());
            let len = partial.received + payload.len();
            payload.widen();
            payload.truncate(len);
            partial.payload = payload;
            partial.received += taken;
            rest -= taken;
        }

        staging.widen();
        staging.truncate(STAGING_BYTES);
        self.staging = Some(staging);
        self.end += rest;
    }

    /// The next complete packet, with its volume number.
    pub fn next(&mut self, pool: &Pool) -> Result<Option<(u16, Packet)>, StreamError> {
        if self.partial.is_none() {
            match self.decode_header(pool)? {
                HeaderProgress::Incomplete => return Ok(None),
                HeaderProgress::Meta(volume, meta_packet) => {
                    return Ok(Some((volume, Packet::Meta(meta_packet))));
                }
                HeaderProgress::Data(partial) => self.partial = Some(partial),
            }
        }

        if let (Some(partial), Some(staging)) = (&mut self.partial, &self.staging) {
            let take = (self.end - self.start).min(partial.payload.len() - partial.received);
            let staged = &staging[self.start..self.start + take];
            partial.payload[partial.received..partial.received + take].copy_from_slice(staged);
            partial.received += take;
            self.start += take;
        }

        let Some(partial) = self.partial.take_if(|partial| partial.received == partial.payload.len()) else {
            return Ok(None);
        };

        if !partial.digest.is_empty() && !self.is_digest_valid(&partial) {
            let at = if let DataPacket::Data(head) = partial.packet { head.extent.sector().get() } else { 0 };
            return Err(StreamError::Integrity(partial.frame.payload, at));
        }

        if matches!(partial.packet, DataPacket::OvReply(_) | DataPacket::CsumRsRequest(_)) {
            let digest = Bufs::from_iter([Buf::copy_of(&partial.digest)]);
            return Ok(Some((partial.frame.volume, Packet::Data(partial.packet, digest))));
        }

        let payload =
            if partial.payload.is_empty() { Bufs::new() } else { Bufs::from_iter([partial.payload]) };
        Ok(Some((partial.frame.volume, Packet::Data(partial.packet, payload))))
    }

    fn decode_header(&mut self, pool: &Pool) -> Result<HeaderProgress, StreamError> {
        let Some(staging) = &self.staging else { return Ok(HeaderProgress::Incomplete) };
        let bytes = &staging[self.start..self.end];
        let Some((header, rest)) = bytes.split_at_checked(self.wire_format.header_len()) else {
            return Ok(HeaderProgress::Incomplete);
        };

        let frame = Frame::decode(&self.wire_format, self.socket, header)?;
        let Some((head, _)) = rest.split_at_checked(frame.head_len()) else {
            return Ok(HeaderProgress::Incomplete);
        };

        let len = header.len() + head.len();
        let progress = if self.socket == SocketKind::Meta {
            HeaderProgress::Meta(frame.volume, MetaPacket::decode(&frame, head)?)
        } else {
            let packet = DataPacket::decode(&self.wire_format, &frame, head)?;
            let digest = head[frame.fixed_len as usize..].to_vec();
            HeaderProgress::Data(PartialPacket {
                frame,
                packet,
                digest,
                payload: pool.get(frame.payload as usize),
                received: 0,
            })
        };

        self.start += len;
        Ok(progress)
    }

    fn is_digest_valid(&self, partial: &PartialPacket) -> bool {
        match self.wire_format.integrity {
            Some(algorithm) if carries_data(&partial.packet) => {
                algorithm.digest(&partial.payload)[..] == partial.digest[..]
            }
            _ => true,
        }
    }

    /// Whether a large payload is being received directly into its buffer.
    #[cfg(test)]
    fn is_direct(&self) -> bool {
        self.partial.as_ref().is_some_and(|partial| partial.payload.len() - partial.received >= 16 << 10)
    }
}

/// The queue of outgoing data.
#[derive(Default)]
pub struct PacketWriter {
    /// The batches to send. Only the last one still accepts packets.
    waiting: VecDeque<TxBatch>,
    /// An empty batch for reuse.
    spare_batches: Vec<TxBatch>,
    head: PacketHead,
}

impl PacketWriter {
    fn open_batch(&mut self) -> &mut TxBatch {
        if self.waiting.back().is_none_or(|batch| batch.is_full(SEND_MAX)) {
            let batch = self.spare_batches.pop().unwrap_or_default();
            self.waiting.push_back(batch);
        }

        let last = self.waiting.len() - 1;
        &mut self.waiting[last]
    }

    pub fn queue_raw_bytes(&mut self, bytes: &[u8]) {
        self.open_batch().put(bytes);
    }

    pub fn queue_data_packet(
        &mut self,
        format: &WireFormat,
        volume: u16,
        packet: &DataPacket,
        payload: Bufs,
    ) -> Result<(), WireError> {
        // The payload of these packets is a digest, which takes the place of the integrity digest.
        let (payload_digest, payload) = match packet {
            DataPacket::OvReply(_) | DataPacket::CsumRsRequest(_) => (payload, Bufs::new()),
            _ => (Bufs::new(), payload),
        };

        let digest = format.integrity.filter(|_| carries_data(packet)).map(|algorithm| {
            let mut hasher = algorithm.hasher();
            for buf in payload.iter() {
                hasher.update(buf);
            }

            hasher.finish()
        });

        let mut head = std::mem::take(&mut self.head);
        let payload_digest = payload_digest.first().map(|digest| &digest[..]);
        let bytes = packet.encode(
            format,
            volume,
            payload_digest.or(digest.as_deref()).unwrap_or_default(),
            &mut head,
        )?;

        let batch = self.open_batch();
        batch.put(bytes);

        for buf in payload {
            let index = batch.bufs.len() as u32;
            let len = buf.len();
            batch.bufs.push(buf);
            batch.append_buf_range(index, 0, len);
        }

        self.head = head;
        Ok(())
    }

    pub fn queue_meta_packet(
        &mut self,
        format: &WireFormat,
        volume: u16,
        packet: &MetaPacket,
    ) -> Result<(), WireError> {
        let mut head = std::mem::take(&mut self.head);
        let bytes = packet.encode(format, volume, &mut head)?;
        self.open_batch().put(bytes);
        self.head = head;
        Ok(())
    }

    /// The number of queued bytes.
    #[cfg(test)]
    fn waiting_bytes(&self) -> usize {
        self.waiting.iter().map(|batch| batch.total).sum()
    }

    /// The next batch to send; `None` if the queue is empty.
    pub fn next_batch(&mut self) -> Option<TxBatch> {
        self.waiting.pop_front()
    }

    /// The size of the next batch; 0 if the queue is empty.
    pub fn next_batch_bytes(&self) -> usize {
        self.waiting.front().map_or(0, |batch| batch.total)
    }

    /// Undoes [`PacketWriter::next_batch`].
    pub fn put_back(&mut self, batch: TxBatch) {
        self.waiting.push_front(batch);
    }

    /// Recycles a batch that has been sent.
    pub fn sent(&mut self, mut batch: TxBatch) {
        if self.spare_batches.is_empty() {
            batch.reset();
            self.spare_batches.push(batch);
        }
    }
}

/// Whether an integrity digest may precede the packet's payload.
fn carries_data(packet: &DataPacket) -> bool {
    matches!(packet, DataPacket::Data(_) | DataPacket::DataReply(_) | DataPacket::RsDataReply(_))
}

#[cfg(test)]
mod tests {
    use replicator_formats::wire::packet::DataHead;
    use replicator_formats::wire::{Algorithm, BlockId, DpFlags, Extent, Features, ProtocolVersion, Seq};

    use super::*;

    fn wire_format() -> WireFormat {
        WireFormat::new(ProtocolVersion::MAX, Features::ALL).with_integrity(Algorithm::from_name("crc32c"))
    }

    fn write(sector: u64, bytes: u32) -> DataPacket {
        let extent = Extent::new(sector, bytes).unwrap();
        DataPacket::Data(DataHead {
            extent,
            id: BlockId::from_u64(sector),
            seq: Seq(1),
            flags: DpFlags::SYNC,
        })
    }

    fn wire(writer: &mut PacketWriter) -> Vec<u8> {
        let mut all = Vec::new();
        while let Some(batch) = writer.next_batch() {
            all.extend(batch.segments.iter().flat_map(|&s| batch.bytes(s).to_vec()));
        }

        assert_eq!(writer.waiting_bytes(), 0);
        all
    }

    #[test]
    fn packets_are_reassembled_from_chunks_of_any_size() {
        let pool = Pool::default();
        let mut writer = PacketWriter::default();
        let sizes = [512_u32, 4096, 200_000 / 512 * 512, 0, 1 << 20, 512];
        for (sector, bytes) in (1..).zip(sizes) {
            let payload = if bytes == 0 {
                Bufs::new()
            } else {
                Bufs::from_iter([Buf::copy_of(&vec![sector as u8; bytes as usize])])
            };

            let packet = if bytes == 0 { DataPacket::UnplugRemote } else { write(sector, bytes) };
            writer.queue_data_packet(&wire_format(), 3, &packet, payload).unwrap();
        }

        let stream = wire(&mut writer);
        for piece in [1_usize, 7, 4096, 65_536, 3 << 20] {
            let mut reader = PacketReader::new(SocketKind::Data, wire_format());
            let mut at = 0;
            let mut found = Vec::new();
            let mut direct = false;

            // Feeding the whole stream one byte at a time would take too long.
            let end = if piece < 100 { 6000 } else { stream.len() };
            while at < end {
                let mut buffers = reader.receive_buffers(&pool);
                let mut rest = &stream[at..end.min(at + piece)];
                let mut put = |buf: &mut [u8]| {
                    let n = buf.len().min(rest.len());
                    buf[..n].copy_from_slice(&rest[..n]);
                    rest = &rest[n..];
                    n
                };

                let n = buffers.direct.as_mut().map_or(0, |buf| put(buf)) + put(&mut buffers.staging);
                reader.on_received(buffers, n);
                at += n;

                while let Some((volume, packet)) = reader.next(&pool).unwrap() {
                    assert_eq!(volume, 3);
                    let Packet::Data(packet, payload) = packet else { panic!() };
                    let bytes = payload.first().map_or(0, |buf| buf.len() as u32);
                    assert!(payload.iter().all(|buf| buf.iter().all(|b| *b == found.len() as u8 + 1)));
                    assert_eq!(packet.payload(), bytes);

                    found.push(bytes);
                }

                direct |= reader.is_direct();
            }

            let expected = if piece < 100 { &sizes[..2] } else { &sizes[..] };
            assert_eq!((found.as_slice(), direct), (expected, piece > 4095 || direct), "pieces of {piece}");
        }
    }

    #[test]
    fn corrupted_payload_fails_the_integrity_check() {
        let pool = Pool::default();
        let mut writer = PacketWriter::default();
        writer
            .queue_data_packet(&wire_format(), 0, &write(8, 512), Bufs::from_iter([Buf::copy_of(&[7; 512])]))
            .unwrap();

        let mut stream = wire(&mut writer);
        *stream.last_mut().unwrap() ^= 1;

        let mut reader = PacketReader::new(SocketKind::Data, wire_format());
        let mut buffers = reader.receive_buffers(&pool);
        buffers.staging[..stream.len()].copy_from_slice(&stream);
        reader.on_received(buffers, stream.len());

        let error = reader.next(&pool).unwrap_err().to_string();
        assert_eq!(error, "Digest integrity check FAILED: 512 bytes at sector 8");
    }
}
