//! Takes over a pool's copy that the directory has not produced. This is also the migration from release 0.4.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::{ChangeContext, Directory, Registration, login_key, token_key};
use crate::access_set::{AccessSet, HostRecord};
use crate::{Catalog, Stamp};

/// What a pool's disk says about its hosts and tokens.
#[derive(Clone, Debug)]
pub struct PoolCopy {
    uuid: String,
    has_format_2: bool,
    stamp: Option<Stamp>,
    /// Whether the records are the ones that the stamp was written with.
    is_intact: bool,
    /// Identifies the records together with the stamp.
    fingerprint: String,
    records: Arc<AccessSet>,
}

impl PoolCopy {
    /// The copy in the catalog of the pool with this UUID.
    pub fn of(catalog: &Catalog, uuid: &str, has_format_2: bool) -> PoolCopy {
        let records = Arc::new(catalog.access_set());
        let stamp = catalog.stamp().cloned();
        let digest = records.digest();
        let is_intact = stamp.as_ref().is_some_and(|stamp| stamp.digest == digest);
        let fingerprint =
            format!("{digest}{}", stamp.as_ref().map_or(String::new(), |stamp| format!(" {:x}", stamp.id)));

        PoolCopy { uuid: uuid.to_owned(), has_format_2, stamp, is_intact, fingerprint, records }
    }

    /// Counts the copy as having these records. It may lack some of their volumes, but admits nobody else.
    #[must_use]
    pub fn enforcing(self, records: &Arc<AccessSet>) -> PoolCopy {
        PoolCopy { records: Arc::clone(records), ..self }
    }

    fn time(&self) -> u64 {
        self.stamp.as_ref().map_or(0, |stamp| stamp.time)
    }
}

impl Registration {
    /// Whether it is complete, so that its pool can follow it. Otherwise, the pool must be registered again.
    pub fn is_settled(&self, copy: &PoolCopy) -> bool {
        self.has_format_2 == copy.has_format_2 && self.digest == self.records.digest()
    }
}

impl Directory {
    /// The registration that a copy must follow, or `None` if the copy must be registered first.
    pub fn authority(&self, address: &str, copy: &PoolCopy) -> Option<&Registration> {
        let pool = self.pools.get(address).filter(|pool| pool.uuid == copy.uuid)?;
        let is_produced = copy.is_intact && copy.stamp.as_ref().is_some_and(|stamp| pool.has_produced(stamp));

        (is_produced || pool.source == copy.fingerprint).then_some(pool)
    }

    /// Whether a copy treats a login of `initiator` as the directory wants it to.
    pub fn agrees_on(&self, address: &str, copy: &PoolCopy, initiator: &str) -> bool {
        let stored = copy.records.host_of(initiator);

        match self.authority(address, copy) {
            Some(pool) => pool.records.host_of(initiator) == stored,
            None => stored.is_none_or(|(name, host)| !self.has_revoked_host(name, host, copy)),
        }
    }

    /// The same for all tokens.
    pub fn agrees_on_tokens(&self, address: &str, copy: &PoolCopy) -> bool {
        match self.authority(address, copy) {
            Some(pool) => pool.records.tokens == copy.records.tokens,
            None => !copy.records.tokens.keys().any(|name| self.has_revoked(&token_key(name), copy)),
        }
    }

    fn has_revoked(&self, key: &str, copy: &PoolCopy) -> bool {
        self.revocations.get(key).is_some_and(|time| *time > copy.time())
    }

    fn has_revoked_host(&self, name: &str, host: &HostRecord, copy: &PoolCopy) -> bool {
        host.initiators.iter().any(|initiator| self.has_revoked(&login_key(name, initiator), copy))
    }

    /// A copy's records, with the cluster's own instead of those that were revoked since.
    fn valid_records(&self, address: &str, copy: &PoolCopy) -> AccessSet {
        let mut records = AccessSet::clone(&copy.records);
        records.tokens.retain(|name, _| !self.has_revoked(&token_key(name), copy));
        records.hosts.retain(|name, host| !self.has_revoked_host(name, host, copy));

        let sources = self.pools.get(address).into_iter().chain(self.pools.values());
        let sources = Vec::from_iter(sources.map(|pool| &*pool.records).chain([&self.common]));
        let successor = |(name, old): (&String, &HostRecord)| {
            let new = sources.iter().find_map(|records| records.hosts.get(name))?;

            // Another machine that has got the name must not get the volumes.
            let is_same_machine = !new.initiators.is_disjoint(&old.initiators);
            is_same_machine.then(|| (name.clone(), HostRecord { groups: old.groups.clone(), ..new.clone() }))
        };

        let revoked = copy.records.hosts.iter().filter(|(name, _)| !records.hosts.contains_key(*name));
        let successors: BTreeMap<_, _> = revoked.filter_map(successor).collect();
        records.add_free_hosts(&successors);
        records
    }

    /// Makes the directory the authority for a pool, starting with the pool's own copy.
    pub fn register(&mut self, address: &str, copy: &PoolCopy, context: ChangeContext) {
        let is_registered = self.authority(address, copy).is_some();
        if let Some(pool) = self.pools.get_mut(address).filter(|_| is_registered) {
            let mut records = AccessSet::clone(&pool.records);
            if copy.has_format_2 && !pool.has_format_2 {
                records.tokens.extend(self.common.tokens.clone());
            }

            pool.has_format_2 = copy.has_format_2;
            pool.record(records, None, context);
            return self.finish_change(context);
        }

        if self.origin == 0 {
            self.origin = context.id.max(1);
        }

        let mut records = self.valid_records(address, copy);
        let lost = &copy.records.names() - &records.names();
        let removed = lost.into_iter().map(|name| (name.clone(), 1)).collect();
        self.retain_pools(|other| other != address);

        match &copy.stamp {
            Some(stamp) if stamp.origin == self.origin => {}
            Some(_) => self.welcome(&mut records, copy.has_format_2, context),
            None => self.migrate_records(&mut records, copy.has_format_2, context),
        }

        let mut pool = Registration {
            origin: self.origin,
            id: context.id,
            uuid: copy.uuid.clone(),
            has_format_2: copy.has_format_2,
            source: copy.fingerprint.clone(),
            digest: String::new(),
            log: VecDeque::new(),
            removed,
            records: Arc::default(),
        };
        pool.record(records, None, context);

        self.pools.insert(address.to_owned(), pool);
        self.finish_change(context);
    }

    /// A pool from elsewhere and the cluster's pools get each other's hosts where nothing conflicts.
    fn welcome(&mut self, records: &mut AccessSet, has_format_2: bool, context: ChangeContext) {
        let mut free = records.hosts.clone();
        free.retain(|name, _| !self.host_ids.contains_key(name));

        self.extend_pools(&AccessSet { hosts: free, ..AccessSet::default() }, context);
        records.add_free(&self.common, has_format_2);
    }

    /// A pool of release 0.4 keeps exactly what it has. If it has nothing, it is as good as new.
    fn migrate_records(&mut self, records: &mut AccessSet, has_format_2: bool, context: ChangeContext) {
        if records.is_empty() || self.pools.is_empty() {
            records.add_free(&self.common, has_format_2);
        }

        // The result must not depend on the order in which the pools open.
        if self.pools.values().all(|pool| pool.records.is_empty()) {
            let mut shared = records.clone();
            shared.tokens.retain(|_, token| token.scope.is_cluster_wide);
            self.extend_pools(&shared, context);
        }
    }

    fn extend_pools(&mut self, added: &AccessSet, context: ChangeContext) {
        for pool in self.pools.values_mut() {
            let mut records = AccessSet::clone(&pool.records);
            records.add_free(added, pool.has_format_2);

            if records != *pool.records {
                pool.record(records, None, context);
            }
        }
    }
}
