//! The errors of the NVMe host.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use base::shell_command;

/// Why the NVMe host cannot be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum NvmeError {
    /// A file cannot be used.
    #[error("{}: {cause}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        cause: io::Error,
    },
    /// A name or ID is malformed.
    #[error("invalid {what} {text:?}")]
    Invalid {
        /// What was expected, and where.
        what: &'static str,
        /// What was found.
        text: String,
    },
    /// The kernel's driver is missing.
    #[error(
        "cannot load the kernel module nvme_tcp ({0}); on Ubuntu, it is in the package linux-modules-extra"
    )]
    NoDriver(String),
    /// The kernel cannot authenticate as the host with this name.
    #[error(
        "this host's kernel was built without DH-HMAC-CHAP (CONFIG_NVME_HOST_AUTH); use a kernel that has it, or turn off the \
         host's authentication with `{}` on a storage node",
        shell_command!("plinth host update {} --no-chap", .0)
    )]
    NoAuthentication(String),
    /// Each path would become a disk of its own.
    #[error(
        "{0} has several portals, but the kernel's native NVMe multipath is off; use a kernel with CONFIG_NVME_MULTIPATH, and \
         boot it with nvme_core.multipath=Y"
    )]
    NoMultipath(String),
    /// The target does not accept the host's secret, or demands one.
    #[error("{subsystem} at {portal} requires another secret")]
    Rejected {
        /// Its NQN.
        subsystem: String,
        /// Its address.
        portal: SocketAddr,
    },
    /// The target has refused the connection. The kernel reports a busy target and an unknown host alike.
    #[error(
        "{subsystem} at {portal} is busy, does not exist there, does not know this host, or requires a secret; the log of that node \
         has the reason"
    )]
    Refused {
        /// Its NQN.
        subsystem: String,
        /// Its address.
        portal: SocketAddr,
    },
    /// Something accepts connections there, but does not reply.
    #[error("{0} does not answer as an NVMe/TCP target; use the NVMe portals that `plinth pool show` lists")]
    Silent(SocketAddr),
    /// There was no reply.
    #[error("cannot connect to {subsystem} at {portal}: {cause}")]
    Unreachable {
        /// Its NQN.
        subsystem: String,
        /// Its address.
        portal: SocketAddr,
        /// The underlying error.
        cause: io::Error,
    },
    /// A controller cannot be replaced.
    #[error(
        "cannot give a secret to the connection to {0}, because it is a volume's only path; try again when the pool is online"
    )]
    OnlyPath(SocketAddr),
}

impl NvmeError {
    pub(super) fn file<E: Into<io::Error>>(path: &Path) -> impl Fn(E) -> NvmeError {
        move |cause| NvmeError::File { path: path.to_owned(), cause: cause.into() }
    }

    /// Whether another portal, or a later attempt, may succeed.
    pub fn is_temporary(&self) -> bool {
        matches!(self, NvmeError::Refused { .. } | NvmeError::Silent(_) | NvmeError::Unreachable { .. })
    }
}
