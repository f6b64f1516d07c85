//! Records which initiators the hosts' cluster may fence. See [`pool_api::share_clusters`].

use anyhow::{Context as _, Result};
use ha_admin::files;
use ha_api::state::{self, Key, Transaction};
use pool_api::share_clusters::{SECTION, ShareCluster};

use crate::shares::Shares;

impl Shares<'_> {
    /// Lets the cluster fence `hosts`. Call it before the cluster's key is installed, so that the key is never unrestricted.
    pub(crate) fn permit_fences(&self, cluster: &str, hosts: &[String]) -> Result<()> {
        let is_new = !files::has_witness_key(self.clients.root(), cluster)?;
        let known = self.pools.hosts(None)?.into_iter().filter(|host| hosts.contains(&host.name));

        self.edit_fence_scope(cluster, |record| {
            // A record without a key is from an earlier cluster of this name.
            let mut record = if is_new { ShareCluster::default() } else { record? };

            record.hosts.extend(known.map(|host| (host.name, host.initiators.into_iter().collect())));
            Some(record)
        })
    }

    /// Undoes [`Shares::permit_fences`] for a host that has left the cluster.
    pub(crate) fn forbid_fences(&self, cluster: &str, host: &str) -> Result<()> {
        self.edit_fence_scope(cluster, |record| {
            let mut record = record?;

            record.hosts.remove(host);
            Some(record)
        })
    }

    /// Stores what `edit` returns, if anything.
    fn edit_fence_scope(
        &self,
        cluster: &str,
        edit: impl FnOnce(Option<ShareCluster>) -> Option<ShareCluster>,
    ) -> Result<()> {
        let root = self.clients.root();
        let view = state::read(root, &[SECTION])?;
        let entry = view.state.get(SECTION, cluster);
        let old = entry.map(|entry| ShareCluster::decode(&entry.value)).transpose()?;
        let Some(new) = edit(old.clone()).filter(|new| old.as_ref() != Some(new)) else { return Ok(()) };

        let key = Key::new(SECTION, cluster);
        let transaction = Transaction::default()
            .require(key.clone(), entry.map(|entry| entry.version))
            .put(key, serde_json::to_value(new)?);

        state::commit(root, &transaction)
            .with_context(|| format!("cannot record the hosts of cluster {cluster}"))?;
        Ok(())
    }
}
