//! The DRBD 8.4 wire protocol (versions 86 to 101): its types, their meaning and their encoding.
//!
//! | module | contents |
//! |---|---|
//! | [`version`] | versions and feature bits, including Plinth's extensions, and what each version added |
//! | [`hello`] | the packets that precede version negotiation |
//! | [`wire_format`] | the negotiated parameters, and the resulting header formats |
//! | [`frame`] | a header with the validated sizes of the parts that follow it |
//! | [`packet`] | the packets of the data socket and the meta socket |
//! | [`bitmap`] | bitmap transfer, plain and run-length encoded |
//! | [`digest`], [`auth`] | data digests, and challenge-response authentication |
//! | [`state`], [`policy`], [`uuid`], [`block`], [`algorithm_name`] | DRBD's basic types |
//!
//! A packet is received in steps, so that its payload can go directly into its final buffer:
//!
//! ```
//! use replicator_formats::wire::{DataPacket, WireFormat, Features, Frame, PacketHead, SocketKind, ProtocolVersion};
//!
//! # let stream: Vec<u8> = [
//! #     &[0x86, 0x20, 0xec, 0x20, 0, 0, 0, 0, 0, 0, 2, 0x18, 0, 0, 0, 0][..],
//! #     &[0, 0, 0, 0, 0, 0, 0, 8, 1, 2, 3, 4, 5, 6, 7, 8, 0, 0, 0, 1, 0, 0, 1, 2], &[7; 512],
//! # ].concat();
//! let format = WireFormat::new(ProtocolVersion::MAX, Features::ALL);
//! let Some((frame, head, rest)) = Frame::split(&format, SocketKind::Data, &stream)? else { panic!("incomplete packet") };
//! let DataPacket::Data(write) = DataPacket::decode(&format, &frame, head)? else { panic!() };
//! // The head says where the next `frame.payload` bytes belong.
//! assert_eq!((write.extent.sector().get(), write.extent.bytes()), (8, 512));
//! assert_eq!(rest.len(), frame.payload as usize);
//! // To send the packet, encode the same head and follow it with the payload from its own buffer.
//! let mut buffer = PacketHead::default();
//! let sent = DataPacket::Data(write).encode(&format, frame.volume, &[], &mut buffer)?;
//! assert_eq!(sent, &stream[..stream.len() - rest.len()]);
//! # Ok::<(), replicator_formats::wire::WireError>(())
//! ```

pub mod algorithm_name;
pub mod auth;
pub mod bitmap;
pub mod block;
mod codes;
mod command;
pub mod digest;
mod error;
mod fields;
pub mod frame;
pub mod hello;
pub mod packet;
pub mod policy;
pub mod state;
pub mod uuid;
pub mod version;
pub mod wire_format;

pub use algorithm_name::AlgorithmName;
pub use block::{BlockId, DpFlags, Extent, Sector, Seq};
pub use command::{Command, SocketKind};
pub use digest::{Algorithm, Digest};
pub use error::WireError;
pub use frame::Frame;
pub use hello::{FeatureOffer, Hello};
pub use packet::{DataPacket, MetaPacket, PacketHead};
pub use policy::{AfterSb0pri, AfterSb1pri, AfterSb2pri, Protocol};
pub use state::{ConnectionState, DiskState, ReplicaState, Role, StateChange};
pub use uuid::{Uuid, UuidFlags, Uuids};
pub use version::{Features, PlinthFeatures, ProtocolVersion};
pub use wire_format::WireFormat;
