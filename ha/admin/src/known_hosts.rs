//! The keys that `pcs host auth` obtains from pcsd's stand-in, on both ends.

use std::collections::BTreeMap;
use std::io::ErrorKind;

use base::{Root, hex};
use runtime::state::Stored;
use serde::{Deserialize, Serialize};

use crate::error::Result;
use crate::files::io_error;
use crate::secrets;

/// The only account that may log in.
pub(crate) const USER: &str = "hacluster";
const SHADOW_PATH: &str = "/etc/shadow";
/// The keys with which this host commands others.
const KNOWN_HOSTS_PATH: &str = "/var/lib/plinth/pcsd/known-hosts";
/// The keys with which others command this host.
const ISSUED_PATH: &str = "/var/lib/plinth/pcsd/issued-keys";
/// The maximum number of issued keys. A further login revokes the oldest.
const ISSUED_MAX: usize = 64;

/// A key that gives full control of the host that has issued it.
#[derive(Clone, Serialize, Deserialize)]
pub struct AccessKey {
    /// Its public name.
    pub id: String,
    /// The secret.
    pub key: [u8; 32],
}

impl AccessKey {
    /// Generates a key.
    pub fn generate() -> Result<AccessKey> {
        Ok(AccessKey { id: hex::encode(&secrets::random::<6>()?), key: secrets::random()? })
    }
}

/// Keys by the name of the host that has issued them.
pub type KnownHosts = BTreeMap<String, AccessKey>;

#[derive(Default, Serialize, Deserialize)]
struct KnownHostsFile {
    hosts: KnownHosts,
}

impl Stored for KnownHostsFile {
    const VERSION: u32 = 1;
}

#[derive(Default, Serialize, Deserialize)]
struct IssuedFile {
    /// The [`password_digest`] with which the keys were obtained.
    password: [u8; 32],
    keys: Vec<AccessKey>,
}

impl Stored for IssuedFile {
    const VERSION: u32 = 1;
}

/// The keys that this host has obtained.
pub fn read(root: &Root) -> Result<KnownHosts> {
    secrets::read(root, KNOWN_HOSTS_PATH).map(|file: KnownHostsFile| file.hosts)
}

/// Adds or replaces keys.
pub fn add(root: &Root, hosts: KnownHosts) -> Result {
    secrets::update(root, KNOWN_HOSTS_PATH, |file: &mut KnownHostsFile| {
        file.hosts.extend(hosts);
        Ok(())
    })
}

/// Changes when the password of [`USER`] is changed or locked, or the account is removed.
fn password_digest(root: &Root) -> Result<[u8; 32]> {
    let path = root.join(SHADOW_PATH);
    let shadow = match std::fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        result => result.map_err(io_error(&path))?,
    };

    let shadow = String::from_utf8_lossy(&shadow);
    let hash = shadow.lines().find_map(|line| line.strip_prefix(USER)?.strip_prefix(':')?.split(':').next());
    Ok(secrets::derive(hash.unwrap_or_default().as_bytes(), "password"))
}

/// The keys that this host has issued since the password was last changed.
pub fn issued(root: &Root) -> Result<Vec<AccessKey>> {
    let file: IssuedFile = secrets::read(root, ISSUED_PATH)?;
    Ok(if file.password == password_digest(root)? { file.keys } else { Vec::new() })
}

/// Issues a key.
pub fn issue(root: &Root) -> Result<AccessKey> {
    let key = AccessKey::generate()?;
    let password = password_digest(root)?;

    secrets::update(root, ISSUED_PATH, |file: &mut IssuedFile| {
        if file.password != password {
            *file = IssuedFile { password, keys: Vec::new() };
        }

        file.keys.push(key.clone());
        file.keys.drain(..file.keys.len().saturating_sub(ISSUED_MAX));
        Ok(key)
    })
}
