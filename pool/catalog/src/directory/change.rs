//! Performs a request in all pools, or in one, as a single change of the directory.

use super::{ChangeContext, Directory, login_key, token_key};
use crate::access_set::AccessSet;
use crate::api::{AccessEdit, Caller, Command, Edit, ObjectName, Precondition};
use crate::transaction::plan_without_devices;
use crate::{ErrorKind, PoolResult};

/// Keeps a registration within the size limit of an entry.
const AUDIT_TEXT_CHARS_MAX: usize = 300;

/// A request to change hosts or tokens.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub struct AccessChange {
    /// Who sent it.
    pub caller: Caller,
    /// The only pool to change.
    pub pool: Option<String>,
    /// The change.
    pub edit: AccessEdit,
    /// What the caller has read. Of several tokens with one name, only the one that it describes is affected.
    pub preconditions: Vec<Precondition>,
    /// Whether every pool has checked the edit against its volumes.
    pub is_checked: bool,
}

/// The effect of a request in one pool.
struct Planned {
    records: AccessSet,
    caller: String,
}

fn audit_text(text: &str) -> String {
    base::text::escape_unprintable(text).chars().take(AUDIT_TEXT_CHARS_MAX).collect()
}

impl AccessChange {
    /// Fails if the pool has another token than the one that the caller has read.
    fn check_token(&self, records: &AccessSet) -> PoolResult {
        for expected in &self.preconditions {
            if let ObjectName::Token(name) = &expected.object
                && let Some(token) = records.tokens.get(name)
            {
                expected.check(token.token().revision())?;
            }
        }

        Ok(())
    }

    fn plan(&self, records: &AccessSet, has_format_2: bool, now: u64) -> PoolResult<Planned> {
        let mut catalog = records.to_catalog();
        let edit = self.edit.for_format(has_format_2);
        let grant = catalog.authorize(&self.caller, &Command::Edit(Edit::Access(edit.clone())), now)?;
        if grant.scope.prefix.is_some() && !self.is_checked {
            return Err(ErrorKind::Unavailable
                .error("a token with a prefix cannot change hosts while a pool is offline"));
        }

        if edit.applies_to(&catalog.hosts) && self.check_token(records).is_ok() {
            for change in
                plan_without_devices(&catalog, now, 0, has_format_2, |planner| planner.edit_access(&edit))?
            {
                catalog.apply(change);
            }
        }

        Ok(Planned { records: catalog.access_set(), caller: grant.name })
    }
}

impl Directory {
    /// Performs a request, and returns whether it has changed a host or token. After an error, the directory must be discarded.
    pub fn change(&mut self, request: &AccessChange, context: ChangeContext) -> PoolResult<bool> {
        let is_selected = |address: &String| request.pool.as_ref().is_none_or(|only| only == address);
        let mut targets = Vec::from_iter(self.pools.iter().filter(|(address, _)| is_selected(address)).map(
            |(address, pool)| (Some(address.clone()), AccessSet::clone(&pool.records), pool.has_format_2),
        ));
        match &request.pool {
            Some(pool) if targets.is_empty() => {
                return Err(ErrorKind::Unavailable
                    .error(format!("pool {pool} has not reported its hosts and tokens yet")));
            }
            None if targets.is_empty() => targets.push((None, self.common.clone(), true)),
            _ => {}
        }

        let mut changed = false;
        for (address, old, has_format_2) in &targets {
            let planned =
                request.plan(old, *has_format_2, context.time / 1000).map_err(|error| match address {
                    Some(pool) if targets.len() > 1 => error.kind.error(format!("pool {pool}: {error}")),
                    _ => error,
                })?;
            if planned.records == *old {
                continue;
            }

            changed = true;
            if request.pool.is_none() {
                self.record_revocations(old, &planned.records, context);
            }

            let audit =
                (audit_text(&planned.caller), audit_text(&Edit::Access(request.edit.clone()).to_string()));
            match address.as_ref().and_then(|address| self.pools.get_mut(address)) {
                Some(pool) => pool.record(planned.records, Some(audit), context),
                None => self.common = planned.records,
            }
        }

        if !changed {
            targets.iter().try_for_each(|(_, records, _)| request.check_token(records))?;
        }
        if !targets.iter().any(|(_, records, _)| request.edit.applies_to(&records.hosts)) {
            return Err(ErrorKind::NotFound.error("the host no longer exists; see `plinth host list`"));
        }

        // A pool that is not registered yet may have a token with this name.
        if let AccessEdit::DeleteToken(name) = &request.edit
            && request.pool.is_none()
            && !request.is_checked
            && request.preconditions.is_empty()
        {
            crate::names::check("token", name)?;
            self.revocations.insert(token_key(name), context.time);
        }

        self.finish_change(context);
        Ok(changed)
    }

    fn record_revocations(&mut self, old: &AccessSet, new: &AccessSet, context: ChangeContext) {
        for (name, host) in &old.hosts {
            let is_kept = |initiator: &&String| {
                new.hosts.get(name).is_some_and(|new| new.admits_all_of(host, initiator))
            };
            let revoked = host.initiators.iter().filter(|initiator| !is_kept(initiator));
            self.revocations.extend(revoked.map(|initiator| (login_key(name, initiator), context.time)));
        }

        let deleted = old.tokens.keys().filter(|name| !new.tokens.contains_key(*name));
        self.revocations.extend(deleted.map(|name| (token_key(name), context.time)));
    }
}
