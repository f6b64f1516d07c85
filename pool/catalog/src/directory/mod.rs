//! The hosts and tokens of a whole cluster, which its replicated state stores. Each pool's catalog has a copy of its part.
//!
//! ```text
//!   AccessEdit ─▶ Directory::change ─▶ replicated state ─▶ Catalog::follow ─▶ the pool's journal and target
//!                 Directory::register ◀── a copy that the directory has not produced
//! ```
//!
//! A name usually has the same record in all pools. It can differ, because a request or a token can be limited to one pool.
//!
//! Invariants:
//!
//! 1. A pool follows the directory only if its [`Stamp`] names a change in the directory's own history. Any other copy may be
//!    newer, so it is registered instead: one from release 0.4, from another cluster, or from after a system disk's backup.
//! 2. Registering a copy undoes no cluster-wide revocation that is newer than that copy.
//! 3. Registering a copy changes or removes no record of another pool.
//! 4. A mapping never passes to a later host or group with the same name.

mod change;
mod encoding;
mod follow;
mod registration;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

pub use change::AccessChange;
pub use encoding::{HOSTS, SECTIONS, StoredEntries, TOKENS};
pub use follow::FollowPlan;
pub use registration::PoolCopy;
use serde::{Deserialize, Serialize};

use crate::Stamp;
use crate::access_set::{AccessSet, TokenRecord};

/// A pool that has missed more changes gets them all, but its audit log shows only these.
const LOGGED_CHANGES_MAX: usize = 64;
/// The number of revocations that the directory remembers, and of removed names that it remembers for each pool.
const REMEMBERED_MAX: usize = 1500;

/// The inputs of a change that a state machine cannot get itself.
#[derive(Clone, Copy, Debug)]
pub struct ChangeContext {
    /// The time, in Unix milliseconds.
    pub time: u64,
    /// A random number.
    pub id: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LoggedChange {
    serial: u64,
    id: u64,
    time: u64,
    /// The caller and the action, for the pool's audit log.
    audit: Option<(String, String)>,
}

/// What the directory knows about a pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    /// A node that joins a cluster brings registrations of its own directory, whose records it may have lost.
    origin: u64,
    id: u64,
    uuid: String,
    has_format_2: bool,
    /// The fingerprint of the copy that was registered. The pool has that copy until it first follows the directory.
    source: String,
    /// The digest of the records after the latest change. `plinth config apply` changes them without the log.
    digest: String,
    /// The latest changes, oldest first.
    log: VecDeque<LoggedChange>,
    /// The hosts and groups that have ceased to exist, each with the serial of that change.
    removed: BTreeMap<String, u64>,
    #[serde(skip)]
    records: Arc<AccessSet>,
}

impl Registration {
    /// The pool's hosts and tokens.
    pub fn records(&self) -> &Arc<AccessSet> {
        &self.records
    }

    /// Whether the pool has format 2.
    pub fn has_format_2(&self) -> bool {
        self.has_format_2
    }

    fn has_produced(&self, stamp: &Stamp) -> bool {
        let is_forgotten = self.log.front().is_some_and(|oldest| stamp.serial < oldest.serial);
        let is_logged = self.log.iter().any(|change| (change.serial, change.id) == (stamp.serial, stamp.id));

        (stamp.origin, stamp.registration) == (self.origin, self.id) && (is_logged || is_forgotten)
    }

    /// Replaces the records, and logs the change.
    fn record(&mut self, records: AccessSet, audit: Option<(String, String)>, context: ChangeContext) {
        let serial = self.log.back().map_or(1, |last| last.serial.saturating_add(1));
        self.log.push_back(LoggedChange { serial, id: context.id, time: context.time, audit });
        self.log.drain(..self.log.len().saturating_sub(LOGGED_CHANGES_MAX));

        let removed = &self.records.names() - &records.names();
        self.removed.extend(removed.into_iter().map(|name| (name.clone(), serial)));
        forget_oldest(&mut self.removed);

        self.digest = records.digest();
        self.records = Arc::new(records);
    }
}

fn forget_oldest(remembered: &mut BTreeMap<String, u64>) {
    if remembered.len() > REMEMBERED_MAX {
        let mut ages = Vec::from_iter(remembered.values().copied());
        let (_, &mut oldest_kept, _) = ages.select_nth_unstable(remembered.len() - REMEMBERED_MAX);

        remembered.retain(|_, age| *age >= oldest_kept);
    }
}

fn login_key(host: &str, initiator: &str) -> String {
    format!("host {host} {initiator}")
}

fn token_key(name: &str) -> String {
    format!("token {name}")
}

/// The hosts and tokens of a cluster, or of a single host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Directory {
    /// A random number, or 0 until the first change.
    origin: u64,
    /// The pools, by address: `POOL`, or `POOL@NODE` for an unreplicated pool in a cluster.
    pools: BTreeMap<String, Registration>,
    /// What a new pool gets: the hosts and cluster-wide tokens on which all pools agree. It outlasts the last pool.
    common: AccessSet,
    host_ids: BTreeMap<String, u64>,
    /// When each initiator of a host, and each token's name, last lost a credential in the whole cluster.
    revocations: BTreeMap<String, u64>,
}

impl Directory {
    /// The registered pools, by address.
    pub fn pools(&self) -> &BTreeMap<String, Registration> {
        &self.pools
    }

    /// What a new pool gets.
    pub fn common(&self) -> &AccessSet {
        &self.common
    }

    /// The ID of a host, as the API shows it.
    pub fn host_id(&self, name: &str) -> Option<String> {
        self.host_ids.get(name).map(|id| format!("{id:016x}"))
    }

    /// Forgets the pools that no longer exist. One that does exist is registered again from its own copy.
    pub fn retain_pools(&mut self, exists: impl Fn(&str) -> bool) {
        self.pools.retain(|address, _| exists(address));
        self.update_common();
    }

    fn update_common(&mut self) {
        let Some(first) = self.pools.values().next() else { return };
        let pools = || self.pools.values();

        let mut hosts = first.records.hosts.clone();
        hosts.retain(|name, host| pools().all(|pool| pool.records.hosts.get(name) == Some(host)));

        // A token that a pool lacks may have been revoked there.
        let is_everywhere = |(name, token): &(&String, &TokenRecord)| {
            let agrees = |pool: &Registration| match (
                pool.records.tokens.get(*name),
                token.for_format(pool.has_format_2),
            ) {
                (Some(stored), _) => stored.digest == token.digest,
                (None, storable) => storable.is_none(),
            };

            token.scope.is_cluster_wide && pools().all(agrees)
        };
        let tokens = pools().flat_map(|pool| &pool.records.tokens).filter(is_everywhere);

        self.common =
            AccessSet { hosts, tokens: tokens.map(|(name, token)| (name.clone(), token.clone())).collect() };
    }

    /// Derives what depends on the pools' records.
    fn finish_change(&mut self, context: ChangeContext) {
        self.update_common();
        forget_oldest(&mut self.revocations);

        let sets = self.pools.values().map(|pool| &*pool.records).chain([&self.common]);
        let id = |name: &String| (name.clone(), self.host_ids.get(name).copied().unwrap_or(context.id));
        self.host_ids = sets.flat_map(|set| set.hosts.keys()).map(id).collect();
    }
}
