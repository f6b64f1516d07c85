//! Health checks. Identical checks are run only once.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::model::script::Script;

/// A health check and its schedule.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Check {
    /// The address to check.
    pub address: SocketAddr,
    /// The source address.
    pub source: Option<IpAddr>,
    /// The socket options.
    pub via: CheckSocketOptions,
    /// The probe to run.
    pub probe: Probe,
    /// The interval between runs.
    pub interval_ms: u32,
    /// The delay before the next run if a run has failed but the check does not count as down yet.
    pub retry_ms: u32,
    /// How long to wait for the reply.
    pub timeout_ms: u32,
    /// Number of consecutive failures that mark the check as down.
    pub fall: u32,
    /// Number of consecutive successes that mark the check as up again.
    pub rise: u32,
}

/// Options of a check's socket.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CheckSocketOptions {
    /// The interface to bind to.
    pub interface: Option<String>,
    /// The source port, or 0 for any.
    pub port: u16,
    /// The firewall mark for the check's packets, or 0 for none.
    pub mark: u32,
}

/// What a check tests.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Probe {
    /// Whether the server accepts a TCP connection.
    Tcp,
    /// Whether the server answers any of the given number of echo requests. The timeout covers all requests together.
    Ping(u32),
    /// Whether a datagram is answered, or at least not refused.
    Udp(Udp),
    /// A DNS query.
    Dns(Dns),
    /// An HTTP request.
    Http(Box<Http>),
    /// A protocol exchange over TCP, optionally within TLS.
    Dialogue(Dialogue, Option<Tls>),
    /// Whether OPTIONS is answered with 200.
    Sip {
        /// The SIP address, as `user@host`.
        user: String,
        /// Use TCP instead of UDP.
        over_tcp: bool,
    },
    /// Whether an Access-Request is accepted.
    Radius {
        /// The user to authenticate.
        login: Login,
        /// The secret shared by client and server.
        secret: Secret,
    },
    /// Whether a program exits with 0.
    Script {
        /// The program.
        script: Script,
        /// If set, exit codes 2 to 255 also count as success, and set the server's weight to 0 to 253 respectively.
        sets_weight: bool,
    },
    /// Reads a number from a file. A missing file counts as 0.
    File {
        /// The file.
        path: String,
        /// The file's number is multiplied by this factor and added to `weight`. If the factor is 0, any nonzero number is a failure.
        factor: i32,
        /// Inverts the number's effect.
        reverse: bool,
        /// The server's configured weight.
        weight: u32,
    },
    /// Passes if none of these files exists.
    Maintenance(Vec<String>),
    /// Alternates between one run of the inner probe and the given number of [`Probe::Tcp`] runs. The inner probe always runs first,
    /// and again after a failure.
    #[serde(rename = "seldom")]
    Interleaved(Box<Probe>, u32),
}

/// A password. It is neither printed nor serialized.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Secret {
    /// The password's text.
    #[serde(skip)]
    pub text: String,
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

/// An account on a server.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Login {
    /// The user name. If empty, there is no login.
    pub user: String,
    /// The user's password.
    pub password: Secret,
}

/// TLS settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Tls {
    /// The server name to send (SNI).
    pub name: Option<String>,
    /// A PEM file with the CA that must have signed the server's certificate. If `None`, any certificate is accepted.
    pub authority: Option<String>,
    /// The PEM files of the director's own certificate and key.
    pub identity: Option<(String, String)>,
}

/// The settings of a [`Probe::Udp`].
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Udp {
    /// The datagram to send.
    pub payload: Vec<u8>,
    /// The expected first bytes of the reply, each with a mask of the bits to compare. If `None`, the check also passes without a
    /// reply.
    pub reply: Option<Vec<(u8, u8)>>,
    /// The minimum and maximum length of the reply.
    pub reply_bytes: (u16, u16),
}

/// The settings of a [`Probe::Dns`].
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Dns {
    /// The name to query.
    pub name: String,
    /// QTYPE (RFC 1035 3.2.2).
    pub kind: u16,
    /// A regular expression that one address or name in the answer must match. If `None`, any answer without an error passes.
    pub expect: Option<String>,
    /// Use TCP instead of UDP.
    pub over_tcp: bool,
}

/// The settings of a [`Probe::Http`].
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Http {
    /// A path, or a URL for a proxy.
    pub path: String,
    /// The `Host` header. Defaults to the server's address.
    pub host: Option<String>,
    /// Use HEAD instead of GET.
    pub is_head: bool,
    /// Use HTTP/1.1 instead of 1.0.
    pub is_1_1: bool,
    /// Follow redirects on the same server.
    #[serde(rename = "follows")]
    pub follows_redirects: bool,
    /// The ranges of acceptable status codes. If empty, 200 to 299.
    pub statuses: Vec<(u16, u16)>,
    /// The expected MD5 digest of the body.
    pub digest: Option<[u8; 16]>,
    /// The text to search for in the body.
    pub text: Option<BodyMatch>,
    /// The TLS settings, for HTTPS.
    pub tls: Option<Tls>,
}

/// A search in a response body.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BodyMatch {
    /// A regular expression.
    pub pattern: String,
    /// If set, a match is a failure.
    pub is_unwanted: bool,
    /// The first offset at which a match may start.
    pub from: u32,
    /// The last offset at which a match may start.
    pub to: Option<u32>,
}

/// The protocol of a [`Probe::Dialogue`]. Each `expect` is a regular expression.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Dialogue {
    /// SMTP greeting, HELO with this name, and QUIT.
    Smtp(String),
    /// POP3 greeting and login.
    Pop(Login),
    /// IMAP greeting and login.
    Imap(Login),
    /// NNTP greeting.
    Nntp,
    /// FTP login and a file download.
    Ftp {
        /// The account to log in with.
        login: Login,
        /// The file to download. If `None`, the login is enough.
        path: Option<String>,
        /// The pattern that the file must contain.
        expect: String,
    },
    /// LDAP bind and a search for one entry.
    Ldap {
        /// The account to bind with.
        login: Login,
        /// The entry to search for.
        base: String,
        /// The pattern that the entry's name must contain.
        expect: String,
    },
    /// MySQL login and a query.
    Mysql(SqlQuery),
    /// PostgreSQL login and a query.
    Pgsql(SqlQuery),
    /// iSCSI login and logout.
    Iscsi {
        /// The director's initiator name.
        initiator: String,
        /// The target to log in to, or `None` for a discovery session.
        target: Option<String>,
    },
    /// Sends a text and expects a matching line in the reply.
    #[serde(rename = "plain")]
    SendExpect {
        /// The text to send.
        send: Secret,
        /// The pattern that a line must contain.
        expect: String,
    },
}

/// An SQL query that must return at least one row.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SqlQuery {
    /// The account to log in with.
    pub login: Login,
    /// The database. If empty, the server's default.
    pub database: String,
    /// The statement.
    pub text: String,
}

impl Check {
    /// Creates a check with keepalived's default schedule.
    pub fn new(address: SocketAddr, probe: Probe) -> Check {
        let source = None;
        let via = CheckSocketOptions::default();
        Check {
            address,
            source,
            via,
            probe,
            interval_ms: 60_000,
            retry_ms: 1000,
            timeout_ms: 5000,
            fall: 2,
            rise: 1,
        }
    }

    /// Describes the check briefly and without secrets, such as `TCP 10.0.0.1:80`.
    pub fn describe(&self) -> String {
        base::text::escape_unprintable(&self.probe.describe(self.address)).into_owned()
    }
}

impl Probe {
    /// Omits script arguments and URL queries, because they may contain secrets.
    fn describe(&self, address: SocketAddr) -> String {
        let secure = |tls: &Option<Tls>| if tls.is_some() { "S" } else { "" };
        match self {
            Probe::Tcp => format!("TCP {address}"),
            Probe::Ping(_) => format!("ping {}", address.ip()),
            Probe::Udp(_) => format!("UDP {address}"),
            Probe::Dns(dns) => format!("DNS {address} {}", dns.name),
            Probe::Http(http) => {
                let path = http.path.split('?').next().unwrap_or_default();
                let path =
                    if path.contains("://") { path.rsplit('@').next().unwrap_or_default() } else { path };
                format!("HTTP{} {address} {path}", secure(&http.tls))
            }
            Probe::Dialogue(Dialogue::Iscsi { target: Some(target), .. }, _) => {
                format!("iSCSI {address} {target}")
            }
            Probe::Dialogue(dialogue, tls) => format!("{}{} {address}", dialogue.name(), secure(tls)),
            Probe::Sip { .. } => format!("SIP {address}"),
            Probe::Radius { .. } => format!("RADIUS {address}"),
            Probe::Script { script, .. } => {
                format!("script {}", script.args.first().map_or("", String::as_str))
            }
            Probe::File { path, .. } => format!("file {path}"),
            Probe::Maintenance(_) => format!("maintenance {address}"),
            Probe::Interleaved(probe, _) => format!("{} or TCP", probe.describe(address)),
        }
    }
}

impl Dialogue {
    fn name(&self) -> &'static str {
        match self {
            Dialogue::Smtp(_) => "SMTP",
            Dialogue::Pop(_) => "POP3",
            Dialogue::Imap(_) => "IMAP",
            Dialogue::Nntp => "NNTP",
            Dialogue::Ftp { .. } => "FTP",
            Dialogue::Ldap { .. } => "LDAP",
            Dialogue::Mysql(_) => "MySQL",
            Dialogue::Pgsql(_) => "PostgreSQL",
            Dialogue::Iscsi { .. } => "iSCSI",
            Dialogue::SendExpect { .. } => "simpletcp",
        }
    }
}

/// The current state of a check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckHealth {
    /// The verdict, or `None` until the first success or failure.
    pub is_up: Option<bool>,
    /// The weight that a script or a file requests.
    pub weight: Option<u32>,
    /// Why the check last failed, or could not be run.
    #[serde(rename = "why")]
    pub last_error: Option<String>,
    /// Number of runs.
    pub runs: u64,
    /// Number of failed runs.
    pub failures: u64,
    /// Number of verdict changes.
    pub changes: u64,
}
