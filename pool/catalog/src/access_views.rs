//! The replies to queries about hosts and tokens.

use std::collections::BTreeSet;

use crate::api::{AccessRecords, HostSession, HostView};
use crate::mapping_index::MappingIndex;
use crate::{Catalog, Grant, Host};

impl Catalog {
    /// The hosts and tokens that the caller may see, with their secrets.
    pub fn access_records(&self, grant: &Grant, has_format_2: bool) -> AccessRecords {
        let mut hosts = self.hosts.clone();
        if grant.scope.prefix.is_some() {
            hosts.retain(|name, _| grant.covers(name));
            return AccessRecords { hosts, ..AccessRecords::default() };
        }

        let terms = self.tokens.iter().map(|(name, token)| (name.clone(), self.token_terms(&token.digest)));
        AccessRecords {
            hosts,
            tokens: self.tokens.clone(),
            token_scopes: self.token_scopes.clone(),
            token_terms: terms.collect(),
            accepts_cluster_tokens: has_format_2 && grant.scope.is_cluster_wide,
        }
    }

    /// The hosts that the caller may see. `sessions` are the initiators that are logged in to `pool`.
    pub fn host_views(&self, pool: &str, sessions: &BTreeSet<String>, grant: &Grant) -> Vec<HostView> {
        let mappings = MappingIndex::of(self);
        let session =
            |initiator: &String| HostSession { pool: pool.to_owned(), initiator: initiator.clone() };
        let view = |(name, host): (&String, &Host)| HostView {
            name: name.clone(),
            initiators: host.initiators.clone(),
            transport: host.transport(),
            groups: host.groups.clone(),
            chap: host.secret.is_some(),
            has_old_secret: self.old_secrets(name).next().is_some(),
            pools: vec![pool.to_owned()],
            volumes: mappings
                .volumes_of(name, host)
                .into_iter()
                .filter(|(volume, _)| grant.covers(volume))
                .map(|(volume, _)| format!("{pool}/{volume}"))
                .collect(),
            connected: !host.initiators.is_disjoint(sessions),
            sessions: host.initiators.intersection(sessions).map(session).collect(),
            ..HostView::default()
        };

        self.hosts.iter().filter(|(name, _)| grant.covers(name)).map(view).collect()
    }
}
