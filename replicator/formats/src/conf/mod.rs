//! Parser for drbd.conf, with the grammar of DRBD 8.4 and DRBD 9's syntax for two nodes.
//!
//! [`read`] parses a file and its includes into a [`Configuration`], or reports all problems together, each with its file, line
//! and the expected syntax. One table ([`options`]) drives parsing, help and the typed options. [`Configuration::net_options`]
//! and similar methods return a resource's effective options after inheritance. [`dump`] and [`dump_xml`] print a configuration
//! as `drbdadm` does.
//!
//! ```
//! use replicator_formats::conf::{SourceFile, read};
//!
//! let text = "resource r0 {
//!     device minor 0; disk /dev/sdb1; meta-disk internal;
//!     net { protocol B; }
//!     on alice { address 10.1.1.31:7789; }
//!     on bob { address 10.1.1.32:7789; }
//! }";
//! let main = SourceFile { name: "/etc/drbd.conf".into(), text: text.into() };
//! let configuration = read(main, &mut |_, _| Ok(Vec::new())).unwrap().configuration;
//! let r0 = configuration.resource("r0").unwrap();
//! let net = configuration.net_options(r0, &r0.hosts[0]);
//! assert_eq!((net.protocol.word(), net.timeout_tenths), ("B", 60));
//! ```

mod auto_promote;
mod diagnostics;
mod dump;
mod grammar;
mod local_host;
mod model;
pub mod options;
mod parse;
mod quorum;
pub mod request;
mod resolve;
mod stacked;
mod syntax;
#[cfg(test)]
mod tests;
mod validate;
mod xml;

pub use diagnostics::{ConfigDiagnostic, PROBLEMS_MAX, SourceLocation};
pub use dump::{dump, dump_resource, quoted};
pub use local_host::{LocalHost, PeerLookupError};
pub use model::*;
pub use options::AUTO_PROMOTE_TIMEOUT_TENTHS_MAX;
pub use parse::{
    FILE_BYTES_MAX, FILES_MAX, IncludeResolver, ParsedConfig, RESOURCES_MAX, SourceFile, read, read_all,
};
pub use xml::{dump_resource_xml, dump_xml};
