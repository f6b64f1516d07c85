//! The address of a Ceph image in qemu's syntax: `rbd:POOL/IMAGE[@SNAPSHOT][:OPTION=VALUE]...`.

use std::str::FromStr;
use std::time::Duration;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(120);
const TIMEOUT_S_MAX: u64 = 86_400;

/// Why a name is not the address of an image.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    /// The part before the options is invalid.
    #[error("expected [POOL/[NAMESPACE/]]IMAGE[@SNAPSHOT]")]
    Syntax,
    /// This configuration file's path is not absolute.
    #[error("invalid option conf={0}: expected an absolute path")]
    RelativeConf(String),
    /// This option has no value.
    #[error("missing value: expected {0}=NAME")]
    MissingValue(String),
    /// This `timeout` option is out of range.
    #[error("invalid option {0}: expected 1 to {TIMEOUT_S_MAX} seconds")]
    Timeout(String),
    /// This option is unknown.
    #[error(
        "unknown option `{0}`: expected conf, id, cluster or timeout; other settings belong in Ceph's configuration files"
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
        let mut fields = name
            .strip_prefix("rbd:")
            .filter(|rest| !rest.contains('\0'))
            .ok_or(AddressError::Syntax)?
            .split(':');

        let path = fields.next().unwrap_or_default();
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

        for option in fields {
            match option.split_once('=').unwrap_or((option, "")) {
                ("conf", path) if path.starts_with('/') => address.conf = Some(path.into()),
                ("conf", path) => return Err(AddressError::RelativeConf(path.into())),
                (key @ ("id" | "cluster"), "") => return Err(AddressError::MissingValue(key.into())),
                ("id", id) => address.id = id.into(),
                ("cluster", cluster) => address.cluster = cluster.into(),
                ("timeout", seconds) => {
                    let seconds = seconds.parse().ok().filter(|s| (1..=TIMEOUT_S_MAX).contains(s));
                    let invalid = || AddressError::Timeout(option.into());
                    address.timeout = Duration::from_secs(seconds.ok_or_else(invalid)?);
                }
                // Omit the value from the message, because it may be a secret key.
                (key, _) => return Err(AddressError::UnknownOption(key.into())),
            }
        }

        Ok(address)
    }
}
