//! A mirror's address, key and settings.

use std::fmt;
use std::net::{Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::str::FromStr;

use base::Entropy;
use serde::{Deserialize, Serialize};

use crate::{ErrorKind, INTERVAL_SECONDS_MAX, PoolError, PoolResult, Secret, names};

/// The TCP port on which a destination listens.
pub const DEFAULT_PORT: u16 = 5408;
const KEY_PREFIX: &str = "plinth-mirror-1-";
const HISTORY_MAX: u64 = 1000;

/// Generates a key.
pub fn new_key(entropy: &mut dyn Entropy) -> Secret {
    let mut bytes = [0; 32];
    entropy.fill(&mut bytes);
    Secret(format!("{KEY_PREFIX}{}", base::hex::encode(&bytes)))
}

/// Decodes a key.
pub fn key_bytes(key: &Secret) -> PoolResult<[u8; 32]> {
    let bytes = key.0.strip_prefix(KEY_PREFIX).and_then(|digits| base::hex::decode(digits)?.try_into().ok());
    bytes.ok_or_else(|| {
        ErrorKind::Invalid.error("expected only the key that `plinth mirror accept` has printed")
    })
}

/// `plinth://HOST[:PORT]/POOL`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorUrl {
    /// `HOST:PORT`.
    pub address: String,
    /// The pool.
    pub pool: String,
}

impl FromStr for MirrorUrl {
    type Err = PoolError;

    fn from_str(text: &str) -> PoolResult<MirrorUrl> {
        let parse = || {
            let (address, pool) = text.strip_prefix("plinth://")?.trim_end_matches('/').split_once('/')?;
            let (host, port) = match address.rsplit_once(':').filter(|_| !address.ends_with(']')) {
                Some((host, port)) => (host, port.parse().ok().filter(|port| *port != 0)?),
                None => (address, DEFAULT_PORT),
            };

            let is_valid = match host.strip_prefix('[') {
                Some(rest) => rest.strip_suffix(']')?.parse::<Ipv6Addr>().is_ok(),
                None => names::check_with_limit("host", host, 253).is_ok(),
            };

            (is_valid && names::check_pool(pool).is_ok())
                .then(|| MirrorUrl { address: format!("{host}:{port}"), pool: pool.to_owned() })
        };
        parse().ok_or_else(|| {
            ErrorKind::Invalid
                .error("expected plinth://HOST[:PORT]/POOL, such as plinth://dr.example.com/vault")
        })
    }
}

impl fmt::Display for MirrorUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "plinth://{}/{}", self.address, self.pool)
    }
}

/// The settings of the site that connects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutgoingSettings {
    /// The other site.
    pub url: MirrorUrl,
    /// The interval between copies.
    pub every_seconds: u64,
    /// The target age, instead of one that follows from the interval.
    pub max_age_seconds: Option<u64>,
    /// The limit on network traffic, or 0 for none.
    pub bytes_per_second: u64,
}

/// The settings of the site that listens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncomingSettings {
    /// Where it listens.
    pub listen: SocketAddr,
    /// Precedes the names of the volumes.
    pub prefix: String,
    /// How many copies it retains in addition to the latest one.
    pub keep: u32,
    /// The minimum time between the retained copies.
    pub keep_every_seconds: u64,
}

/// The settings of either site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MirrorSettings {
    /// Those of the site that connects.
    Outgoing(OutgoingSettings),
    /// Those of the site that listens.
    Incoming(IncomingSettings),
}

fn check_range(what: &str, value: u64, range: RangeInclusive<u64>) -> PoolResult {
    if range.contains(&value) {
        return Ok(());
    }

    let (min, max) = range.into_inner();
    Err(ErrorKind::Invalid.error(format!("invalid {what}: expected {min} to {max}, but found {value}")))
}

impl OutgoingSettings {
    /// The limits on network traffic, other than none. A batch must arrive before the receiver times out.
    pub const BYTES_PER_SECOND: RangeInclusive<u64> = 16 << 10..=1 << 40;
    /// The highest target age.
    pub const MAX_AGE_SECONDS_MAX: u64 = 3 * INTERVAL_SECONDS_MAX;

    /// Checks the interval between copies.
    pub fn check_interval(seconds: u64) -> PoolResult {
        check_range("seconds between copies", seconds, 1..=INTERVAL_SECONDS_MAX)
    }

    /// Checks the limit on network traffic.
    pub fn check_bandwidth(bytes_per_second: u64) -> PoolResult {
        match bytes_per_second {
            0 => Ok(()),
            limit => check_range("bytes per second", limit, Self::BYTES_PER_SECOND),
        }
    }

    /// Checks the target age of a mirror whose interval is valid.
    pub fn check_max_age(seconds: u64, every_seconds: u64) -> PoolResult {
        check_range("target age in seconds", seconds, every_seconds + 1..=Self::MAX_AGE_SECONDS_MAX)
    }
}

impl MirrorSettings {
    /// Checks the settings, and returns the target age if they determine it.
    pub(crate) fn check(&self) -> PoolResult<Option<u64>> {
        match self {
            MirrorSettings::Outgoing(OutgoingSettings {
                url,
                every_seconds,
                max_age_seconds,
                bytes_per_second,
            }) => {
                url.to_string().parse::<MirrorUrl>()?;
                OutgoingSettings::check_interval(*every_seconds)?;
                OutgoingSettings::check_bandwidth(*bytes_per_second)?;

                let max_age = max_age_seconds.unwrap_or((3 * every_seconds).max(60));
                OutgoingSettings::check_max_age(max_age, *every_seconds).map(|()| Some(max_age))
            }
            MirrorSettings::Incoming(IncomingSettings { listen, prefix, keep, keep_every_seconds }) => {
                check_range("port", listen.port().into(), 1..=u16::MAX.into())?;
                if !prefix.is_empty() {
                    names::check_with_limit("prefix", prefix, 32)?;
                }

                check_range("number of copies to keep", (*keep).into(), 1..=HISTORY_MAX)?;
                check_range("seconds between retained copies", *keep_every_seconds, 1..=INTERVAL_SECONDS_MAX)
                    .map(|()| None)
            }
        }
    }
}
