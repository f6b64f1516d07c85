//! The datagram format, version 1. Numbers have their most significant byte first.
//!
//! ```text
//! all     "PL" 0 0, version: u8, sync id: u8, kind: u8, keyed: u8, sender: u64, receiver: u64, token: u64, echo: u64, BODY, SEAL
//! status  (kind 1) counter: u64, entries: u64, next: u64, bitmap: u128, flags: u8 (1 the table is complete,
//!         2 the sender receives the receiver's datagrams, 4 the sender is leaving, 8 the sender has a backlog for the receiver)
//! data    (kind 2) number: u64, age: u32, flags: u8 (1 this datagram completes the table), RECORD..
//! RECORD  flags: u8 (1 template, 2 adopted, 4 UDP, 8 IPv6, 16 IPv6 server, 32 service with port 0, 64 service with a mark),
//!         state: u8 (numbered as in ip_vs; 11 UDP), forwarding method: u8 (0 NAT, 1 route, 2 full NAT, 3 IPIP, 4 GRE,
//!         5 GRE with checksum, 6 GUE, 7 GUE with checksum, 8 GUE with remote checksum), [GUE port: u16], [mark: u32],
//!         milliseconds left: u32, client, virtual address, server, [full NAT source]: each 4 or 16 bytes and a port
//! SEAL    covers all preceding bytes. With a key: 16 bytes of HMAC-SHA-256 under HMAC-SHA-256(key, "plinth lvs sync").
//!         Without a key: CRC-32C.
//! ```
//!
//! ip_vs expects the datagram's length in the third and fourth bytes, which are zero here. ip_vs therefore drops Plinth's datagrams,
//! and an ip_vs datagram never starts with Plinth's four magic bytes.
//!
//! *sender* is a random number that identifies one incarnation of a director. A status with *receiver* 0 is a hello to all
//! directors. When a director receives a status from a new sender, it generates a random *token* for that sender. Until the token
//! comes back as *echo*, the director trusts nothing from the sender except its presence, so replayed datagrams have no effect.
//! From then on, a status is accepted only if its *counter* is the highest so far, and data only once for each *number*. A
//! different token restarts both streams at number 0.
//!
//! *next* is the first number that has not been applied to the table. Bit n of *bitmap* means that next + n has been received and
//! need not be retransmitted. *age* is the number of milliseconds that the records have waited at the sender.

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use subtle::ConstantTimeEq;

use crate::model::Connection;
use crate::sync::codec::DatagramReader;
use crate::sync::record;

const MAGIC: [u8; 4] = *b"PL\0\0";
const VERSION: u8 = 1;
const STATUS: u8 = 1;
const DATA: u8 = 2;
const TAG_BYTES: usize = 16;
/// The overhead of a data datagram, in addition to its records.
pub(crate) const DATA_OVERHEAD_BYTES: usize = 40 + 13 + TAG_BYTES;

/// The sender and receiver of a datagram, and their tokens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DatagramEndpoints {
    pub sender: u64,
    pub receiver: u64,
    pub token: u64,
    pub echo: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Status {
    pub counter: u64,
    pub entries: u64,
    pub next: u64,
    pub received_bitmap: u128,
    pub is_synced: bool,
    pub is_receiving_from_peer: bool,
    pub is_leaving: bool,
    pub is_lagging: bool,
}

pub(crate) struct Data {
    pub number: u64,
    pub is_end_of_table: bool,
    pub connections: Vec<Connection>,
}

pub(crate) enum DatagramBody {
    Status(Status),
    Data(Data),
}

/// Why a datagram is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DatagramError {
    /// The datagram does not belong to this protocol.
    UnknownProtocol,
    OtherId(u8),
    Version(u8),
    Unkeyed,
    Keyed,
    OtherKey,
    Malformed,
}

/// Encodes, authenticates and decodes the datagrams of one sync ID.
pub struct SyncCodec {
    id: u8,
    mac: Option<Hmac<Sha256>>,
}

fn hmac(key: &[u8]) -> Hmac<Sha256> {
    Hmac::new_from_slice(key).unwrap_or_else(|_| unreachable!("HMAC accepts keys of any length"))
}

impl SyncCodec {
    /// Creates a codec. `key` also has other uses, so a separate sync key is derived from it.
    pub fn new(id: u8, key: Option<&[u8]>) -> SyncCodec {
        SyncCodec {
            id,
            mac: key.map(|key| hmac(&hmac(key).chain_update(b"plinth lvs sync").finalize().into_bytes())),
        }
    }

    pub(crate) fn is_keyed(&self) -> bool {
        self.mac.is_some()
    }

    fn tag(&self, bytes: &[u8]) -> Vec<u8> {
        match &self.mac {
            Some(mac) => mac.clone().chain_update(bytes).finalize().into_bytes()[..TAG_BYTES].to_vec(),
            None => crc32c::crc32c(bytes).to_be_bytes().to_vec(),
        }
    }

    /// Appends the MAC or checksum to `bytes`.
    pub fn seal(&self, mut bytes: Vec<u8>) -> Vec<u8> {
        bytes.extend_from_slice(&self.tag(&bytes));
        bytes
    }

    fn header(&self, kind: u8, endpoints: DatagramEndpoints, body_bytes: usize) -> Vec<u8> {
        let mut buffer = Vec::with_capacity(DATA_OVERHEAD_BYTES + body_bytes);
        buffer.extend(MAGIC.into_iter().chain([VERSION, self.id, kind, self.is_keyed().into()]));
        buffer.extend(
            [endpoints.sender, endpoints.receiver, endpoints.token, endpoints.echo]
                .into_iter()
                .flat_map(u64::to_be_bytes),
        );
        buffer
    }

    pub(crate) fn status(&self, endpoints: DatagramEndpoints, s: &Status) -> Vec<u8> {
        let mut buffer = self.header(STATUS, endpoints, 32);
        buffer.extend([s.counter, s.entries, s.next].into_iter().flat_map(u64::to_be_bytes));
        buffer.extend(s.received_bitmap.to_be_bytes());

        buffer.push(
            u8::from(s.is_synced)
                | u8::from(s.is_receiving_from_peer) << 1
                | u8::from(s.is_leaving) << 2
                | u8::from(s.is_lagging) << 3,
        );

        self.seal(buffer)
    }

    pub(crate) fn data(
        &self,
        endpoints: DatagramEndpoints,
        number: u64,
        age_ms: u32,
        is_end_of_table: bool,
        records: &[u8],
    ) -> Vec<u8> {
        let mut buffer = self.header(DATA, endpoints, records.len());
        buffer.extend(number.to_be_bytes());
        buffer.extend(age_ms.to_be_bytes());
        buffer.push(is_end_of_table.into());
        buffer.extend_from_slice(records);

        self.seal(buffer)
    }

    /// Verifies and decodes a datagram. Returns `None` if it is addressed to a director other than `local_id`, or was sent by
    /// `local_id`.
    pub(crate) fn open(
        &self,
        bytes: &[u8],
        local_id: u64,
    ) -> Result<Option<(DatagramEndpoints, DatagramBody)>, DatagramError> {
        let mut r = DatagramReader(bytes.strip_prefix(&MAGIC).ok_or(DatagramError::UnknownProtocol)?);
        let [version, id, kind, keyed] = r.array().ok_or(DatagramError::Malformed)?;
        match (keyed != 0, self.is_keyed()) {
            _ if version != VERSION => return Err(DatagramError::Version(version)),
            _ if id != self.id => return Err(DatagramError::OtherId(id)),
            (false, true) => return Err(DatagramError::Unkeyed),
            (true, false) => return Err(DatagramError::Keyed),
            _ => {}
        }

        let mut endpoints = || {
            Some(DatagramEndpoints { sender: r.u64()?, receiver: r.u64()?, token: r.u64()?, echo: r.u64()? })
        };
        let endpoints = endpoints().ok_or(DatagramError::Malformed)?;
        if endpoints.sender == local_id || ![0, local_id].contains(&endpoints.receiver) {
            return Ok(None);
        }

        let tag_bytes = if self.is_keyed() { TAG_BYTES } else { 4 };
        let (body, tag) = r.0.split_at(r.0.len().checked_sub(tag_bytes).ok_or(DatagramError::Malformed)?);
        if !bool::from(self.tag(&bytes[..bytes.len() - tag_bytes]).ct_eq(tag)) {
            return Err(if self.is_keyed() { DatagramError::OtherKey } else { DatagramError::Malformed });
        }

        let body = decode_body(kind, &mut DatagramReader(body))
            .filter(|_| endpoints.sender != 0)
            .ok_or(DatagramError::Malformed)?;
        Ok(Some((endpoints, body)))
    }
}

fn decode_body(kind: u8, r: &mut DatagramReader<'_>) -> Option<DatagramBody> {
    match kind {
        STATUS => {
            let counter = r.u64()?;
            let entries = r.u64()?;
            let next = r.u64()?;
            let received_bitmap = u128::from_be_bytes(r.array()?);
            let flags = r.u8()?;
            let [is_synced, is_receiving_from_peer, is_leaving, is_lagging] =
                [1, 2, 4, 8].map(|flag| flags & flag != 0);

            let status = Status {
                counter,
                entries,
                next,
                received_bitmap,
                is_synced,
                is_receiving_from_peer,
                is_leaving,
                is_lagging,
            };

            r.0.is_empty().then_some(DatagramBody::Status(status))
        }
        DATA => {
            let number = r.u64()?;
            let age_ms = r.u32()?;
            let is_end_of_table = r.u8()? & 1 != 0;
            let mut connections = record::unpack(r.0)?;
            for c in connections.iter_mut().filter(|c| c.expires_ms > 0) {
                c.expires_ms = c.expires_ms.saturating_sub(age_ms).max(1);
            }

            Some(DatagramBody::Data(Data { number, is_end_of_table, connections }))
        }
        _ => None,
    }
}
