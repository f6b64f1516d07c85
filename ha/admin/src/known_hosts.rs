//! The keys that `pcs host auth` obtains from pcsd's stand-in, on both ends.

use std::collections::BTreeMap;

use base::{Root, hex};
use runtime::state::Stored;
use serde::{Deserialize, Serialize};

use crate::error::Result;
use crate::secrets;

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

/// The keys that this host has issued.
pub fn issued(root: &Root) -> Result<Vec<AccessKey>> {
    secrets::read(root, ISSUED_PATH).map(|file: IssuedFile| file.keys)
}

/// Issues a key.
pub fn issue(root: &Root) -> Result<AccessKey> {
    let key = AccessKey { id: hex::encode(&secrets::random::<6>()?), key: secrets::random()? };

    secrets::update(root, ISSUED_PATH, |file: &mut IssuedFile| {
        file.keys.push(key.clone());
        file.keys.drain(..file.keys.len().saturating_sub(ISSUED_MAX));
        Ok(key)
    })
}
