//! A witness that does nothing else lets its cluster's nodes command it, so that upgrades and shutdowns include it.
//!
//! Only root on the witness can grant that, with `plinth cluster join --dedicated`. It lapses while the host has a cluster of its own
//! or serves a second one, because their keys would be exposed.

use base::Root;
use ha_engine::cluster::witness::read_keys;
use runtime::state::Stored;
use serde::{Deserialize, Serialize};

use crate::error::{Result, refuse};
use crate::secrets;

const PATH: &str = "/var/lib/plinth/admin/dedication";

#[derive(Default, Serialize, Deserialize)]
struct Dedication {
    cluster: Option<String>,
}

impl Stored for Dedication {
    const VERSION: u32 = 1;
}

/// Fails if this host has other clusters to protect.
pub fn check(root: &Root, cluster: &str) -> Result {
    if ha_engine::cluster::is_configured(root) || read_keys(root).0.keys().any(|other| other != cluster) {
        return refuse("this host belongs to another cluster, or serves one; omit --dedicated");
    }
    Ok(())
}

/// Grants or withdraws the right of a cluster's nodes to command this host.
pub fn set(root: &Root, cluster: &str, is_dedicated: bool) -> Result {
    secrets::update(root, PATH, |stored: &mut Dedication| {
        if is_dedicated {
            stored.cluster = Some(cluster.to_owned());
        } else {
            stored.cluster.take_if(|old| old == cluster);
        }
        Ok(())
    })
}

/// The cluster whose nodes may command this host.
pub fn cluster(root: &Root) -> Result<Option<String>> {
    let stored: Dedication = secrets::read(root, PATH)?;
    Ok(stored.cluster.filter(|cluster| check(root, cluster).is_ok()))
}
