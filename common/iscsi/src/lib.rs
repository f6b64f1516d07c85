//! The iSCSI wire format (RFC 7143): converts between bytes and types, for both ends of a connection. Sans-IO: no sockets, clock
//! or tasks. The session state machines of the target and the initiator are built on this crate.
//!
//! | module | contents | RFC 7143 |
//! |---|---|---|
//! | [`pdu`] | every PDU's basic header segment, framing, additional header segments, codes | 11 |
//! | [`serial`] | serial number arithmetic for CmdSN, StatSN, DataSN | 4.2.2.1 |
//! | [`digest`] | CRC32C header and data digests | 11.2.3 |
//! | [`text`] | parsing and writing `key=value` text, value encodings | 6.1 |
//! | [`params`] | the table of keys, one side's settings, and the negotiated values | 13 |
//! | [`negotiate`] | the negotiation, for either role | 6.2, 6.3, 13 |
//! | [`discovery`] | the SendTargets response | C |
//! | [`chap`] | AuthMethod and CHAP, for either role | 12.1 |
//! | [`name`] | iSCSI names | 4.2.7 |
//! | [`address`] | TargetAddress | 13.8 |
//! | [`batch`] | serializing outgoing PDUs | |
//! | [`staging`] | the buffer between a connection's receives and its parser | |
//! | [`isid`] | initiator session IDs | 11.12.5 |
//! | [`lun`] | the 8-byte LUN field | 11.2.1.7, SAM-5 4.7 |
//!
//! Everything that is parsed here comes from the network. Parsing never panics, never allocates an unbounded amount chosen by the
//! peer, and reports which field is wrong.

pub mod address;
pub mod batch;
pub mod chap;
pub mod digest;
pub mod discovery;
pub mod isid;
pub mod lun;
pub mod name;
pub mod negotiate;
pub mod params;
pub mod pdu;
pub mod serial;
pub mod staging;
pub mod text;
