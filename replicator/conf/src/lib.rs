//! Parser for drbd.conf, with the grammar of DRBD 8.4.
//!
//! [`read`] parses a file and its includes into a [`Configuration`], or reports all problems together, each with its file, line
//! and the expected syntax. One table ([`options`]) drives parsing, help and the typed options. [`Configuration::net_options`]
//! and similar methods return a resource's effective options after inheritance. [`dump`] and [`dump_xml`] print a configuration
//! as `drbdadm` does.
//!
//! ```
//! use plinth_replicator_conf::{Source, read};
//!
//! let text = "resource r0 {
//!     device minor 0; disk /dev/sdb1; meta-disk internal;
//!     net { protocol B; }
//!     on alice { address 10.1.1.31:7789; }
//!     on bob { address 10.1.1.32:7789; }
//! }";
//! let main = Source { name: "/etc/drbd.conf".into(), text: text.into() };
//! let configuration = read(main, &mut |_, _| Ok(Vec::new())).unwrap().configuration;
//! let r0 = configuration.resource("r0").unwrap();
//! let net = configuration.net_options(r0, &r0.hosts[0]);
//! assert_eq!((net.protocol.word(), net.timeout_tenths), ("B", 60));
//! ```

mod dump;
mod grammar;
mod model;
mod node;
pub mod options;
mod parse;
pub mod pattern;
mod problem;
pub mod request;
mod resolve;
mod rules;
mod stacked;
mod syntax;
#[cfg(test)]
mod tests;
mod xml;

pub use dump::{dump, dump_resource, quoted};
pub use model::*;
pub use node::{NoPeer, Node};
pub use parse::{FILE_BYTES_MAX, FILES_MAX, Include, RESOURCES_MAX, Reading, Source, read, read_all};
pub use problem::{PROBLEMS_MAX, Place, Problem};
pub use xml::{dump_resource_xml, dump_xml};
