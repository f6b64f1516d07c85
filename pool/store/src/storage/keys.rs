//! Changes the keys that unlock an encrypted pool, and keeps the keys of its backups.

use pool_catalog::api::EncryptionView;
use pool_catalog::{Change, ErrorKind, Extension, PoolResult, Secret};
use pool_crypto::{DataKey, Key, KeySlot, KeySlots};

use super::Storage;
use crate::labels::Labels;
use crate::layout::NodeKey;

impl Storage {
    pub fn key_slots(&self) -> Option<&KeySlots> {
        self.labels().first()?.encryption.as_ref()
    }

    pub fn encryption_view(&self) -> Option<EncryptionView> {
        self.key_slots().map(|KeySlots { node, credential, recovery }| EncryptionView {
            credential: credential.clone(),
            key_id: node.key_id.clone(),
            recovery_key_id: recovery.as_ref().map(|slot| slot.key_id.clone()),
        })
    }

    /// Fails unless the pool is encrypted.
    pub fn keys(&self) -> PoolResult<(&DataKey, &KeySlots)> {
        self.check()?;

        self.thin.cipher.key().zip(self.key_slots()).ok_or_else(|| {
            ErrorKind::Refused.error(format!(
                "pool {} is not encrypted; create a pool with --encrypt, and use `plinth volume move`",
                self.layout.name()
            ))
        })
    }

    /// Each label has two copies, and one write replaces both.
    fn store_key_slots(&mut self, slots: &KeySlots) -> PoolResult {
        if let Some(labels) = &mut self.layout.labels {
            labels.update(|label| label.encryption = Some(slots.clone()));
        }

        self.write_labels(Labels::outdate_copies)
    }

    pub fn rewrap(&mut self, NodeKey { key, credential }: &NodeKey, caller: &str, now: u64) -> PoolResult {
        let (data_key, old) = self.keys()?;
        let slots =
            KeySlots { recovery: old.recovery.clone(), ..KeySlots::new(data_key, key, credential.clone()) };

        self.store_key_slots(&slots)?;
        self.commit_audited(Vec::new(), &format!("rewrap the pool's key key-id={}", key.id()), caller, now)
    }

    pub fn set_recovery_key(&mut self, key: &Key, caller: &str, now: u64) -> PoolResult {
        let (data_key, old) = self.keys()?;
        let slots = KeySlots { recovery: Some(KeySlot::new(data_key, key)), ..old.clone() };
        if slots == *old {
            return Ok(());
        }

        // The labels decide which backup key is current, so the catalog must have it first.
        let record =
            Extension::BackupKey { recovery_key_id: key.id(), key: Secret(key.backup_key().reveal()) };
        let action = format!("set the recovery key key-id={}", key.id());
        self.commit_audited(vec![Change::Extension(record, true)], &action, caller, now)?;

        self.store_key_slots(&slots)
    }

    /// The key of the backups with this key ID, or else that of new backups.
    pub fn backup_key(&self, id: Option<&str>) -> Option<Secret> {
        let current = self.key_slots()?.recovery.as_ref().map(|slot| &slot.key_id);

        self.catalog.extensions.iter().find_map(|extension| {
            let Extension::BackupKey { recovery_key_id, key } = extension else { return None };
            let is_wanted = match id {
                Some(id) => key.0.parse::<Key>().is_ok_and(|key| key.id() == id),
                None => Some(recovery_key_id) == current,
            };

            is_wanted.then(|| key.clone())
        })
    }
}
