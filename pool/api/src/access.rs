//! Hosts.
//!
//! The `pool` parameters restrict an operation to one pool.

use std::collections::BTreeMap;

use base::shell_command;
use pool_catalog::api::{AccessEdit, AccessOutcome, HostSession, HostUpdate, HostView, NewHost, typed};
use pool_catalog::{ErrorKind, Host, PoolError, PoolResult, Secret};
use sha2::{Digest, Sha256};

use crate::directory::Replies;
use crate::rest::Method;
use crate::routes::{object_path, scoped};
use crate::{PoolClient, Transport};

/// The longest secret that Windows accepts.
const CHAP_SECRET_CHARS: usize = 16;

/// The digest under which pools store a token.
pub fn token_digest(token: &str) -> [u8; 32] {
    Sha256::digest(token).into()
}

fn fill_randomly(bytes: &mut [u8]) -> PoolResult {
    getrandom::fill(bytes).map_err(|e| ErrorKind::Unavailable.error(format!("cannot get random bytes: {e}")))
}

/// Generates a secret for the authentication of the transport that `initiator` belongs to.
fn new_secret(initiator: Option<&String>) -> PoolResult<Secret> {
    if !initiator.is_some_and(|name| nvme::is_nqn(name)) {
        return random_text(CHAP_SECRET_CHARS).map(Secret);
    }

    let mut bytes = [0; 32];
    fill_randomly(&mut bytes)?;
    Ok(Secret(nvme::Key::new(bytes).reveal()))
}

/// Returns random letters and digits.
pub fn random_text(chars: usize) -> PoolResult<String> {
    let mut text = String::new();
    let mut bytes = [0; 256];

    while text.len() < chars {
        fill_randomly(&mut bytes)?;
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
        let mut pools = self.token_scope()?;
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
                    failure = ErrorKind::Unavailable
                        .error("cannot check the token while a pool is offline or this node has no quorum");
                }
            }
        }

        Err(failure)
    }

    /// Lists the hosts.
    pub fn hosts(&self, pool: Option<&str>) -> PoolResult<Vec<HostView>> {
        if let Transport::Rest(api) = &self.transport {
            return api.list(&scoped("hosts", pool), "");
        }

        let Replies { pools, unreached } = self.query_access(pool, &typed::Hosts)?;
        let mut all: BTreeMap<String, HostView> = BTreeMap::new();
        for (pool, hosts) in pools {
            for host in hosts {
                let merged = all.entry(host.name.clone()).or_insert_with(|| HostView {
                    name: host.name,
                    revision: host.revision,
                    transport: host.transport,
                    chap: true,
                    unreached: unreached.clone(),
                    ..HostView::default()
                });

                merged.initiators.extend(host.initiators);
                merged.groups.extend(host.groups);
                merged.pools.extend((!pool.is_empty()).then(|| pool.clone()));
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

        Ok(all.into_values().collect())
    }

    /// Fails if applying a configuration would cut off a host. `changes` has the section and name of each entry that changes, and
    /// whether it is deleted.
    pub fn check_hosts_unused<'a>(
        &self,
        changes: impl Iterator<Item = (&'a str, &'a str, bool)>,
    ) -> PoolResult {
        let changes =
            Vec::from_iter(changes.filter(|(section, ..)| *section == pool_catalog::directory::HOSTS));
        if changes.is_empty() {
            return Ok(());
        }

        let effect = |host: &HostView| match changes.iter().find(|(_, name, _)| *name == host.name)? {
            (.., true) if !host.volumes.is_empty() => {
                Some(format!("delete host {} and its mappings to {}", host.name, host.volumes.join(", ")))
            }
            _ => host.connected.then(|| format!("change host {}, which is logged in", host.name)),
        };
        let effects = Vec::from_iter(self.hosts(None)?.iter().filter_map(effect));

        match effects.is_empty() {
            true => Ok(()),
            false => Err(ErrorKind::Refused.error(format!(
                "the file would {}; remove its section \"hosts\" to leave the hosts alone, or force the change (--force)",
                effects.join(", and ")
            ))),
        }
    }

    /// Describes each host whose initiators, groups or secret differ between pools.
    pub fn host_conflicts(&self, pool: Option<&str>) -> PoolResult<Vec<String>> {
        let mut first_seen = BTreeMap::new();
        let mut conflicts = Vec::new();

        for (pool, records) in self.query_access(pool, &typed::Access)?.pools {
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

        let Replies { pools, .. } = self.query_access(pool, &typed::Access)?;
        let stored = pools.iter().find_map(|(_, records)| records.hosts.get(&new.name)?.secret.clone());
        let known = new.secret.or(stored.filter(|_| chap));
        let generated = (chap && known.is_none()).then(|| new_secret(new.initiators.first())).transpose()?;
        let initiators = new.initiators.into_iter().collect();

        let groups = new.groups.into_iter().collect();
        let host = Host { initiators, groups, secret: known.or(generated.clone()) };
        let AccessOutcome { unreached, .. } =
            self.change_access(pool, AccessEdit::CreateHost(new.name.clone(), host))?;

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

        let old = self.host(pool, name)?;
        let needs_secret = update.chap == Some(true) && update.secret.is_none();
        let initiator = update.add_initiators.first().or(old.initiators.first());
        let generated = needs_secret.then(|| new_secret(initiator)).transpose()?;
        update.secret = update.secret.or(generated.clone());

        let AccessOutcome { unreached, .. } =
            self.change_access(pool, AccessEdit::UpdateHost(name.to_owned(), update))?;

        Ok(HostView { secret: generated, unreached, ..self.host(pool, name)? })
    }

    /// Drops a host's sessions.
    pub fn disconnect_host(&self, pool: Option<&str>, name: &str) -> PoolResult<AccessOutcome> {
        if let Transport::Rest(api) = &self.transport {
            return api.delete(&scoped(&(object_path("host", name)? + "/sessions"), pool));
        }

        for expected in &self.preconditions {
            expected.check(self.host(pool, name)?.revision)?;
        }

        let outcome = self.revoke(pool, &typed::Disconnect(name.to_owned()))?;
        if outcome.changed { Ok(outcome) } else { Err(unknown_host(name)) }
    }

    /// Deletes a host.
    pub fn delete_host(&self, pool: Option<&str>, name: &str) -> PoolResult<AccessOutcome> {
        if let Transport::Rest(api) = &self.transport {
            return api.delete(&scoped(&object_path("host", name)?, pool));
        }

        self.change_access(pool, AccessEdit::DeleteHost(name.to_owned()))
    }
}
