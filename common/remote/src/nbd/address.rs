//! The address of an NBD export, as a URI (NetworkBlockDevice/nbd, doc/uri.md).

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

const PORT: u16 = 10809;
/// The maximum length of an export name (proto.md, "Conventions").
const EXPORT_BYTES_MAX: usize = 4096;
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(120);
const TIMEOUT_S_MAX: u64 = 86_400;
const SYNTAX_HINT: &str = "expected nbd://HOST[:PORT]/EXPORT or nbd+unix:///EXPORT?socket=PATH";

/// Why a URI is not the address of an export.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    /// The URI has neither of the supported forms.
    #[error("{SYNTAX_HINT}")]
    Syntax,
    /// This `x-timeout` parameter is out of range.
    #[error("invalid timeout `{0}`: expected 1 to {TIMEOUT_S_MAX} seconds")]
    Timeout(String),
    /// This parameter is unknown.
    #[error("unknown parameter `{0}`: expected socket=PATH or x-timeout=SECONDS")]
    UnknownParameter(String),
    /// An `nbd+unix` URI has a host, or lacks an absolute socket path.
    #[error("expected nbd+unix:///EXPORT?socket=PATH with an absolute path")]
    SocketPath,
    /// TLS is not supported.
    #[error("NBD over TLS is not supported; {SYNTAX_HINT}")]
    Tls,
    /// The URL has a user name, and perhaps a password.
    #[error("NBD has no users or passwords; {SYNTAX_HINT}")]
    Credentials,
    /// The export's name is too long.
    #[error("the export name is longer than {EXPORT_BYTES_MAX} bytes")]
    ExportTooLong,
    /// An IPv6 address lacks its closing bracket.
    #[error("an IPv6 address must be enclosed in [ and ]")]
    UnclosedBracket,
    /// This host name is invalid.
    #[error("invalid host `{0}`; {SYNTAX_HINT}")]
    Host(String),
    /// This port is invalid.
    #[error("invalid port `{0}`: expected :1 to :65535")]
    Port(String),
    /// The percent-encoding of this text is invalid.
    #[error(
        "invalid percent-encoding in `{0}`: each % needs two hexadecimal digits, and the result must be UTF-8 without NUL"
    )]
    Encoding(String),
}

/// The address of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServerAddress {
    /// A host's name or address, and a port.
    Tcp(String, u16),
    /// The path of a Unix socket.
    Unix(PathBuf),
}

/// The address of an export.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportAddress {
    /// The server that provides the export.
    pub server: ServerAddress,
    /// The export's name, or empty for the server's default export.
    pub export: String,
    /// How long requests wait for an unreachable server (`x-timeout`).
    pub timeout: Duration,
}

impl fmt::Display for ServerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ServerAddress::Tcp(host, port) if host.contains(':') => write!(f, "[{host}]:{port}"),
            ServerAddress::Tcp(host, port) => write!(f, "{host}:{port}"),
            ServerAddress::Unix(path) => path.display().fmt(f),
        }
    }
}

impl FromStr for ExportAddress {
    type Err = AddressError;

    fn from_str(uri: &str) -> Result<ExportAddress, AddressError> {
        let (scheme, rest) = uri.split_once("://").ok_or(AddressError::Syntax)?;

        // The other errors quote a part of the URL, which could be the password.
        if base::url::without_passwords(uri) != uri {
            return Err(AddressError::Credentials);
        }

        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, export) = rest.split_once('/').unwrap_or((rest, ""));
        let mut socket = None;
        let mut timeout = DEFAULT_TIMEOUT;

        for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
            match parameter.split_once('=') {
                Some(("socket", path)) => socket = Some(percent_decode(path)?),
                Some(("x-timeout", seconds)) => {
                    let seconds = seconds.parse().ok().filter(|s| (1..=TIMEOUT_S_MAX).contains(s));
                    let invalid = || AddressError::Timeout(parameter.into());
                    timeout = Duration::from_secs(seconds.ok_or_else(invalid)?);
                }
                _ => return Err(AddressError::UnknownParameter(parameter.into())),
            }
        }

        let server = match (scheme, socket) {
            ("nbd", None) => parse_tcp_authority(authority)?,
            ("nbd+unix", Some(path)) if authority.is_empty() && path.starts_with('/') => {
                ServerAddress::Unix(path.into())
            }
            ("nbd+unix", _) => return Err(AddressError::SocketPath),
            ("nbds" | "nbds+unix", _) => return Err(AddressError::Tls),
            _ => return Err(AddressError::Syntax),
        };

        let export = percent_decode(export)?;
        if export.len() > EXPORT_BYTES_MAX {
            return Err(AddressError::ExportTooLong);
        }

        Ok(ExportAddress { server, export, timeout })
    }
}

fn parse_tcp_authority(authority: &str) -> Result<ServerAddress, AddressError> {
    let (host, port) = match authority.strip_prefix('[') {
        Some(rest) => rest.split_once(']').ok_or(AddressError::UnclosedBracket)?,
        None => authority.split_at(authority.find(':').unwrap_or(authority.len())),
    };
    if host.is_empty() || !host.chars().all(|c| c.is_ascii_alphanumeric() || ".-_:".contains(c)) {
        return Err(AddressError::Host(host.into()));
    }

    let number = match port {
        "" => Some(PORT),
        given => given.strip_prefix(':').and_then(|number| number.parse().ok()).filter(|number| *number > 0),
    };

    let number = number.ok_or_else(|| AddressError::Port(port.into()))?;
    Ok(ServerAddress::Tcp(host.to_ascii_lowercase(), number))
}

/// Decodes percent-encoding (RFC 3986 2.1).
fn percent_decode(text: &str) -> Result<String, AddressError> {
    let invalid = || AddressError::Encoding(text.into());
    let mut bytes = Vec::new();
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        let mut digit = || char::from(rest.next()?).to_digit(16);
        bytes.push(match byte {
            b'%' => digit().zip(digit()).map(|(high, low)| (high * 16 + low) as u8).ok_or_else(invalid)?,
            plain => plain,
        });
    }

    String::from_utf8(bytes).ok().filter(|text| !text.contains('\0')).ok_or_else(invalid)
}
