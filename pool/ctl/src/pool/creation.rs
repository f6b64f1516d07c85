//! `plinth pool create` and `plinth pool add-peer`.

use anyhow::{Result, bail, ensure};
use ha_target::init::pools::Replication;
use pool_catalog::api::{Command as PoolCommand, Edit, Query};
use pool_catalog::{AuditEntry, ErrorKind};
use pool_client::operations::{DiskAction, FormatShared, LocalDisk, PoolDefinition, PoolKind, SharedDisk};

use super::{NewPool, Pool, PoolCommands, absolute};
use crate::session::joined;

impl PoolCommands<'_, '_, '_> {
    pub(super) fn create(
        &mut self,
        NewPool { pool: Pool { name }, disk, iqn }: NewPool,
        overwrite: bool,
        replication: Replication,
    ) -> Result<String> {
        let (path, client) = (absolute(&disk)?, self.session.client.clone());
        if replication.peer.is_some() {
            let has_daemon = control::ControlClient::connect(&self.session.t.root).is_ok();
            if has_daemon && client.definition(&name)?.is_some_and(|pool| !pool.kind.is_clustered()) {
                bail!(ErrorKind::Exists.error(format!(
                    "pool {name} already exists on this host alone; use `plinth pool add-peer`"
                )));
            }
            self.setup(&name, overwrite)
                .create(path, iqn, replication)?
                .iter()
                .for_each(|warning| self.session.warn(warning));
        } else {
            self.setup(&name, overwrite).start_daemon()?;
            let action = if overwrite { DiskAction::Overwrite } else { DiskAction::Create };
            self.manage(&name, action(LocalDisk { path, target: iqn }))?;
        }
        self.finish_creation(name, overwrite)
    }

    pub(super) fn create_shared(
        &mut self,
        NewPool { pool: Pool { name }, disk, iqn }: NewPool,
        overwrite: bool,
        adopt: Option<String>,
        options: Replication,
    ) -> Result<String> {
        let client = &self.session.client;
        ensure!(
            disk.starts_with('/') || disk.starts_with("rbd:"),
            "invalid disk {disk:?}: expected an absolute path or rbd:POOL/IMAGE"
        );
        ensure!(
            client.definition(&name)?.is_none_or(|pool| pool.kind == PoolKind::Shared),
            "pool {name} already exists, and is not shared"
        );
        let is_adopted = adopt.is_some() && client.definition(&name)?.is_none();
        let request = SharedDisk { pool: name.clone(), path: disk.clone(), overwrite, adopt };
        self.setup(&name, overwrite)
            .create_shared(&disk, iqn, options, || Ok(client.call::<FormatShared>(&request)??))?;
        // The pool may have missed revocations.
        if is_adopted {
            client
                .tokens(Some(&name))?
                .iter()
                .try_for_each(|token| client.delete_token(Some(&name), &token.name).map(drop))?;
            self.session.warn("an adopted pool accepts no API token until you repeat `plinth token create`");
        }
        self.finish_creation(name, overwrite)
    }

    pub(super) fn add_peer(&mut self, name: &str, overwrite: bool, replication: Replication) -> Result<()> {
        let (PoolDefinition { device, target, kind, .. }, setup) =
            (self.definition(name)?, self.setup(name, overwrite));
        let warnings = match kind {
            PoolKind::Shared => bail!("pool {name} is on a shared disk, so it needs no peer"),
            PoolKind::Replicated => setup.create(setup.local_disk()?, Some(target), replication)?,
            PoolKind::Released => setup.add_peer(device, target, false, replication)?,
            PoolKind::Local => {
                self.session.client.send::<()>(name, PoolCommand::CheckUnreserved)?;
                self.check_by_scrub(name)?;
                setup.add_peer(device, target, true, replication)?
            }
        };
        warnings.iter().for_each(|warning| self.session.warn(warning));
        self.manage(name, DiskAction::Forget).map(drop)
    }

    fn finish_creation(&mut self, name: String, overwrite: bool) -> Result<String> {
        let client = &self.session.client;
        client.edit(&name, Edit::Retire(false))?;
        if client.list::<AuditEntry>(Some(&name), Query::Audit)?.is_empty() {
            self.inherit_hosts(&name);
        } else if overwrite {
            self.session.warn(&format!(
                "pool {name} already existed, so its data was kept; see `plinth pool delete`"
            ));
        }
        Ok(name)
    }

    fn inherit_hosts(&mut self, name: &str) {
        let problem = match self.session.client.inherit_hosts(name) {
            Ok(omitted) if omitted.is_empty() => return,
            Ok(omitted) => {
                format!("these hosts were not copied, because the other pools differ: {}", joined(omitted))
            }
            Err(error) => format!("cannot copy the hosts of the other pools: {error}"),
        };
        self.session.warn(&format!("{problem}; add hosts with `plinth host create --pool {name}`"));
    }
}
