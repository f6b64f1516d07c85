//! The address of a Ceph image in qemu's syntax: `rbd:POOL/IMAGE[@SNAPSHOT][:OPTION=VALUE]...`.

use std::str::FromStr;
use std::time::Duration;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(120);
const TIMEOUT_S_MAX: u64 = 86_400;

/// Why a name is not the address of an image.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    /// The part before the options is invalid.
    #[error("[POOL/[NAMESPACE/]]IMAGE[@SNAPSHOT] is right")]
    Syntax,
    /// This configuration file's path is not absolute.
    #[error("conf={0}: a whole path is right")]
    RelativeConf(String),
    /// This option has no value.
    #[error("{0}=NAME is right")]
    MissingValue(String),
    /// This `timeout` option is out of range.
    #[error("{0}: 1 to {TIMEOUT_S_MAX} seconds are right")]
    Timeout(String),
    /// This option is unknown.
    #[error(
        "`{0}` is no option; there are conf, id, cluster and timeout, and all else belongs into Ceph's files"
    )]
    UnknownOption(String),
}

/// An image, and the client identity with which it is opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageAddress {
    /// The image's pool.
    pub pool: String,
    /// The namespace within the pool, or empty for none.
    pub namespace: String,
    /// The image's name.
    pub image: String,
    /// The snapshot to read instead of the image.
    pub snapshot: Option<String>,
    /// The cluster's configuration file. If `None`, librados searches for it.
    pub conf: Option<String>,
    /// The client's name, without the `client.` prefix.
    pub id: String,
    /// The cluster's name.
    pub cluster: String,
    /// How long requests wait for an unresponsive cluster.
    pub timeout: Duration,
}

impl FromStr for ImageAddress {
    type Err = AddressError;

    fn from_str(name: &str) -> Result<ImageAddress, AddressError> {
        let mut words = name
            .strip_prefix("rbd:")
            .filter(|rest| !rest.contains('\0'))
            .ok_or(AddressError::Syntax)?
            .split(':');
        let path = words.next().unwrap_or_default();
        let (path, snapshot) = path.split_once('@').map_or((path, None), |(path, snap)| (path, Some(snap)));
        let parts: Vec<&str> = path.split('/').collect();
        let (pool, namespace, image) = match parts[..] {
            _ if parts.contains(&"") || snapshot == Some("") => return Err(AddressError::Syntax),
            [image] => ("rbd", "", image),
            [pool, image] => (pool, "", image),
            [pool, namespace, image] => (pool, namespace, image),
            _ => return Err(AddressError::Syntax),
        };
        let mut address = ImageAddress {
            pool: pool.into(),
            namespace: namespace.into(),
            image: image.into(),
            snapshot: snapshot.map(Into::into),
            conf: None,
            id: "admin".into(),
            cluster: "ceph".into(),
            timeout: DEFAULT_TIMEOUT,
        };
        for word in words {
            match word.split_once('=').unwrap_or((word, "")) {
                ("conf", path) if path.starts_with('/') => address.conf = Some(path.into()),
                ("conf", path) => return Err(AddressError::RelativeConf(path.into())),
                (key @ ("id" | "cluster"), "") => return Err(AddressError::MissingValue(key.into())),
                ("id", id) => address.id = id.into(),
                ("cluster", cluster) => address.cluster = cluster.into(),
                ("timeout", seconds) => {
                    let seconds = seconds.parse().ok().filter(|s| (1..=TIMEOUT_S_MAX).contains(s));
                    let wrong = || AddressError::Timeout(word.into());
                    address.timeout = Duration::from_secs(seconds.ok_or_else(wrong)?);
                }
                // Omit the value from the message, because it may be a secret key.
                (key, _) => return Err(AddressError::UnknownOption(key.into())),
            }
        }
        Ok(address)
    }
}
