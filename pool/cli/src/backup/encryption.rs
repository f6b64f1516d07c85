//! Encrypts the backups of an encrypted pool, and finds the key of one that is read.

use std::io::{Cursor, Read};

use anyhow::{Context, Result, bail};
use pool_api::mirror::{Endpoint, unexpected_reply};
use pool_catalog::api::typed;
use pool_catalog::stream::{TransferReply, TransferRequest};
use pool_crypto::Key;
use pool_crypto::envelope::{Decryptor, Header, MAGIC, OnDamage};

use super::PoolVolume;

/// Returns the stream that a backup holds. `find_key` gets the key's ID if the backup is encrypted.
pub(super) fn decrypted<'a>(
    mut input: impl Read + 'a,
    on_damage: OnDamage,
    find_key: impl FnOnce(String) -> Result<Key>,
) -> Result<Box<dyn Read + 'a>> {
    let mut start = Vec::new();
    input.by_ref().take(MAGIC.len() as u64).read_to_end(&mut start)?;

    let is_encrypted = start == MAGIC;
    let mut input = Cursor::new(start).chain(input);
    if !is_encrypted {
        return Ok(Box::new(input));
    }

    let header = Header::read(&mut input).context("the encrypted backup's header is unusable")?;
    Ok(Box::new(Decryptor::new(input, &header, &find_key(header.key_id())?, on_damage)))
}

impl PoolVolume {
    /// The pool's key for the backups with this key ID, or for a new backup. An unencrypted pool has none.
    pub(super) fn backup_key(&self, session: &mut dyn Endpoint, id: Option<String>) -> Result<Option<Key>> {
        if self.client.send(&self.path.pool, typed::Pool)?.encryption.is_none() {
            return Ok(None);
        }

        let TransferReply::Key(key) = session.call(TransferRequest::BackupKey(id))? else {
            bail!(unexpected_reply());
        };
        Ok(key.map(|key| key.0.parse()).transpose()?)
    }

    /// The key of an existing backup.
    pub(super) fn find_key(
        &self,
        session: &mut dyn Endpoint,
        id: String,
        recovery_key: Option<&Key>,
    ) -> Result<Key> {
        match recovery_key.map(Key::backup_key) {
            Some(key) if key.id() == id => Ok(key),
            Some(_) => bail!("the backup needs another recovery key: the one that its pool had when it was written"),
            None => self.backup_key(session, Some(id))?.context(
                "the backup is encrypted, and this pool does not have its key; add --recovery-key-file with the recovery key of the pool that wrote it",
            ),
        }
    }
}
