//! `plinth pool key`, and the options of `plinth pool create --encrypt`.

use std::path::PathBuf;

use anyhow::Result;
use base::shell_command;
use clap::Subcommand;
use pool_catalog::api::{EncryptionView, KeySource, PoolView, RecoveryKey, typed};
use pool_catalog::{ErrorKind, Secret};
use pool_setup::cluster::runner::RunOptions;
use serde::Serialize;

use super::PoolCommands;
use super::procedures::Pool;
use crate::operands::pool_name;
use crate::recovery_key;

const RECOVERY_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(30);

/// Change the keys of an encrypted pool, or unlock it with its recovery key
#[derive(Debug, Subcommand)]
pub enum KeyCommand {
    /// Replace the key with which the nodes unlock a pool, while it is in use
    Rewrap {
        /// The pool
        #[arg(value_parser = pool_name)]
        name: String,
        /// Use this systemd credential of the daemon, instead of a generated key on the system disks
        #[arg(long, value_name = "NAME")]
        key_credential: Option<String>,
    },
    /// Print a new recovery key. The old one then unlocks only the earlier backups
    NewRecoveryKey {
        /// The pool
        #[arg(value_parser = pool_name)]
        name: String,
    },
    /// Unlock a pool whose key the nodes lack, and give it a new one
    Recover {
        /// The pool
        #[arg(value_parser = pool_name)]
        name: String,
        /// The file with the recovery key; by default, it is read from standard input
        #[arg(long, value_name = "FILE")]
        recovery_key_file: Option<PathBuf>,
    },
}

#[derive(Serialize)]
struct EncryptedPool {
    #[serde(flatten)]
    pool: PoolView,
    #[serde(flatten)]
    key: RecoveryKey,
}

pub(super) fn describe(keys: &EncryptionView) -> String {
    match &keys.credential {
        Some(name) => format!("AES-XTS, unlocked with the credential {name}"),
        None => "AES-XTS, unlocked with a key on the system disks".to_owned(),
    }
}

fn describe_recovery_key(key: &RecoveryKey) -> String {
    format!(
        "Recovery key: {}\n\nStore it away from these hosts now, because it is not shown again. If their system disks are lost, nothing else \
         unlocks the pool and its backups.",
        key.recovery_key.0
    )
}

impl PoolCommands<'_, '_, '_> {
    /// Shows a pool that has just been created. If it lacks a recovery key, it gets one, unless the output would go to a job's record.
    pub(super) fn show_new_pool(&mut self, pool: PoolView) -> Result<()> {
        let needs_key = pool.encryption.as_ref().is_some_and(|keys| keys.recovery_key_id.is_none());
        if !needs_key || self.session.recorder.is_some() {
            return self.session.show(&pool, super::describe);
        }

        let key = self.session.client.new_recovery_key(&pool.name)?;
        let pool = self.session.client.pool(&pool.name).unwrap_or(pool);

        self.session.show(&EncryptedPool { pool, key }, |EncryptedPool { pool, key }| {
            format!("{}\n\n{}", super::describe(pool).trim_end(), describe_recovery_key(key))
        })
    }

    pub(super) fn change_key(&mut self, command: KeyCommand) -> Result<()> {
        match command {
            KeyCommand::Rewrap { name, key_credential } => {
                let old = self.session.client.pool(&name)?.encryption.and_then(|keys| keys.credential);
                if let Some(old) = old.filter(|_| key_credential.is_none()) {
                    self.session.confirm(&format!(
                        "Replace the credential {old} with a key that is stored on the nodes' system disks?"
                    ))?;
                }

                let keys = self.session.client.rewrap(&name, KeySource { credential: key_credential })?;
                self.session.show(&keys, |keys| format!("Pool {name} is encrypted with {}.", describe(keys)))
            }
            KeyCommand::NewRecoveryKey { name } => {
                let keys = self.session.client.pool(&name)?.encryption;
                if keys.is_some_and(|keys| keys.recovery_key_id.is_some()) {
                    self.session.confirm(&format!(
                        "The current recovery key will no longer unlock pool {name}, but its earlier backups still need it. Replace it?"
                    ))?;
                }

                let key = self.session.client.new_recovery_key(&name)?;
                self.session.show(&key, describe_recovery_key)
            }
            KeyCommand::Recover { name, recovery_key_file } => self.recover(&name, recovery_key_file),
        }
    }

    fn recover(&mut self, name: &str, file: Option<PathBuf>) -> Result<()> {
        let key = match file {
            Some(path) => recovery_key::read(&path)?,
            None => {
                self.session.t.print_stderr("Recovery key: ");
                let text = self.session.t.prompt("").unwrap_or_default();
                text.parse().map_err(|error| ErrorKind::Invalid.error(error))?
            }
        };
        let client = self.session.client.clone();
        let outcome = client.recover(name, RecoveryKey { recovery_key: Secret(key.reveal()) })?;

        let definition = if client.is_remote() { None } else { client.definition(name)? };
        let Some(definition) = definition else {
            let next = shell_command!("plinth pool import {}", name);
            return self.session.show(&outcome, |_| {
                format!("The nodes can unlock pool {name} now. If `{next}` has failed, repeat it.")
            });
        };

        if definition.kind.is_clustered() {
            self.setup(&Pool { name: name.to_owned(), run: RunOptions::default() }).start_again()?;
        }

        // A pool on one host tries to open every few seconds.
        tool::wait_for(Some(RECOVERY_TIMEOUT), || anyhow::Ok(client.send(name, typed::Identity).ok()))?;
        client.send(name, typed::Identity)?;
        self.session
            .show(&outcome, |_| format!("Pool {name} is online, and gets a new key on the system disks."))
    }
}
