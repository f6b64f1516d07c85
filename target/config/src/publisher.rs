//! Turns the configuration into the snapshots that decide logins, and finds the sessions that a new snapshot excludes.

use std::sync::Arc;

use super::accounts::AccountBindings;
use super::backend::{Account, AuthSnapshot, Backend, SessionView, Snapshot, TargetSnapshot, Tid};
use super::initiator_access::InitiatorAccount;
use super::{ControlConfig, Target};

/// What the engine has been told.
#[derive(Clone, Debug, Default)]
pub(super) struct Publisher {
    /// The targets as last published to the engine, sorted by target ID.
    published: Vec<(Arc<Target>, Arc<TargetSnapshot>)>,
    generation: u64,
}

impl Publisher {
    /// Publishes the configuration without the `hidden` targets. Unchanged targets reuse their previous snapshot.
    pub fn publish(&mut self, conf: &ControlConfig, hidden: &[Tid], backend: &mut dyn Backend) {
        self.generation += 1;
        let shown = conf.targets.values().filter(|t| !hidden.contains(&t.tid));
        self.published = shown
            .map(|target| {
                let before = self.published.binary_search_by_key(&target.tid, |(t, _)| t.tid);
                let before = before.ok().and_then(|at| self.published.get(at));
                let snapshot = match before.filter(|(same, _)| Arc::ptr_eq(same, target)) {
                    Some((_, snapshot)) => Arc::clone(snapshot),
                    None => Arc::new(conf.target_snapshot(target)),
                };

                (Arc::clone(target), snapshot)
            })
            .collect();

        backend.publish(Arc::new(Snapshot {
            generation: self.generation,
            online: conf.system.online && conf.system.driver_ready,
            targets: self.published.iter().map(|(_, snapshot)| Arc::clone(snapshot)).collect(),
            discovery: conf.auth(&conf.discovery),
            portals: conf.portals.open().to_vec(),
        }));
    }

    /// Finds the sessions whose initiators could no longer log in. Checks the targets whose ACL, portals or accounts changed since `before`. Also
    /// checks the targets named in `forced`.
    pub fn excluded_sessions(
        &self,
        before: &Publisher,
        forced: &[String],
        backend: &dyn Backend,
    ) -> Vec<(Arc<TargetSnapshot>, SessionView)> {
        let counts = backend.session_counts();
        let before = &before.published;
        let mut found = Vec::new();

        for (_, new) in self.published.iter().filter(|(_, t)| counts.contains_key(&t.name)) {
            let old =
                before.binary_search_by_key(&new.tid, |(t, _)| t.tid).ok().and_then(|at| before.get(at));
            let old = old.map(|(_, old)| old).filter(|old| old.name == new.name);
            let portals = new.params.portals();

            let changed = old.is_some_and(|old| {
                old.auth != new.auth
                    || old.initiator_auth != new.initiator_auth
                    || old.acl != new.acl
                    || old.params.portals() != portals
            });

            if !changed && !forced.contains(&new.name) {
                continue;
            }

            let sessions = backend.sessions(new.tid).into_iter().filter(|s| !new.would_admit(s));
            found.extend(sessions.map(|s| (Arc::clone(new), s)));
        }

        found
    }

    /// Ends the sessions whose initiator or secret the published target no longer admits.
    pub fn end_revoked_sessions(&self, tid: Tid, backend: &mut dyn Backend) {
        for (_, target) in self.published.iter().filter(|(_, target)| target.tid == tid) {
            for session in backend.sessions(tid).iter().filter(|session| !target.would_admit(session)) {
                backend.drop_sessions(tid, Some(session.sid));
            }
        }
    }
}

impl ControlConfig {
    fn target_snapshot(&self, t: &Target) -> TargetSnapshot {
        TargetSnapshot {
            tid: t.tid,
            name: t.name.clone(),
            ready: t.ready,
            params: t.params.clone(),
            auth: t.service.as_ref().map_or_else(|| self.auth(&t.bindings), |served| served.auth.clone()),
            initiator_auth: t
                .params
                .per_initiator_accounts()
                .iter()
                .map(|initiator_account| self.initiator_auth(initiator_account))
                .chain(
                    t.service
                        .iter()
                        .flat_map(|service| &service.pool)
                        .flat_map(|pool| pool.initiators.clone()),
                )
                .collect(),
            mappings: t.luns.values().filter_map(|lun| Some((lun.spec.lun, lun.mapping.clone()?))).collect(),
            service: t.service.clone(),
            acl: Arc::new(t.acl.clone()),
            redirect: (!t.redirect.address.is_empty() && t.redirect.permanent.is_some())
                .then(|| t.redirect.clone()),
            luns: t.luns.iter().map(|(number, lun)| (*number, lun.handle)).collect(),
        }
    }

    /// An initiator's own authentication requirements. If its account does not exist, its logins are refused.
    fn initiator_auth(&self, initiator_account: &InitiatorAccount) -> (String, AuthSnapshot) {
        let incoming = vec![initiator_account.incoming.clone()];
        (
            initiator_account.initiator.clone(),
            self.auth(&AccountBindings {
                incoming,
                outgoing: initiator_account.outgoing.clone(),
                required: true,
            }),
        )
    }

    fn auth(&self, bindings: &AccountBindings) -> AuthSnapshot {
        let account = |user: &String| self.account(user).map(|a| Account::clone(a));
        AuthSnapshot {
            incoming: bindings.incoming.iter().filter_map(account).collect(),
            outgoing: bindings.outgoing.as_ref().and_then(account),
            required: bindings.required,
        }
    }
}
