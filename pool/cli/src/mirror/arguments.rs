//! The arguments of `plinth mirror`.

use std::io::Read;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use pool_catalog::mirrors::{
    DEFAULT_PORT, IncomingSettings, Mirror, MirrorSettings, MirrorUrl, OutgoingSettings, key_bytes,
};
use pool_catalog::{ErrorKind, Secret};
use tool::size::Size;
use tool::time::interval;

use crate::operands::{ObjectPath, pool_name};

const KEY_FILE_BYTES_MAX: u64 = 4096;
pub const TEST_SUFFIX: &str = "-test";

/// Keep copies of volumes in a pool at another site. A mirror is named POOL/NAME
#[derive(Debug, Subcommand)]
pub enum Command {
    /// At the destination: prepare a mirror and print its key, or change its settings
    Accept {
        /// POOL/NAME
        mirror: ObjectPath,
        #[command(flatten)]
        options: IncomingOptions,
        /// Replace the key. The old one stops working immediately
        #[arg(long)]
        new_key: bool,
    },
    /// At the source: start to mirror volumes as one consistent group, or change the settings
    Create {
        /// POOL/VOLUME, all in the same pool
        #[arg(required_unless_present = "group")]
        volumes: Vec<ObjectPath>,
        /// A protection group, whose volumes the mirror always has
        #[arg(long, value_name = "POOL/NAME", conflicts_with = "volumes")]
        group: Option<ObjectPath>,
        /// The mirror's name, instead of that of its group or first volume
        #[arg(long)]
        name: Option<String>,
        /// The destination, as plinth://HOST[:PORT]/POOL. For a pool that fails over, HOST is its floating address
        #[arg(long, value_name = "URL")]
        to: Option<MirrorUrl>,
        #[command(flatten)]
        options: OutgoingOptions,
    },
    /// At the source: add volumes to a mirror. The next copy includes them
    Add {
        /// POOL/NAME
        mirror: ObjectPath,
        /// Volumes of the same pool
        #[arg(required = true)]
        volumes: Vec<String>,
    },
    /// At the source: stop mirroring some volumes. The destination keeps them with their retained copies
    Remove {
        /// POOL/NAME
        mirror: ObjectPath,
        /// Volumes of the same pool
        #[arg(required = true)]
        volumes: Vec<String>,
    },
    /// List the mirrors. Exit code 3: a mirror has a problem
    List {
        /// Only those of this pool
        #[arg(value_parser = pool_name)]
        pool: Option<String>,
    },
    /// Show a mirror
    Show {
        /// POOL/NAME
        mirror: ObjectPath,
    },
    /// At the source: make a copy now, and wait until it is complete
    Sync {
        /// POOL/NAME
        mirror: ObjectPath,
        /// Abandon an unfinished copy instead of finishing it first
        #[arg(long)]
        restart: bool,
        /// Read the volumes at both sites, and resend what differs
        #[arg(long, conflicts_with = "restart")]
        verify: bool,
    },
    /// At the destination: make writable clones of the latest copy, while the mirror continues
    Test {
        /// POOL/NAME
        mirror: ObjectPath,
        /// Map the clones to this host or group; can be repeated
        #[arg(long)]
        host: Vec<String>,
        /// What to append to the names of the volumes
        #[arg(long, default_value = TEST_SUFFIX, allow_hyphen_values = true)]
        suffix: String,
    },
    /// At the destination: stop receiving, and make the latest copy writable. At the source: cancel a failback
    Promote {
        /// POOL/NAME
        mirror: ObjectPath,
        /// Map the volumes to this host or group; can be repeated
        #[arg(long)]
        host: Vec<String>,
        /// Promote even during the last transfer of a failback; the other site must be powered off or destroyed
        #[arg(long)]
        force: bool,
    },
    /// At the source: fetch the promoted copy's changes, and mirror to it again. Exit code 3: that copy is still mapped
    Failback {
        /// POOL/NAME
        mirror: ObjectPath,
        /// The other site, if it has moved or this pool is new
        #[arg(long, value_name = "URL")]
        from: Option<MirrorUrl>,
        #[command(flatten)]
        options: OutgoingOptions,
    },
    /// Delete this site's side of a mirror. The volumes and the destination's snapshots remain
    Delete {
        /// POOL/NAME
        mirror: ObjectPath,
    },
}

#[derive(Debug, Args)]
pub struct IncomingOptions {
    /// How many earlier copies to retain [initially: 48]
    #[arg(long, value_name = "N")]
    pub keep: Option<u32>,
    /// The minimum time between the retained copies [initially: 1h]
    #[arg(long, value_name = "INTERVAL", value_parser = interval)]
    pub keep_every: Option<u64>,
    /// What to put before the names of the volumes
    #[arg(long)]
    pub prefix: Option<String>,
    /// PORT, IP or IP:PORT [initially: port 5408 of all addresses]
    #[arg(long, value_name = "ADDRESS", value_parser = listen_address)]
    pub listen: Option<SocketAddr>,
}

fn listen_address(text: &str) -> Result<SocketAddr, &'static str> {
    let port = text.parse().ok().map(|port: u16| (Ipv6Addr::UNSPECIFIED, port).into());
    let ip = text.parse().ok().map(|ip: IpAddr| (ip, DEFAULT_PORT).into());
    port.or(ip).or_else(|| text.parse().ok()).ok_or("expected PORT, IP or IP:PORT")
}

pub fn incoming(mirror: Option<&Mirror>) -> Option<&IncomingSettings> {
    if let MirrorSettings::Incoming(settings) = &mirror?.settings { Some(settings) } else { None }
}

impl IncomingOptions {
    /// Omitted options keep their values.
    pub fn settings(self, old: Option<&IncomingSettings>) -> IncomingSettings {
        IncomingSettings {
            listen: self
                .listen
                .or(old.map(|old| old.listen))
                .unwrap_or((Ipv6Addr::UNSPECIFIED, DEFAULT_PORT).into()),
            prefix: self.prefix.or_else(|| Some(old?.prefix.clone())).unwrap_or_default(),
            keep: self.keep.or(old.map(|old| old.keep)).unwrap_or(48),
            keep_every_seconds: self.keep_every.or(old.map(|old| old.keep_every_seconds)).unwrap_or(3600),
        }
    }
}

#[derive(Debug, Default, Args)]
pub struct OutgoingOptions {
    /// The file with the key from `plinth mirror accept`, or - for standard input
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    /// The key itself, from the REST API.
    #[arg(skip)]
    pub key: Option<Secret>,
    /// The interval between copies [initially: 5m]
    #[arg(long, value_name = "INTERVAL", value_parser = interval)]
    pub every: Option<u64>,
    /// Report a problem if the last complete copy is older than this [initially: three intervals, and at least 1m]
    #[arg(long, value_name = "INTERVAL", value_parser = interval)]
    pub max_age: Option<u64>,
    /// The limit on network traffic in bytes per second, such as 10M, or 0 for none
    #[arg(long, value_name = "SIZE")]
    pub bandwidth: Option<Size>,
}

fn parse_key(text: &str) -> Result<Secret> {
    let key = Secret(base::text::decode(text.as_bytes()).text.trim().to_lowercase());
    Ok(key_bytes(&key).map(|_| key)?)
}

impl OutgoingOptions {
    fn key(&self) -> Result<Option<Secret>> {
        let Some(path) = &self.key_file else {
            return self.key.as_ref().map(|key| parse_key(&key.0)).transpose();
        };
        let read = || -> Result<Secret> {
            let file = std::fs::File::open(if path == "-" { "/dev/stdin".as_ref() } else { path.as_path() })?;
            parse_key(&std::io::read_to_string(file.take(KEY_FILE_BYTES_MAX))?)
        };

        read().map(Some).with_context(|| format!("cannot read the key from the text file {}", path.display()))
    }

    /// Omitted options keep their values. `url_option` names the option that `url` comes from.
    pub fn settings(
        &self,
        url: Option<MirrorUrl>,
        url_option: &str,
        mirror: Option<&Mirror>,
    ) -> Result<(Secret, OutgoingSettings)> {
        let old = match mirror.map(|mirror| &mirror.settings) {
            Some(MirrorSettings::Outgoing(old)) => Some(old),
            Some(MirrorSettings::Incoming(_)) => {
                anyhow::bail!("this site is the mirror's destination; run this command at its source")
            }
            None => None,
        };

        let missing = || {
            ErrorKind::Invalid.error(format!(
                "this pool has no such mirror, and a new one needs {url_option} and --key-file; `plinth mirror accept` at the other site prints the key"
            ))
        };

        let settings = OutgoingSettings {
            url: url.or_else(|| Some(old?.url.clone())).ok_or_else(missing)?,
            every_seconds: self.every.or(old.map(|old| old.every_seconds)).unwrap_or(300),
            max_age_seconds: self.max_age.or_else(|| old?.max_age_seconds),
            bytes_per_second: self
                .bandwidth
                .map(|size| size.0)
                .or(old.map(|old| old.bytes_per_second))
                .unwrap_or(0),
        };

        Ok((self.key()?.or_else(|| Some(mirror?.key.clone())).ok_or_else(missing)?, settings))
    }
}
