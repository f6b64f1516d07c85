//! The entries in which the replicated state stores the directory. A host or token is one entry. It lists the pools only for a
//! record that a new pool would not get.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Directory, Registration};
use crate::access_set::{AccessSet, HostRecord, TokenRecord};
use crate::transaction::plan_without_devices;
use crate::{Catalog, ErrorKind, PoolResult, names};

/// The section with the hosts.
pub const HOSTS: &str = "hosts";
/// The section with the tokens.
pub const TOKENS: &str = "tokens";
const POOLS: &str = "access-pools";
const REVOCATIONS: &str = "access-revocations";
const ORIGIN: &str = "access-origin";
/// All sections of the directory.
pub const SECTIONS: [&str; 5] = [HOSTS, TOKENS, POOLS, REVOCATIONS, ORIGIN];
/// The version of all these entries' formats.
const FORMAT: u32 = 1;

/// Values by their section and name.
pub type StoredEntries = BTreeMap<(&'static str, String), Value>;

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry<T> {
    format: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    id: Option<String>,
    /// The record of all pools that `pools` does not list, including later ones.
    #[serde(skip_serializing_if = "Option::is_none")]
    all: Option<T>,
    #[serde(default = "BTreeMap::new", skip_serializing_if = "BTreeMap::is_empty")]
    pools: BTreeMap<String, T>,
}

impl<T: DeserializeOwned + Clone> Entry<T> {
    fn empty() -> Entry<T> {
        Entry { format: FORMAT, id: None, all: None, pools: BTreeMap::new() }
    }

    fn decode(name: &str, value: &Value) -> PoolResult<Entry<T>> {
        if value["format"] != FORMAT {
            let advice =
                if value["format"].is_u64() { "upgrade this node" } else { "add the field \"format\"" };
            return Err(
                ErrorKind::Storage.error(format!("{name} is not stored in format {FORMAT}; {advice}"))
            );
        }

        decode(name, value)
    }

    fn record_of(&self, address: &str) -> Option<T> {
        self.pools.get(address).or(self.all.as_ref()).cloned()
    }

    fn records(&self) -> impl Iterator<Item = &T> {
        self.all.iter().chain(self.pools.values())
    }
}

fn decode<T: DeserializeOwned>(name: &str, value: &Value) -> PoolResult<T> {
    T::deserialize(value).map_err(|error| {
        ErrorKind::Storage.error(format!("invalid configuration of {name}: {}", base::json_error(&error)))
    })
}

impl Directory {
    /// Reads the directory. `section` returns the names and values in one of [`SECTIONS`].
    pub fn decode<'a>(section: impl Fn(&'static str) -> Vec<(&'a str, &'a Value)>) -> PoolResult<Directory> {
        let mut directory = Directory::default();
        for (name, value) in section(ORIGIN) {
            directory.origin = Entry::decode(name, value)?.all.unwrap_or(0);
        }
        for (key, time) in section(REVOCATIONS) {
            directory.revocations.insert(key.to_owned(), decode(key, time)?);
        }
        for (address, value) in section(POOLS) {
            let pool: Option<Registration> = Entry::decode(address, value)?.all;
            directory.pools.extend(
                pool.filter(|pool| pool.origin == directory.origin).map(|pool| (address.to_owned(), pool)),
            );
        }

        for (name, value) in section(HOSTS) {
            let entry: Entry<HostRecord> = Entry::decode(name, value)?;
            let id = entry.id.as_ref().and_then(|id| u64::from_str_radix(id, 16).ok());
            directory.host_ids.insert(name.to_owned(), id.unwrap_or(0));

            for (address, pool) in &mut directory.pools {
                Arc::make_mut(&mut pool.records)
                    .hosts
                    .extend(entry.record_of(address).map(|host| (name.to_owned(), host)));
            }
            directory.common.hosts.extend(entry.all.map(|host| (name.to_owned(), host)));
        }

        for (name, value) in section(TOKENS) {
            let entry: Entry<TokenRecord> = Entry::decode(name, value)?;
            for (address, pool) in &mut directory.pools {
                let token = entry.record_of(address).and_then(|token| token.for_format(pool.has_format_2));
                Arc::make_mut(&mut pool.records).tokens.extend(token.map(|token| (name.to_owned(), token)));
            }
            directory.common.tokens.extend(entry.all.map(|token| (name.to_owned(), token)));
        }

        Ok(directory)
    }

    /// The entries of all [`SECTIONS`].
    pub fn encode(&self) -> StoredEntries {
        let mut stored = StoredEntries::new();
        if self.origin != 0 {
            stored
                .insert((ORIGIN, "id".to_owned()), json!(Entry { all: Some(self.origin), ..Entry::empty() }));
        }
        for (key, time) in &self.revocations {
            stored.insert((REVOCATIONS, key.clone()), json!(time));
        }
        for (address, pool) in &self.pools {
            stored
                .insert((POOLS, address.clone()), json!(Entry { all: Some(pool.clone()), ..Entry::empty() }));
        }

        for (name, entry) in self.entries(|records| &records.hosts) {
            stored.insert((HOSTS, name.clone()), json!(Entry { id: self.host_id(name), ..entry }));
        }
        for (name, entry) in self.entries(|records| &records.tokens) {
            stored.insert((TOKENS, name.clone()), json!(entry));
        }

        stored
    }

    fn entries<T: DeserializeOwned + Clone + PartialEq + 'static>(
        &self,
        part: fn(&AccessSet) -> &BTreeMap<String, T>,
    ) -> BTreeMap<&String, Entry<T>> {
        let common = part(&self.common)
            .iter()
            .map(|(name, record)| (name, Entry { all: Some(record.clone()), ..Entry::empty() }));
        let mut entries = BTreeMap::from_iter(common);

        for (address, pool) in &self.pools {
            for (name, record) in part(&pool.records) {
                let entry = entries.entry(name).or_insert_with(Entry::empty);
                if entry.all.as_ref() != Some(record) {
                    entry.pools.insert(address.clone(), record.clone());
                }
            }
        }

        entries
    }

    /// Checks a host's entry that an operator has written. `others` are all entries of [`HOSTS`].
    pub fn validate_host<'a>(
        name: &str,
        value: &Value,
        others: impl Iterator<Item = (&'a str, &'a Value)>,
    ) -> PoolResult {
        let entry: Entry<HostRecord> = Entry::decode(name, value)?;

        // An invalid entry is reported under its own name.
        let others = others
            .filter_map(|(other, value)| Some((other, Entry::<HostRecord>::decode(other, value).ok()?)));
        let others = Vec::from_iter(others);

        // No pool has the empty address, so it stands for a new one.
        let addresses = others.iter().flat_map(|(_, other)| other.pools.keys().map(String::as_str));
        for address in BTreeSet::from_iter(addresses.chain([""])) {
            let Some(host) = entry.record_of(address).map(|record| record.host()) else { continue };
            let hosts = others
                .iter()
                .filter_map(|(name, other)| Some(((*name).to_owned(), other.record_of(address)?.host())));
            let catalog = Catalog { hosts: hosts.collect(), ..Catalog::default() };

            plan_without_devices(&catalog, 0, 0, true, |planner| planner.set_host(name, host.clone()))?;
            if host.initiators.iter().any(|initiator| *initiator != initiator.to_ascii_lowercase()) {
                return Err(
                    ErrorKind::Invalid.error(format!("the initiators of host {name} must be in lowercase"))
                );
            }
        }

        entry
            .records()
            .flat_map(|host| &host.old_secrets)
            .try_for_each(|secret| names::check_secret(&secret.0))
    }

    /// Checks a token's entry that an operator has written.
    pub fn validate_token(name: &str, value: &Value) -> PoolResult {
        let entry: Entry<TokenRecord> = Entry::decode(name, value)?;
        if entry.all.as_ref().is_some_and(|token| !token.scope.is_cluster_wide) {
            return Err(ErrorKind::Invalid
                .error(format!("token {name} is not cluster-wide, so it must list its pools")));
        }

        entry.records().try_for_each(|token| crate::access::check_token(name, &token.token(), &token.scope))
    }
}
