//! The keys with which this node unlocks pools. A generated key is in the replicated state, so every node has it on its system disk.
//!
//! A recovery key is never stored, because it also opens backups. A recovery stores a temporary key and slot instead, until its pool has
//! opened and has a new key.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Mutex;

use base::{lock, shell_command};
use ha_engine::state::{CommitError, Key as EntryKey, StateHandle, Transaction};
use pool_catalog::api::{KeySource, RecoveryKey};
use pool_catalog::{ErrorKind, PoolError, PoolResult};
use pool_crypto::{DataKey, Key, KeySlot, KeySlots};
use pool_store::DiskIo;
use pool_store::layout::{self, NodeKey};
use reactor::SystemEntropy;
use serde_json::json;

/// Its entries are `{"version": 1, "key": TEXT}`, by the key's ID. That of a recovery also has a `slot`, and the ID of the recovery key.
/// It is not registered, so `plinth config` leaves it out.
const SECTION: &str = ha_engine::state::POOL_KEYS_SECTION;
const VERSION: u64 = 1;

/// Reads one of the daemon's systemd credentials.
pub(crate) fn read_credential(name: &str) -> PoolResult<Key> {
    KeySource { credential: Some(name.to_owned()) }.check()?;
    let missing = || {
        ErrorKind::Refused.error(format!(
            "the daemon has no credential {name}; add LoadCredential= or LoadCredentialEncrypted= with `systemctl edit plinthd`, and restart it"
        ))
    };

    let directory = std::env::var_os("CREDENTIALS_DIRECTORY").ok_or_else(missing)?;
    let unusable = |cause: &dyn std::fmt::Display| {
        ErrorKind::Refused.error(format!("credential {name} is unusable: {cause}"))
    };

    match std::fs::read(Path::new(&directory).join(name)) {
        Ok(contents) => Key::from_credential(&contents).map_err(|error| unusable(&error)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Err(missing()),
        Err(error) => Err(unusable(&error)),
    }
}

fn commit_error(error: &CommitError) -> PoolError {
    let kind = match error {
        CommitError::NodesTooOld | CommitError::Invalid(_) => ErrorKind::Refused,
        CommitError::Storage(_) => ErrorKind::Storage,
        _ => ErrorKind::Unavailable,
    };

    kind.error(format!("cannot store the pool's key on all nodes: {error}"))
}

/// A node's access to the keys.
pub struct KeyStore {
    state: StateHandle,
    /// The pools that this node has failed to unlock, by name. A recovery key is checked against their slots.
    locked: Mutex<BTreeMap<String, KeySlots>>,
}

impl KeyStore {
    /// Creates the store.
    pub fn new(state: StateHandle) -> KeyStore {
        KeyStore { state, locked: Mutex::default() }
    }

    fn stored(&self, id: &str) -> Option<Key> {
        let state = self.state.read();
        let entry = &state.get(SECTION, id)?.value;

        entry["key"].as_str().filter(|_| entry["version"] == VERSION)?.parse().ok()
    }

    fn store(&self, id: String, key: &Key, slot: Option<&KeySlot>) -> PoolResult {
        let entry = json!({ "version": VERSION, "key": key.reveal(), "slot": slot });
        let transaction = Transaction::default().put(EntryKey::new(SECTION, id), entry);

        self.state.commit(transaction).map(drop).map_err(|error| commit_error(&error))
    }

    /// Deletes a key that no label refers to any more.
    pub(crate) fn forget(&self, id: &str) -> PoolResult {
        if self.stored(id).is_some() {
            let transaction = Transaction::default().delete(EntryKey::new(SECTION, id));
            self.state.commit(transaction).map_err(|error| commit_error(&error))?;
        }

        Ok(())
    }

    /// Runs `erase`, and deletes the key of the pool that it has erased.
    pub(crate) fn erase_pool(
        &self,
        disk: &dyn DiskIo,
        erase: impl FnOnce() -> PoolResult<bool>,
    ) -> PoolResult<bool> {
        let slots = layout::read_label(disk)?.and_then(|label| label.encryption);
        let was_erased = erase()?;

        if let Some(slots) = slots.filter(|_| was_erased)
            && let Err(error) = self.forget(&slots.node.key_id)
        {
            tracing::warn!(%error, "cannot delete the key of a deleted pool");
        }
        Ok(was_erased)
    }

    /// Fails if [`KeyStore::create`] would. It changes nothing.
    pub(crate) fn check(&self, source: &KeySource) -> PoolResult {
        source.credential.as_deref().map(read_credential).transpose()?;
        self.state.wait_for_admission(pool_api::operations::COMMAND_TIMEOUT / 2).map_err(|cause| {
            ErrorKind::Unavailable.error(format!("cannot store the pool's key on all nodes: {cause}"))
        })?;

        if self.state.is_active() { Ok(()) } else { Err(commit_error(&CommitError::NodesTooOld)) }
    }

    /// Returns a key that every node will find.
    pub(crate) fn create(&self, source: &KeySource) -> PoolResult<NodeKey> {
        self.check(source)?;
        let key = match &source.credential {
            Some(name) => read_credential(name)?,
            None => {
                let key = Key::generate(&mut SystemEntropy);
                self.store(key.id(), &key, None).map(|()| key)?
            }
        };

        Ok(NodeKey { key, credential: source.credential.clone() })
    }

    /// The temporary key and slot of an unfinished recovery.
    pub(crate) fn pending_recovery(&self, slots: &KeySlots) -> Option<(Key, KeySlot)> {
        let id = &slots.recovery.as_ref()?.key_id;
        let slot = self.state.read().get(SECTION, id)?.value["slot"].clone();

        self.stored(id).zip(serde_json::from_value(slot).ok())
    }

    /// The error is the reason why this node lacks it.
    fn node_key(&self, slots: &KeySlots) -> PoolResult<Key> {
        let Some(name) = &slots.credential else {
            return self.stored(&slots.node.key_id).ok_or_else(|| match self.state.admission() {
                Ok(()) => ErrorKind::Storage.error("this node does not have its key"),
                Err(cause) => {
                    ErrorKind::Unavailable.error(format!("this node may not have received its key: {cause}"))
                }
            });
        };

        Some(read_credential(name)?)
            .filter(|key| key.id() == slots.node.key_id)
            .ok_or_else(|| ErrorKind::Storage.error(format!("the credential {name} is not its key")))
    }

    /// Finds a key, and the slot from which it gets the pool's data key.
    pub(crate) fn find(&self, pool: &str, slots: &KeySlots) -> PoolResult<(Key, KeySlot)> {
        let own = self.node_key(slots).map(|key| (key, slots.node.clone()));
        let found = own.or_else(|error| self.pending_recovery(slots).ok_or(error));

        match found {
            Ok(_) => _ = lock(&self.locked).remove(pool),
            Err(_) => _ = lock(&self.locked).insert(pool.to_owned(), slots.clone()),
        }
        found.map_err(|cause| {
            let recover = shell_command!("plinth pool key recover {}", pool);
            cause
                .kind
                .error(format!("the pool is encrypted, and {cause}; with its recovery key, run `{recover}`"))
        })
    }

    pub(crate) fn unlock(&self, pool: &str, slots: &KeySlots) -> PoolResult<DataKey> {
        let (key, slot) = self.find(pool, slots)?;

        slot.open(&key).ok_or_else(|| ErrorKind::Storage.error("the key in the pool's label is corrupt"))
    }

    /// Fails if a disk holds an encrypted pool that this node cannot unlock.
    pub(crate) fn check_unlocks(&self, disk: &dyn DiskIo) -> PoolResult {
        let Some(label) = layout::read_label(disk)? else { return Ok(()) };

        label.encryption.map_or(Ok(()), |slots| self.unlock(&label.name, &slots).map(drop))
    }

    pub(crate) fn recover(&self, pool: &str, RecoveryKey { recovery_key }: &RecoveryKey) -> PoolResult {
        let key: Key = recovery_key.0.parse().map_err(|error| ErrorKind::Invalid.error(error))?;
        let slots = lock(&self.locked).get(pool).cloned().ok_or_else(|| {
            ErrorKind::Refused.error(format!(
                "this node has not failed to unlock a pool {pool}; import the pool first, or use the node that reports its missing key"
            ))
        })?;

        let is_recovery_key = |slot: &&KeySlot| slot.key_id == key.id();
        let data_key = slots.recovery.as_ref().filter(is_recovery_key).and_then(|slot| slot.open(&key));
        let data_key = data_key.ok_or_else(|| {
            ErrorKind::Refused.error(format!("this is not the current recovery key of pool {pool}"))
        })?;

        let temporary = Key::generate(&mut SystemEntropy);
        self.store(key.id(), &temporary, Some(&KeySlot::new(&data_key, &temporary)))
    }
}
