//! Netlink, the kernel's interface for networking, packet filters, and drivers with a generic netlink family.
//!
//! ```text
//!   message:  length, type, flags, sequence, port │ protocol header │ attributes
//!   replies:  messages with the same sequence number, then an acknowledgement; for a dump, many messages, then an end marker
//! ```
//!
//! This example lists the host's addresses:
//!
//! ```
//! use linux::netlink::{Attributes, Protocol, Socket};
//!
//! const RTM_GETADDR: u16 = 22;
//! const IFA_ADDRESS: u16 = 1;
//!
//! let route = Socket::open(Protocol::Route)?;
//! // struct ifaddrmsg: any family, any interface.
//! for message in route.dump(RTM_GETADDR, &[0; 8])? {
//!     let address = message.attributes(8).get(IFA_ADDRESS);
//!     println!("{address:?}");
//! }
//! # std::io::Result::Ok(())
//! ```
//!
//! [`Family`] looks up a driver's family by name.

mod attributes;
mod family;
mod message;
mod socket;

pub use attributes::{Attributes, ReceivedAttributes};
pub use family::Family;
pub use message::Message;
pub use socket::{Protocol, Socket, flag};
