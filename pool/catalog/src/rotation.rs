//! Planned rotations of CHAP secrets, during which a host's old secrets stay valid.

use std::collections::BTreeSet;

use crate::api::HostUpdate;
use crate::transaction::Planner;
use crate::{Catalog, ErrorKind, Extension, PoolResult, Secret};

/// A repeated rotation retains all secrets, because the host may have any of them.
const OLD_SECRETS_MAX: usize = 4;

impl Catalog {
    /// The secrets with which a host can log in besides its current one.
    pub fn old_secrets<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Secret> {
        let current = self.hosts.get(name).and_then(|host| host.secret.as_ref());

        // Old secrets sort first, so the record that each volume has is not visited for each host.
        let records =
            self.extensions.iter().take_while(|record| matches!(record, Extension::OldSecret { .. }));

        records.filter_map(move |extension| match extension {
            Extension::OldSecret { host, secret, successor }
                if host == name && Some(successor) == current =>
            {
                Some(secret)
            }
            _ => None,
        })
    }
}

impl Planner<'_> {
    /// Decides which of a host's secrets stay valid after `update`.
    pub fn rotate_secret(&mut self, name: &str, update: &HostUpdate) -> PoolResult {
        if !update.keep_old_secret {
            if update.drop_old_secret || update.chap.is_some() || update.secret.is_some() {
                self.set_old_secrets(name, &[]);
            }
            return Ok(());
        }

        let catalog = self.catalog;
        let Some(successor) = update.secret.as_ref().filter(|_| !update.drop_old_secret) else {
            return Err(
                ErrorKind::Invalid.error("keeping the old secret needs a new one, and excludes dropping it")
            );
        };
        let Some(current) = catalog.hosts.get(name).and_then(|host| host.secret.as_ref()) else {
            return Err(ErrorKind::Refused
                .error(format!("host {name} does not use CHAP, so it has no secret to keep")));
        };

        let kept: BTreeSet<&Secret> =
            catalog.old_secrets(name).chain([current]).filter(|secret| *secret != successor).collect();
        if kept.len() > OLD_SECRETS_MAX {
            let command = base::shell_command!("plinth host update {} --drop-old-secret", name);
            return Err(ErrorKind::Limit.error(format!(
                "host {name} already has {OLD_SECRETS_MAX} old secrets; run `{command}` first"
            )));
        }

        let record = |secret: &Secret| Extension::OldSecret {
            host: name.to_owned(),
            secret: secret.clone(),
            successor: successor.clone(),
        };
        self.set_old_secrets(name, &Vec::from_iter(kept.into_iter().map(record)));
        Ok(())
    }

    pub fn set_old_secrets(&mut self, name: &str, records: &[Extension]) {
        self.replace_extensions(
            |old| matches!(old, Extension::OldSecret { host, .. } if host == name),
            records,
        );
    }
}
