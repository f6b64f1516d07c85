//! Changes the keys of an encrypted pool.

use pool_catalog::api::{EncryptionView, KeyChange, KeySource, Outcome, RecoveryKey, typed};
use pool_catalog::{PoolResult, Secret};
use pool_crypto::Key;
use reactor::SystemEntropy;
use serde_json::json;

use crate::operations::RecoverPool;
use crate::rest::Method;
use crate::routes::object_path;
use crate::{PoolClient, Transport};

fn key_path(pool: &str, action: &str) -> PoolResult<String> {
    Ok(format!("{}/key/{action}", object_path("pool", pool)?))
}

impl PoolClient {
    /// Replaces the key with which the nodes unlock a pool.
    pub fn rewrap(&self, pool: &str, source: KeySource) -> PoolResult<EncryptionView> {
        source.check()?;

        match &self.transport {
            Transport::Rest(api) => api.send(&Method::POST, &key_path(pool, "rewrap")?, &source),
            Transport::Daemon(..) => self.send(pool, typed::Key(KeyChange::Rewrap(source))),
        }
    }

    /// Replaces a pool's recovery key. Nothing stores the new one.
    pub fn new_recovery_key(&self, pool: &str) -> PoolResult<RecoveryKey> {
        if let Transport::Rest(api) = &self.transport {
            return api.send(&Method::POST, &key_path(pool, "new-recovery-key")?, &json!({}));
        }

        let key = RecoveryKey { recovery_key: Secret(Key::generate(&mut SystemEntropy).reveal()) };
        self.send(pool, typed::Key(KeyChange::SetRecovery(key.clone())))?;
        Ok(key)
    }

    /// Lets the nodes open a pool whose key they lack.
    pub fn recover(&self, pool: &str, key: RecoveryKey) -> PoolResult<Outcome> {
        match &self.transport {
            Transport::Rest(api) => api.send(&Method::POST, &key_path(pool, "recover")?, &key),
            Transport::Daemon(..) => {
                self.call::<RecoverPool>(&(pool.to_owned(), key))?.map(|()| Outcome { changed: true })
            }
        }
    }
}
