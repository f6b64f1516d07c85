//! A witness that does nothing else lets its cluster's nodes command it, so that upgrades and shutdowns include it.
//!
//! Only root on the witness can grant that, with `plinth cluster join --dedicated`. It lapses while the host has a cluster of its own
//! or serves a second one, because their keys would be exposed. The cluster key is not enough to command it, because storage servers have
//! that key too.

use base::Root;
use ha_engine::cluster::witness::read_keys;
use runtime::state::Stored;
use serde::{Deserialize, Serialize};

use crate::error::{Result, refuse};
use crate::secrets;

const PATH: &str = "/var/lib/plinth/admin/dedication";

/// The cluster whose nodes may command this host.
#[derive(Serialize, Deserialize)]
pub struct Dedication {
    /// Its name.
    pub cluster: String,
    /// This host's [`witness_secret`].
    pub secret: [u8; 32],
}

#[derive(Default, Serialize, Deserialize)]
struct DedicationFile {
    dedication: Option<Dedication>,
}

impl Stored for DedicationFile {
    const VERSION: u32 = 1;
}

/// The secret that the nodes share with one witness. It reveals neither the administration key nor another witness's secret.
pub fn witness_secret(admin_key: &[u8], witness: &str) -> [u8; 32] {
    secrets::derive(admin_key, &format!("witness {}", witness.to_ascii_lowercase()))
}

/// Fails if this host has other clusters to protect.
pub fn check(root: &Root, cluster: &str) -> Result {
    if ha_engine::cluster::is_configured(root) || read_keys(root).0.keys().any(|other| other != cluster) {
        return refuse("this host belongs to another cluster, or serves one; omit --dedicated");
    }
    Ok(())
}

/// Lets the nodes that know `secret` command this host. Without a secret, withdraws that right from `cluster`.
pub fn set(root: &Root, cluster: &str, secret: Option<[u8; 32]>) -> Result {
    secrets::update(root, PATH, |file: &mut DedicationFile| {
        match secret {
            Some(secret) => file.dedication = Some(Dedication { cluster: cluster.to_owned(), secret }),
            None => drop(file.dedication.take_if(|old| old.cluster == cluster)),
        }
        Ok(())
    })
}

/// This host's dedication, unless it has lapsed.
pub fn read(root: &Root) -> Result<Option<Dedication>> {
    let file: DedicationFile = secrets::read(root, PATH)?;
    Ok(file.dedication.filter(|dedication| check(root, &dedication.cluster).is_ok()))
}
