//! Hosts and tokens. Each pool stores its own copy, so that it never depends on state that could be older than its data. A change is
//! checked in all pools before it is made in any, and repeating an interrupted change completes it.
//!
//! The `pool` parameters restrict an operation to one pool.

use std::collections::BTreeMap;

use pool_catalog::api::{AccessEdit, AccessRecords, Edit, HostUpdate, HostView, NewHost, Outcome, typed};
use pool_catalog::{ErrorKind, Host, PoolError, PoolResult, Secret};
use sha2::{Digest, Sha256};

use crate::rest::Method;
use crate::routes::{object_path, scoped};
use crate::{PoolClient, Transport};

/// The longest secret that Windows accepts.
const CHAP_SECRET_CHARS: usize = 16;

/// The digest under which pools store a token.
pub fn token_digest(token: &str) -> [u8; 32] {
    Sha256::digest(token).into()
}

pub(crate) fn random_text(chars: usize) -> PoolResult<String> {
    let mut text = String::new();
    let mut bytes = [0; 256];

    while text.len() < chars {
        getrandom::fill(&mut bytes)
            .map_err(|e| ErrorKind::Unavailable.error(format!("cannot get random bytes: {e}")))?;
        text.extend(
            bytes.into_iter().filter(u8::is_ascii_alphanumeric).map(char::from).take(chars - text.len()),
        );
    }

    Ok(text)
}

fn unknown_host(name: &str) -> PoolError {
    ErrorKind::NotFound.error(format!("host {name:?} does not exist; see `plinth host list`"))
}

impl PoolClient {
    /// Checks that `pool` accepts the caller or, if there is no such pool, that any pool does. The error reveals nothing about them.
    pub fn authenticate(&self, pool: Option<&str>) -> PoolResult {
        let mut pools = self.scope(None)?;
        let mut failure = ErrorKind::Login
            .error("the token is invalid, was revoked, or does not cover every pool of this request");

        if let Some(pool) = pool.filter(|pool| pools.iter().any(|known| known == pool)) {
            pools = vec![pool.to_owned()];
        }

        for pool in pools {
            // An unauthenticated caller must not occupy a thread while a pool is down.
            match self.without_retries().send(&pool, typed::Pool) {
                Ok(_) => return Ok(()),
                Err(error) if error.kind == ErrorKind::Login => {}
                Err(_) => {
                    failure = ErrorKind::Unavailable.error("cannot check the token while a pool is offline");
                }
            }
        }

        Err(failure)
    }

    /// Sends a revocation to all pools, so that one offline pool does not leave the others open.
    fn revoke(
        &self,
        pool: Option<&str>,
        command: &(impl typed::Request<Reply = Outcome> + Clone),
    ) -> PoolResult<Outcome> {
        let mut changed = false;
        let mut failure = None;
        let attempts = self
            .scope(pool)?
            .into_iter()
            .map(|pool| (self.without_retries().send(&pool, command.clone()), pool));

        for (attempt, pool) in attempts.collect::<Vec<_>>() {
            match attempt.or_else(|_| self.send(&pool, command.clone())) {
                Ok(outcome) => changed |= outcome.changed,
                Err(error) => {
                    let how = if matches!(error.kind, ErrorKind::Login | ErrorKind::Forbidden) {
                        " with another token"
                    } else {
                        ""
                    };
                    failure = Some(error.kind.error(format!(
                        "{error}; repeat the request{how}, because it is not in effect in pool {pool}"
                    )));
                }
            }
        }

        failure.map_or(Ok(Outcome { changed }), Err)
    }

    pub(crate) fn access_records(&self, pool: Option<&str>) -> PoolResult<Vec<(String, AccessRecords)>> {
        self.read_each(pool, |pool| Ok((pool.to_owned(), self.send(pool, typed::Access)?)))
    }

    fn edit_all(&self, pools: &[String], edit: &AccessEdit) -> PoolResult<Outcome> {
        self.edit_each(&Vec::from_iter(pools.iter().map(|pool| (pool.clone(), edit.clone()))))
    }

    pub(crate) fn edit_each(&self, pools: &[(String, AccessEdit)]) -> PoolResult<Outcome> {
        if pools.is_empty() {
            return Err(ErrorKind::Refused
                .error("hosts and tokens are stored in pools; run `plinth pool create` first"));
        }

        let mut changed = false;
        let in_pool = |pool: &str, error: PoolError, advice: &str| match pools {
            [_] => error,
            _ => error.kind.error(format!("pool {pool}: {error}{advice}")),
        };

        // All pools check the edit before any performs it, because it is atomic only within each pool.
        if pools.len() > 1 {
            for (pool, edit) in pools {
                self.send(pool, typed::Check(Edit::Access(edit.clone())))
                    .map_err(|error| in_pool(pool, error, ""))?;
            }
        }

        for (pool, edit) in pools {
            let outcome = self.edit(pool, Edit::Access(edit.clone()));
            changed |= outcome
                .map_err(|error| in_pool(pool, error, "; repeat the request, so that all pools agree"))?
                .changed;
        }

        Ok(Outcome { changed })
    }

    /// Lists the hosts.
    pub fn hosts(&self, pool: Option<&str>) -> PoolResult<Vec<HostView>> {
        if let Transport::Rest(api) = &self.transport {
            return api.list(&scoped("hosts", pool), "");
        }

        let mut all: BTreeMap<String, HostView> = BTreeMap::new();
        for hosts in self.read_each(pool, |pool| self.send(pool, typed::Hosts))? {
            for host in hosts {
                let merged = all.entry(host.name.clone()).or_insert_with(|| HostView {
                    name: host.name,
                    chap: true,
                    ..HostView::default()
                });

                merged.initiators.extend(host.initiators);
                merged.groups.extend(host.groups);
                merged.pools.extend(host.pools);
                merged.volumes.extend(host.volumes);
                merged.chap &= host.chap;
                merged.connected |= host.connected;
            }
        }

        Ok(all.into_values().collect())
    }

    /// Describes each host whose initiators, groups or secret differ between pools.
    pub fn host_conflicts(&self, pool: Option<&str>) -> PoolResult<Vec<String>> {
        let mut first_seen = BTreeMap::new();
        let mut conflicts = Vec::new();

        for (pool, records) in self.access_records(pool)? {
            for (name, host) in records.hosts {
                let (other, expected) =
                    first_seen.entry(name.clone()).or_insert((pool.clone(), host.clone()));
                if *expected != host {
                    let setting =
                        if expected.secret == host.secret { "initiators or groups" } else { "CHAP secrets" };
                    conflicts.push(format!("host {name} has different {setting} in pools {other} and {pool}; set them with `plinth host update {name}`"));
                }
            }
        }

        Ok(conflicts)
    }

    /// Looks up a host.
    pub fn host(&self, pool: Option<&str>, name: &str) -> PoolResult<HostView> {
        self.hosts(pool)?.into_iter().find(|host| host.name == name).ok_or_else(|| unknown_host(name))
    }

    /// Creates a host. If it exists, it keeps its secret, which is not returned again.
    pub fn create_host(&self, pool: Option<&str>, new: NewHost) -> PoolResult<HostView> {
        if let Transport::Rest(api) = &self.transport {
            return api.send(&Method::POST, &scoped("hosts", pool), &new);
        }

        let (pools, records): (Vec<_>, Vec<_>) = self.access_records(pool)?.into_iter().unzip();
        let stored = records.iter().find_map(|records| records.hosts.get(&new.name)?.secret.clone());
        let known = new.secret.or(stored.filter(|_| new.chap));
        let generated =
            (new.chap && known.is_none()).then(|| random_text(CHAP_SECRET_CHARS).map(Secret)).transpose()?;
        let initiators = new.initiators.into_iter().collect();

        let groups = new.groups.into_iter().collect();
        let host = Host { initiators, groups, secret: known.or(generated.clone()) };
        self.edit_all(&pools, &AccessEdit::CreateHost(new.name.clone(), host))?;

        Ok(HostView { secret: generated, ..self.host(pool, &new.name)? })
    }

    /// Changes a host.
    pub fn update_host(
        &self,
        pool: Option<&str>,
        name: &str,
        mut update: HostUpdate,
    ) -> PoolResult<HostView> {
        if let Transport::Rest(api) = &self.transport {
            return api.send(&Method::PATCH, &scoped(&object_path("host", name)?, pool), &update);
        }

        let needs_secret = update.chap == Some(true) && update.secret.is_none();
        let generated = needs_secret.then(|| random_text(CHAP_SECRET_CHARS).map(Secret)).transpose()?;
        update.secret = update.secret.or(generated.clone());
        self.edit_all(&self.host(pool, name)?.pools, &AccessEdit::UpdateHost(name.to_owned(), update))?;

        Ok(HostView { secret: generated, ..self.host(pool, name)? })
    }

    /// Drops a host's sessions.
    pub fn disconnect_host(&self, pool: Option<&str>, name: &str) -> PoolResult<Outcome> {
        if let Transport::Rest(api) = &self.transport {
            return api.delete(&scoped(&(object_path("host", name)? + "/sessions"), pool));
        }

        let outcome = self.revoke(pool, &typed::Disconnect(name.to_owned()))?;
        if outcome.changed { Ok(outcome) } else { Err(unknown_host(name)) }
    }

    /// Deletes a host.
    pub fn delete_host(&self, pool: Option<&str>, name: &str) -> PoolResult<Outcome> {
        if let Transport::Rest(api) = &self.transport {
            return api.delete(&scoped(&object_path("host", name)?, pool));
        }
        self.edit_all(&self.scope(pool)?, &AccessEdit::DeleteHost(name.to_owned()))
    }

    /// Revokes a token.
    pub fn delete_token(&self, pool: Option<&str>, name: &str) -> PoolResult<Outcome> {
        if let Transport::Rest(api) = &self.transport {
            return api.delete(&scoped(&object_path("token", name)?, pool));
        }
        self.revoke(pool, &typed::Edit(Edit::Access(AccessEdit::DeleteToken(name.to_owned()))))
    }

    /// Copies to `pool` the hosts that it lacks and on which all other pools agree. That gives them no volume. Tokens are not copied,
    /// because they would gain access. Returns the hosts that were left out.
    pub fn inherit_hosts(&self, pool: &str) -> PoolResult<Vec<String>> {
        let (own, others): (Vec<_>, Vec<_>) =
            self.access_records(None)?.into_iter().partition(|(name, _)| name == pool);
        let mut missing: BTreeMap<_, _> = others.iter().flat_map(|(_, records)| &records.hosts).collect();
        missing.retain(|name, _| own.iter().all(|(_, records)| !records.hosts.contains_key(*name)));

        let mut omitted = Vec::new();
        for (name, host) in missing {
            if others.iter().all(|(_, records)| records.hosts.get(name) == Some(host)) {
                self.edit(pool, Edit::Access(AccessEdit::CreateHost(name.clone(), host.clone())))?;
            } else {
                omitted.push(name.clone());
            }
        }

        Ok(omitted)
    }
}
