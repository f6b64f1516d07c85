//! Hosts. Each pool stores its own copy, so that it never depends on state that could be older than its data. A change is checked in
//! all pools before it is made in any, and repeating an interrupted change completes it.
//!
//! The `pool` parameters restrict an operation to one pool.

use std::collections::{BTreeMap, BTreeSet};

use base::shell_command;
use pool_catalog::api::{
    AccessEdit, AccessOutcome, Edit, HostSession, HostUpdate, HostView, NewHost, Outcome, typed,
};
use pool_catalog::{ErrorKind, Host, PoolError, PoolResult, Secret};
use sha2::{Digest, Sha256};

use crate::everywhere::Replies;
use crate::rest::Method;
use crate::routes::{object_path, scoped};
use crate::{PoolClient, Transport};

/// How often an update compares the pools before it gives up on concurrent changes.
const RECONCILE_ROUNDS_MAX: usize = 20;
/// The longest secret that Windows accepts.
const CHAP_SECRET_CHARS: usize = 16;

/// The digest under which pools store a token.
pub fn token_digest(token: &str) -> [u8; 32] {
    Sha256::digest(token).into()
}

/// Returns random letters and digits.
pub fn random_text(chars: usize) -> PoolResult<String> {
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

/// The update that turns `host` into `model`, in the settings that `update` names.
fn correction(update: &HostUpdate, host: &Host, model: &Host) -> HostUpdate {
    let initiators = update.add_initiators.iter().chain(&update.remove_initiators);
    let initiators: BTreeSet<String> = initiators.map(|name| name.to_ascii_lowercase()).collect();
    let groups: BTreeSet<String> = update.add_groups.iter().chain(&update.remove_groups).cloned().collect();
    let only_in = |named: &BTreeSet<String>, a: &BTreeSet<String>, b| Vec::from_iter(&(a - b) & named);

    let has_wrong_secret = (update.chap.is_some() || update.secret.is_some()) && host.secret != model.secret;
    HostUpdate {
        add_initiators: only_in(&initiators, &model.initiators, &host.initiators),
        remove_initiators: only_in(&initiators, &host.initiators, &model.initiators),
        add_groups: only_in(&groups, &model.groups, &host.groups),
        remove_groups: only_in(&groups, &host.groups, &model.groups),
        chap: has_wrong_secret.then_some(model.secret.is_some()),
        secret: model.secret.clone().filter(|_| has_wrong_secret),
        keep_old_secret: update.keep_old_secret && has_wrong_secret && model.secret.is_some(),
        drop_old_secret: false,
    }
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

    fn edit_all<T>(&self, pools: &[(String, T)], edit: &AccessEdit) -> PoolResult<Outcome> {
        self.edit_each(&Vec::from_iter(pools.iter().map(|(pool, _)| (pool.clone(), edit.clone()))))
    }

    /// Lists the hosts.
    pub fn hosts(&self, pool: Option<&str>) -> PoolResult<Vec<HostView>> {
        if let Transport::Rest(api) = &self.transport {
            return api.list(&scoped("hosts", pool), "");
        }

        let mut all: BTreeMap<String, HostView> = BTreeMap::new();
        for (pool, hosts) in self.query_everywhere(pool, &typed::Hosts)?.pools {
            for host in hosts {
                let merged = all.entry(host.name.clone()).or_insert_with(|| HostView {
                    name: host.name,
                    chap: true,
                    ..HostView::default()
                });

                merged.initiators.extend(host.initiators);
                merged.groups.extend(host.groups);
                merged.pools.push(pool.clone());
                merged.volumes.extend(
                    host.volumes
                        .iter()
                        .filter_map(|path| Some(format!("{pool}/{}", path.split_once('/')?.1))),
                );
                merged.chap &= host.chap;
                merged.has_old_secret |= host.has_old_secret;
                merged.connected |= host.connected;
                merged.sessions.extend(
                    host.sessions.into_iter().map(|session| HostSession { pool: pool.clone(), ..session }),
                );
            }
        }

        Ok(all.into_values().map(|host| HostView { revision: host.settings_revision(), ..host }).collect())
    }

    /// Fails if a host is not what the caller has read.
    fn check_host(&self, pool: Option<&str>, name: &str) -> PoolResult {
        self.preconditions.iter().try_for_each(|expected| expected.check(self.host(pool, name)?.revision))
    }

    /// Describes each host whose initiators, groups or secret differ between pools.
    pub fn host_conflicts(&self, pool: Option<&str>) -> PoolResult<Vec<String>> {
        let mut first_seen = BTreeMap::new();
        let mut conflicts = Vec::new();

        for (pool, records) in self.access_records(pool)?.pools {
            for (name, host) in records.hosts {
                let (other, expected) =
                    first_seen.entry(name.clone()).or_insert((pool.clone(), host.clone()));
                if *expected != host {
                    let setting =
                        if expected.secret == host.secret { "initiators or groups" } else { "CHAP secrets" };
                    conflicts.push(format!(
                        "host {name} has different {setting} in pools {other} and {pool}; set them with `{}`",
                        shell_command!("plinth host update {}", name)
                    ));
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
        let chap = match new.chap {
            Some(chap) => chap,
            None => self.hosts(pool)?.iter().all(|host| host.name != new.name || host.chap),
        };

        if let Transport::Rest(api) = &self.transport {
            // A server of release 0.4 has the opposite default.
            return api.send(&Method::POST, &scoped("hosts", pool), &NewHost { chap: Some(chap), ..new });
        }

        let Replies { pools, unreached } = self.access_records(pool)?;
        let stored = pools.iter().find_map(|(_, records)| records.hosts.get(&new.name)?.secret.clone());
        let known = new.secret.or(stored.filter(|_| chap));
        let generated =
            (chap && known.is_none()).then(|| random_text(CHAP_SECRET_CHARS).map(Secret)).transpose()?;
        let initiators = new.initiators.into_iter().collect();

        let groups = new.groups.into_iter().collect();
        let host = Host { initiators, groups, secret: known.or(generated.clone()) };
        self.edit_all(&pools, &AccessEdit::CreateHost(new.name.clone(), host))?;

        Ok(HostView { secret: generated, unreached, ..self.host(pool, &new.name)? })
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

        self.check_host(pool, name)?;

        let needs_secret = update.chap == Some(true) && update.secret.is_none();
        let generated = needs_secret.then(|| random_text(CHAP_SECRET_CHARS).map(Secret)).transpose()?;
        update.secret = update.secret.or(generated.clone());

        let Replies { mut pools, unreached } = self.access_records(pool)?;
        pools.retain(|(_, records)| records.hosts.contains_key(name));
        if pools.is_empty() {
            return Err(unknown_host(name));
        }

        self.edit_all(&pools, &AccessEdit::UpdateHost(name.to_owned(), update.clone()))?;
        if pools.len() > 1 {
            self.reconcile(&Vec::from_iter(pools.into_iter().map(|(pool, _)| pool)), name, &update)?;
        }

        Ok(HostView { secret: generated, unreached, ..self.host(pool, name)? })
    }

    /// Makes all pools agree with the first one about what `update` has changed. Concurrent updates can reach the pools in different
    /// orders. Each caller compares after its own last write, so the caller that writes last leaves them equal.
    fn reconcile(&self, pools: &[String], name: &str, update: &HostUpdate) -> PoolResult {
        for _ in 0..RECONCILE_ROUNDS_MAX {
            let mut copies = Vec::new();
            for pool in pools {
                copies.extend(self.send(pool, typed::Access)?.hosts.remove(name).map(|host| (pool, host)));
            }

            let mut is_settled = true;
            for (pool, host) in &copies {
                let correction = correction(update, host, &copies[0].1);
                if correction != HostUpdate::default() {
                    self.edit(pool, Edit::Access(AccessEdit::UpdateHost(name.to_owned(), correction)))?;
                    is_settled = false;
                }
            }

            if is_settled {
                return Ok(());
            }
        }

        Err(ErrorKind::Unavailable.error(format!(
            "other requests keep changing host {name}; repeat this one, so that all pools agree"
        )))
    }

    /// Drops a host's sessions.
    pub fn disconnect_host(&self, pool: Option<&str>, name: &str) -> PoolResult<AccessOutcome> {
        if let Transport::Rest(api) = &self.transport {
            return api.delete(&scoped(&(object_path("host", name)? + "/sessions"), pool));
        }

        self.check_host(pool, name)?;

        let revocation = self.revoke(pool, &typed::Disconnect(name.to_owned()))?;
        revocation.check()?;
        if !revocation.changed {
            return Err(unknown_host(name));
        }

        Ok(AccessOutcome { changed: true, unreached: revocation.unreached() })
    }

    /// Deletes a host.
    pub fn delete_host(&self, pool: Option<&str>, name: &str) -> PoolResult<AccessOutcome> {
        if let Transport::Rest(api) = &self.transport {
            return api.delete(&scoped(&object_path("host", name)?, pool));
        }

        self.check_host(pool, name)?;

        let Replies { pools, unreached } = self.access_records(pool)?;
        let Outcome { changed } = self.edit_all(&pools, &AccessEdit::DeleteHost(name.to_owned()))?;

        Ok(AccessOutcome { changed, unreached })
    }
}
