//! Keeps the CA in the replicated state.
//!
//! A node adds what it needs to the shared CA: its own root, which clients may have trusted before it joined or
//! under release 0.4, its names, and renewed certificates. It then uses the result.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, anyhow, ensure};
use base::lock;
use runtime::state;
use serde::{Deserialize, Serialize};

use super::Certificates;
use super::authority::Authority;
use super::names::NeededNames;
use crate::now_ms;
use crate::shared_state::{self, Section, Standing, Update};
use crate::status_cache::StatusCache;

/// The section of the replicated state that has the CA.
pub const SECTION: &str = "web-authority";
const KEY: &str = "authority";

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct SharedAuthority {
    /// The cluster to which the keys belong. A host that has moved to another one must not use them.
    cluster: Option<String>,
    authority: Authority,
    /// The nodes that have added their names, each with the self-signed certificate that it presents, if any.
    nodes: BTreeMap<String, Option<String>>,
}

impl state::Stored for SharedAuthority {
    const VERSION: u32 = 1;
}

/// Checks an entry of [`SECTION`] that comes from a file.
pub fn check_entry(name: &str, value: &serde_json::Value) -> Result<()> {
    ensure!(name == KEY, "unknown name; expected {KEY}");

    // The decoder's message could quote a key.
    let shared: SharedAuthority =
        shared_state::decode(value).map_err(|_| anyhow!("not a certificate authority"))?;
    shared.authority.issue("check", ["localhost".to_owned()].into(), now_ms() / 1000).map(drop)
}

/// The other nodes in cluster.conf.
pub struct OtherNodes {
    pub names: Vec<String>,
    /// Those that have been members for so long that they would have added their names if they ran a web UI.
    pub settled: Vec<String>,
}

impl Certificates {
    /// Merges the shared CA into this node's copy. Returns the section, and this node's proposal for it.
    fn adopt(&self, cache: &StatusCache) -> Result<(Section<SharedAuthority>, SharedAuthority)> {
        let section = Section::<SharedAuthority>::read(&self.root, SECTION)?;
        let node = cache.name();
        let mut nodes = BTreeMap::new();

        self.update(cache, |stored| {
            let is_ours =
                |shared: &&SharedAuthority| shared.cluster.is_none() || shared.cluster == stored.cluster;
            let Some(shared) = section.get(KEY).filter(is_ours) else { return Ok(()) };

            stored.authority.merge(shared.authority.clone(), now_ms() / 1000);
            nodes.clone_from(&shared.nodes);

            let others = nodes.iter().filter(|(name, _)| **name != node);
            stored.self_signed_by_node =
                others.filter_map(|(name, pem)| Some((name.clone(), pem.clone()?))).collect();
            Ok(())
        })?;

        let state = lock(&self.state);
        let cluster = state.current.cluster.clone();
        if cluster.is_some() {
            nodes.insert(node, state.preferred.self_signed_certificate());
        }
        Ok((section, SharedAuthority { cluster, authority: state.current.authority.clone(), nodes }))
    }

    /// Takes over the changes that other nodes have made to the CA.
    pub fn adopt_shared(&self, cache: &StatusCache) -> Result<()> {
        self.adopt(cache).map(drop)
    }

    /// Renews the certificates, and commits what the shared CA lacks. It restricts a CA of release 0.4 as soon as
    /// every node has added its names, and returns the nodes that have not.
    pub fn share(&self, cache: &StatusCache, others: &OtherNodes) -> Result<Vec<String>> {
        let (section, mut next) = self.adopt(cache)?;
        if section.standing != Standing::Current {
            return Ok(others.names.clone());
        }

        let own = cache.name();
        next.nodes.retain(|node, _| *node == own || others.names.contains(node));
        let mut awaited = others.names.clone();
        awaited.retain(|node| !next.nodes.contains_key(node) && !others.settled.contains(node));

        let mut update = Update::default();
        if awaited.is_empty() && next.authority.is_unrestricted() {
            next.authority.restrict()?;
            self.renew(cache, &mut next.authority)?;

            if !next.authority.is_unrestricted() {
                update.audit("plinthd", "restrict the certificate authority to the cluster's names".into());
            }
        } else if next.authority.roots().count()
            > section.get(KEY).map_or(0, |old| old.authority.roots().count())
        {
            update
                .audit("plinthd", format!("add the root certificate of {own} to the certificate authority"));
        }

        if section.get(KEY) != Some(&next) {
            update.put(&section, KEY, &next)?;
            update.commit(&self.root)?;
            self.adopt_shared(cache)?;
        }
        Ok(awaited)
    }

    fn renew(&self, cache: &StatusCache, authority: &mut Authority) -> Result<()> {
        let names = self.cluster_names(cache, authority);
        let needed = NeededNames::read(&cache.host, self.address.ip(), &names)?;

        authority.renew(&needed.scope, &names.floating, now_ms() / 1000)
    }

    /// Replaces the CA with a new one. If that cannot be committed, nothing changes.
    pub fn replace_authority(&self, cache: &StatusCache, caller: &str) -> Result<()> {
        shared_state::retry_conflicts(|| {
            let (section, mut next) = self.adopt(cache)?;
            next.authority.retire_roots();
            self.renew(cache, &mut next.authority)?;

            let mut update = Update::default();
            update.put(&section, KEY, &next)?;
            update.audit(caller, "replace the certificate authority".into());
            update.commit(&self.root).context("cannot replace the CA")
        })?;

        self.adopt_shared(cache)
    }
}
