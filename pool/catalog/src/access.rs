//! The rules for hosts, groups and API tokens.

use std::collections::BTreeMap;

use base::shell_command;

use crate::api::{AccessEdit, HostUpdate};
use crate::error::check_limit;
use crate::mappings::check_single_lun;
use crate::transaction::Planner;
use crate::{
    Catalog, Change, ErrorKind, Extension, HOST_NAMES_MAX, HOSTS_MAX, Host, PoolResult, Role, SCHEDULES_MAX,
    Stamp, Token, TokenScope, VOLUME_INITIATORS_MAX, names,
};

fn updated(mut host: Host, update: &HostUpdate) -> PoolResult<Host> {
    for initiator in &update.remove_initiators {
        host.initiators.remove(&names::initiator(initiator)?);
    }

    host.initiators.extend(update.add_initiators.iter().cloned());
    host.groups.retain(|group| !update.remove_groups.contains(group));
    host.groups.extend(update.add_groups.iter().cloned());

    match (update.chap, &update.secret) {
        (None, None) => {}
        (Some(false), None) | (None | Some(true), Some(_)) => host.secret.clone_from(&update.secret),
        _ => return Err(ErrorKind::Invalid.error("expected a secret if and only if CHAP is turned on")),
    }
    Ok(host)
}

pub(crate) fn check_token(name: &str, token: &Token, scope: &TokenScope) -> PoolResult {
    names::check("token", name)?;
    if let Some(prefix) = &scope.prefix {
        names::check("prefix", prefix)?;
    }
    if scope.is_superuser && (token.role != Role::Admin || scope.prefix.is_some()) {
        return Err(
            ErrorKind::Invalid.error("a superuser token needs the role admin, and cannot have a prefix")
        );
    }
    if scope.is_superuser && !scope.is_cluster_wide {
        return Err(ErrorKind::Refused.error(format!(
                "token {name} cannot be a superuser, because it is limited to a pool; create a new token for the whole cluster"
            )));
    }

    Ok(())
}

impl Planner<'_> {
    pub fn edit_access(&mut self, edit: &AccessEdit) -> PoolResult {
        let hosts = &self.catalog.hosts;
        match edit {
            AccessEdit::CreateHost(name, host) => {
                let host = self.validated(name, host.clone())?;
                if hosts.get(name).is_some_and(|old| *old != host) {
                    return Err(ErrorKind::Exists.error(format!(
                        "host {name} already exists with other settings; change it with `plinth host update`"
                    )));
                }

                self.put_host(name, Some(host))?;
            }
            AccessEdit::UpdateHost(name, update) => {
                let missing = || {
                    ErrorKind::NotFound.error(format!("host {name:?} does not exist; see `plinth host list`"))
                };
                let host = updated(hosts.get(name).ok_or_else(missing)?.clone(), update)?;

                self.set_host(name, host)?;
                self.rotate_secret(name, update)?;
            }
            AccessEdit::DeleteHost(name)
                if !hosts.contains_key(name) && !self.catalog.members(name).is_empty() =>
            {
                return Err(ErrorKind::Refused.error(format!(
                    "{name} is a group; remove its members with `{}`",
                    shell_command!("plinth host update HOST --remove-group {}", name)
                )));
            }
            AccessEdit::DeleteHost(name) => {
                self.put_host(name, None)?;
                self.set_old_secrets(name, &[]);
            }
            AccessEdit::CreateToken(name, token) => self.create_token(name, token, &TokenScope::default())?,
            AccessEdit::CreateScopedToken(name, token, scope) => self.create_token(name, token, scope)?,
            AccessEdit::CreateTokenWithTerms(name, token, scope, terms) => {
                self.create_token(name, token, scope)?;
                if !self.catalog.tokens.contains_key(name) {
                    self.change(Change::Extension(Extension::TokenTerms(token.digest, terms.clone()), true));
                }
            }
            AccessEdit::DeleteToken(name) => self.delete_token(name),
            AccessEdit::Adopt => self.adopt(),
            AccessEdit::Follow(changes) => self.transaction.changes.clone_from(changes),
        }

        Ok(())
    }

    fn adopt(&mut self) {
        let catalog = self.catalog;
        self.transaction.changes.extend(catalog.tokens.keys().map(|name| Change::Token(name.clone(), None)));
        self.transaction
            .changes
            .extend(catalog.token_scopes.keys().map(|name| Change::TokenScope(name.clone(), None)));
        self.replace_extensions(|old| matches!(old, Extension::TokenTerms(..)), &[]);

        let time = catalog.stamp().map_or(0, |stamp| stamp.time);
        let stamp = Stamp { id: self.context.sequence, time, ..Stamp::default() };
        self.transaction.changes.extend(catalog.replace_stamp(stamp));
    }

    /// Creates or replaces a host.
    pub fn set_host(&mut self, name: &str, host: Host) -> PoolResult {
        self.put_host(name, Some(self.validated(name, host)?))
    }

    fn create_token(&mut self, name: &str, token: &Token, scope: &TokenScope) -> PoolResult {
        let catalog = self.catalog;
        check_token(name, token, scope)?;

        let old_scope = catalog.token_scopes.get(name).cloned().unwrap_or_default();
        let scope = TokenScope {
            is_cluster_wide: scope.is_cluster_wide || old_scope.is_cluster_wide,
            ..scope.clone()
        };

        if let Some(old) = catalog.tokens.get(name) {
            // Repeating the request without a pool extends a token to the cluster. Nothing else about it can change.
            if old != token
                || scope != (TokenScope { is_cluster_wide: scope.is_cluster_wide, ..old_scope.clone() })
            {
                return Err(ErrorKind::Exists.error(format!("token {name} already exists; delete it first")));
            }
        } else {
            if scope.expires.is_some_and(|expires| expires <= self.context.now) {
                return Err(ErrorKind::Refused.error(format!(
                    "token {name} would already have expired; the pool's clock is at Unix time {}",
                    self.context.now
                )));
            }

            check_limit(catalog.tokens.len() + 1, SCHEDULES_MAX, "tokens")?;
            self.change(Change::Token(name.to_owned(), Some(token.clone())));
        }

        if scope != old_scope {
            self.change(Change::TokenScope(name.to_owned(), Some(scope)));
        }
        Ok(())
    }

    /// Deletes a token, and all that descend from it.
    fn delete_token(&mut self, name: &str) {
        let catalog = self.catalog;
        let Some(deleted) = catalog.tokens.get(name) else { return };
        let mut remaining = Vec::new();

        for (name, token) in &catalog.tokens {
            if !catalog.token_lineage(token.digest).any(|digest| digest == deleted.digest) {
                remaining.push(token.digest);
                continue;
            }

            self.change(Change::Token(name.clone(), None));
            if catalog.token_scopes.contains_key(name) {
                self.change(Change::TokenScope(name.clone(), None));
            }
        }

        self.replace_extensions(
            |old| matches!(old, Extension::TokenTerms(of, _) if !remaining.contains(of)),
            &[],
        );
    }

    /// Normalizes a host, and checks it against the other hosts.
    fn validated(&self, name: &str, mut host: Host) -> PoolResult<Host> {
        let hosts = &self.catalog.hosts;
        names::check("host", name)?;
        host.initiators =
            host.initiators.iter().map(|name| names::initiator(name)).collect::<PoolResult<_>>()?;
        for group in &host.groups {
            names::check("group", group)?;
        }

        host.check_single_transport(name)?;
        if let Some(secret) = &host.secret {
            host.transport().check_secret(secret)?;
        }

        if host.initiators.is_empty() {
            return Err(ErrorKind::Invalid.error(format!("host {name} needs at least one initiator")));
        }

        check_limit(
            host.initiators.len().max(host.groups.len()),
            HOST_NAMES_MAX,
            "initiators or groups for one host",
        )?;
        check_limit(hosts.len() + usize::from(!hosts.contains_key(name)), HOSTS_MAX, "hosts")?;

        let is_host = |group: &&String| *group == name || hosts.contains_key(*group);
        if let Some(group) = hosts.values().chain([&host]).flat_map(|host| &host.groups).find(is_host) {
            return Err(
                ErrorKind::Exists.error(format!("{group} cannot be the name of both a host and a group"))
            );
        }

        for (other, record) in hosts.iter().filter(|(other, _)| *other != name) {
            if let Some(initiator) = record.initiators.intersection(&host.initiators).next() {
                return Err(
                    ErrorKind::Exists.error(format!("initiator {initiator} already belongs to host {other}"))
                );
            }
        }

        Ok(host)
    }

    fn put_host(&mut self, name: &str, host: Option<Host>) -> PoolResult {
        let catalog = self.catalog;
        if catalog.hosts.get(name) == host.as_ref() {
            return Ok(());
        }

        let mut next = Catalog { hosts: catalog.hosts.clone(), ..Catalog::default() };
        next.apply(Change::Host(name.to_owned(), host.clone()));

        // A mapping must not outlive its host or group, because a later one with the same name would inherit it.
        for (volume, record) in
            catalog.hosts.get(name).into_iter().flat_map(|old| catalog.volumes_of(name, old))
        {
            if let Some(to) = record.mappings.keys().find(|to| next.members(to).is_empty()) {
                let role = if to == name { String::new() } else { format!(", whose last member is {name}") };
                return Err(ErrorKind::InUse.error(format!(
                    "volume {volume} is mapped to {to}{role}; run `plinth volume unmap` first"
                )));
            }
        }

        if let Some(host) = &host {
            self.bind_host(name, host, &next)?;
        }

        self.change(Change::Host(name.to_owned(), host));
        Ok(())
    }

    /// Binds the LUNs of everything that a new or changed host will see. `next` has the hosts after the change.
    fn bind_host(&mut self, name: &str, host: &Host, next: &Catalog) -> PoolResult {
        let catalog = self.catalog;
        let mut luns = BTreeMap::new();

        for (volume, record) in catalog.volumes_of(name, host) {
            check_limit(
                next.initiators_of(record).len(),
                VOLUME_INITIATORS_MAX,
                "initiators for one volume",
            )?;
            check_single_lun(volume, record, name, host)?;
            next.check_transport(volume, record, catalog.running_move(volume).is_some())?;

            let old = catalog.hosts.get(name).filter(|old| !old.initiators.is_empty());
            if old.is_some_and(|old| old.transport() != host.transport()) {
                return Err(ErrorKind::InUse.error(format!(
                    "host {name} cannot switch to {} while it has volume {volume}; run `plinth volume unmap` first",
                    host.transport()
                )));
            }

            if let Some(lun) = record.luns_for(name, host).next()
                && let Some((other, _)) = luns.insert(lun, (volume.as_str(), record.id))
            {
                return Err(ErrorKind::Refused.error(format!(
                    "host {name} would see both {other} and {volume} as LUN {lun}; map one of them with another LUN first"
                )));
            }
        }

        for initiator in &host.initiators {
            self.bind_luns(initiator, luns.clone())?;
        }
        Ok(())
    }
}
