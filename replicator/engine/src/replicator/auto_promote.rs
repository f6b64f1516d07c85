//! The calls with which the daemon performs automatic promotions and demotions. See [`crate::auto_promote`].

use super::Replicator;
use crate::auto_promote::RoleStatus;
use crate::engine::{ReplicationEngine, Router};
use crate::timeouts::ENGINE_CALL_TIMEOUT;
use crate::violations;

/// Finds a resource, and handles its pending state changes.
fn find_current<'e>(engine: &'e mut ReplicationEngine, name: &str) -> Option<Router<'e>> {
    engine.env.refresh_now();
    let mut router = engine.find(name).ok()?;
    router.drain_outputs();

    Some(router)
}

impl Replicator {
    /// Updates a resource's promoting devices, and returns its status. A resource that does not exist has no volumes. Returns `None` if
    /// the engine does not reply in time.
    pub fn role_status(&self, resource: &str) -> Option<RoleStatus> {
        let name = resource.to_owned();
        let status = move |engine: &mut ReplicationEngine| {
            find_current(engine, &name).and_then(|mut router| violations::report(router.role_status()))
        };

        self.engines
            .of_resource(resource)
            .call(ENGINE_CALL_TIMEOUT, status)
            .ok()
            .map(Option::unwrap_or_default)
    }

    /// Records whether a write has promoted the resource.
    pub fn set_auto_promoted(&self, resource: &str, is_promoted: bool) {
        if let Some(state) = self.persisted_config_mut().auto_promote.get_mut(resource) {
            state.is_promoted = is_promoted;
        }
    }

    /// Releases the writes that are waiting for a promotion, or fences their devices if the promotion has failed.
    pub fn finish_auto_promotion(&self, resource: &str, is_promoted: bool) {
        let name = resource.to_owned();

        self.engines.of_resource(resource).post_unbounded(move |engine| {
            if let Some(mut router) = find_current(engine, &name) {
                router.auto_promotion.finish_promotion(&mut router.cx, is_promoted);
            }
        });
    }

    /// Runs `demote` if the resource is idle and [`RoleStatus::writes`] is still `writes`. The promoting devices survive that demotion,
    /// and hold back their requests until `demote` has returned.
    pub fn demote_if_unwritten<T>(
        &self,
        resource: &str,
        writes: u64,
        demote: impl FnOnce() -> T,
    ) -> Option<T> {
        let engine = self.engines.of_resource(resource);
        let name = resource.to_owned();
        let begin = move |engine: &mut ReplicationEngine| {
            find_current(engine, &name)
                .is_some_and(|router| router.auto_promotion.begin_demotion(router.cx.resource, writes))
        };
        let result = (engine.call(ENGINE_CALL_TIMEOUT, begin) == Ok(true)).then(demote);

        // A call that has timed out may still be executed, so this is needed in any case.
        let name = resource.to_owned();
        engine.post_unbounded(move |engine| {
            if let Some(router) = find_current(engine, &name) {
                router.auto_promotion.finish_demotion();
            }
        });

        result
    }
}
