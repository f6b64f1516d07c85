//! The options that make a new pool encrypted.

use clap::Args;
use pool_catalog::api::KeySource;

#[derive(Debug, Default, Args)]
pub struct EncryptionOptions {
    /// Encrypt the volumes and the pool's secrets, and print a recovery key. The nodes unlock the pool with a key on their system disks
    #[arg(long)]
    encrypt: bool,
    /// With --encrypt: unlock it with this systemd credential of the daemon instead
    #[arg(long, value_name = "NAME", requires = "encrypt")]
    key_credential: Option<String>,
}

impl EncryptionOptions {
    pub fn of(source: Option<KeySource>) -> EncryptionOptions {
        EncryptionOptions {
            encrypt: source.is_some(),
            key_credential: source.and_then(|source| source.credential),
        }
    }

    pub fn source(&self) -> Option<KeySource> {
        self.encrypt.then(|| KeySource { credential: self.key_credential.clone() })
    }
}
