//! The requests that go to the directory of hosts and tokens, instead of to a pool.

use std::collections::BTreeSet;
use std::time::Duration;

use pool_api::operations::{COMMAND_TIMEOUT, PoolRequest, split_remote};
use pool_catalog::api::typed::Reply;
use pool_catalog::api::{Command, Credential, ObjectName, Outcome, Query};
use pool_catalog::directory::AccessChange;
use pool_catalog::{ErrorKind, PoolResult};
use serde_json::Value;

use crate::manager::PoolManager;
use crate::nodes::Nodes;

/// Covers a change of the cluster's membership, and the catching up that follows it.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(10);

impl PoolManager {
    /// The address in the directory of the pool that a client calls `name`.
    fn address_of(&self, name: &str) -> PoolResult<String> {
        if split_remote(name).is_some() {
            return Ok(name.to_owned());
        }

        match self.definitions()?.iter().find(|pool| pool.name == name) {
            Some(pool) => Ok(Nodes::of(&*self.host()?)?.address(pool)),
            None => self.foreign_address(name),
        }
    }

    /// Returns a test of whether an address may belong to a pool. Each node knows that for its own unreplicated pools.
    fn existence_test(&self) -> PoolResult<impl Fn(&str) -> bool + use<>> {
        let nodes = Nodes::of(&*self.host()?)?;
        let pools = self.definitions()?.into_iter().chain(self.running().into_iter().map(|(pool, _)| pool));
        let known: BTreeSet<String> = pools.map(|pool| nodes.address(&pool)).collect();

        Ok(move |address: &str| {
            known.contains(address)
                || split_remote(address)
                    .is_some_and(|(_, node)| nodes.others.iter().any(|other| other == node))
        })
    }

    /// Removes the pools that no longer exist from the directory. If that fails, the next change of a host or token does it.
    pub(crate) fn forget_removed_pools(&self) {
        let forget = || {
            let store = self.host()?.access_store();
            if store.current(Duration::ZERO)?.is_none() {
                return Ok(());
            }

            let exists = self.existence_test()?;
            store.update(ADMISSION_TIMEOUT, |directory, _, _| {
                directory.retain_pools(&exists);
                Ok(())
            })
        };

        if let Err(error) = forget() {
            tracing::debug!(%error, "cannot forget the hosts and tokens of removed pools");
        }
    }

    /// Whether the replicated state is the authority for hosts and tokens.
    pub(crate) fn has_directory(&self) -> PoolResult<bool> {
        let store = self.host()?.access_store();

        // A node that is still joining may be about to find out that it is.
        Ok(store.last_known()?.is_some() || store.current(ADMISSION_TIMEOUT)?.is_some())
    }

    pub(crate) fn change_access(&self, mut request: AccessChange) -> PoolResult<Outcome> {
        let store = self.host()?.access_store();
        store.current(ADMISSION_TIMEOUT)?;

        request.pool = request.pool.map(|name| self.address_of(&name)).transpose()?;
        let changed = store.update(COMMAND_TIMEOUT, |directory, old, context| {
            directory.retain_pools(self.existence_test()?);
            let changed = directory.change(&request, context)?;

            // This comes last, so that it tells an unauthorized caller nothing.
            for expected in &request.preconditions {
                if let ObjectName::Host(name) = &expected.object {
                    expected.check(old.host_revision(name))?;
                }
            }

            Ok(changed)
        })?;

        Ok(Outcome { changed })
    }

    /// See [`pool_api::operations::QueryDirectory`].
    pub(crate) fn query_directory(
        &self,
        PoolRequest { pool, caller, command }: &PoolRequest,
    ) -> PoolResult<Option<Value>> {
        let store = self.host()?.access_store();
        let is_token = matches!(caller.credential, Credential::Token(_));
        let Some(snapshot) = (if is_token { store.current(Duration::ZERO)? } else { store.last_known()? })
        else {
            return Ok(None);
        };

        let (catalog, has_format_2) = if pool.is_empty() {
            (snapshot.directory.common().to_catalog(), true)
        } else {
            let Some(registered) = snapshot.directory.pools().get(&self.address_of(pool)?) else {
                return Ok(None);
            };
            (registered.records().to_catalog(), registered.has_format_2())
        };

        let grant = catalog.authorize(caller, command, tool::time::now())?;
        let reply = match command {
            Command::Query(Query::Access) => Reply::Access(catalog.access_records(&grant, has_format_2)),
            Command::Query(Query::Hosts) => {
                Reply::Hosts(snapshot.with_revisions(catalog.host_views(pool, &BTreeSet::new(), &grant)))
            }
            _ => return Err(ErrorKind::Invalid.error("only hosts and tokens can be read without their pool")),
        };

        serde_json::to_value(reply).map(Some).map_err(|e| ErrorKind::Storage.error(e))
    }
}
