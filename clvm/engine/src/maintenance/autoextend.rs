//! Extends thin pools and snapshot stores automatically as lvm.conf specifies, and logs how full they are.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clvm_api::store::LvmConf;
use clvm_core::snapshot::StoreValidity;
use clvm_formats::metadata::{LogicalVolume, Uuid, VolumeGroup};
use clvm_formats::volume::autoextend::{self, AutoextendPolicy};
use clvm_formats::volume::pv_selection::PvSelection;
use clvm_formats::volume::{ChangeContext, VgChangeError};

use crate::autoextend_policies::AutoextendPolicies;
use crate::engine::VolumeEngine;
use crate::error::VolumeError;
use crate::group::ActiveGroup;
use crate::thin_pools::find_pool_in_vg;

/// The usage at which the first warning is logged, in hundredths of a percent.
const USAGE_LOG_THRESHOLD: u32 = 8000;
/// The increase in usage after which the warning is repeated, in hundredths of a percent.
const USAGE_LOG_STEP: u32 = 500;
/// The interval for rereading lvm.conf and for retrying a failed extension.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Extends LVs, and remembers its warnings and failures between polls.
#[derive(Debug, Default)]
pub(super) struct Autoextender {
    last_conf_read: Option<Instant>,
    /// The settings from the last successful read.
    conf: LvmConf,
    /// The pool policies of the metadata profiles that were used since that read, by name. `None` is an unusable profile.
    profiles: BTreeMap<String, Option<AutoextendPolicy>>,
    /// `allocation/cling_tag_list`
    cling_tags: Vec<String>,
    /// The last recorded usage step of each LV.
    last_usage_step: BTreeMap<Uuid, u32>,
    /// The LVs that could not be extended, with the time of the last attempt.
    failed_extensions: BTreeMap<Uuid, Instant>,
}

/// An LV that can fill up.
struct ExtendableLv<'g> {
    lv: &'g LogicalVolume,
    /// The name of the LV to extend. For a pool's data volume, this is the pool's name.
    name: &'g str,
    /// The current size.
    extents: u32,
    /// How full the LV is, in hundredths of a percent.
    fill: u32,
    policy: AutoextendPolicy,
}

fn usage_basis_points((used, all): (u64, u64)) -> u32 {
    used.saturating_mul(10_000).checked_div(all).map_or(0, |basis_points| basis_points.min(10_000) as u32)
}

fn extendable_lvs<'g>(
    group: &'g ActiveGroup,
    policies: AutoextendPolicies,
    state: &mut Autoextender,
) -> Vec<ExtendableLv<'g>> {
    let vg = &group.vg;
    let mut all = Vec::new();

    for pool in &group.objects.pools {
        let Some((lv, thin_pool)) = find_pool_in_vg(vg, pool.lv) else { continue };
        let usage = pool.pool.status();
        let policy = state.profile_policy(vg, lv).unwrap_or(policies.pools);

        for (part, name, usage) in [
            (&thin_pool.data, &lv.name, usage.data),
            (&thin_pool.metadata, &thin_pool.metadata, usage.metadata),
        ] {
            let Some(lv) = vg.lv(part) else { continue };
            let extents = lv.extents();
            let fill = usage_basis_points(usage);
            all.push(ExtendableLv { lv, name, extents, fill, policy });
        }
    }

    for (uuid, store) in &group.objects.stores {
        let usage = store.usage();
        let Some(lv) = vg.lvs.iter().find(|lv| lv.uuid == *uuid) else { continue };

        if usage.health == StoreValidity::Valid {
            let extents = lv.extents();
            all.push(ExtendableLv {
                lv,
                name: &lv.name,
                extents,
                fill: usage.fill(),
                policy: policies.stores,
            });
        }
    }

    all
}

impl Autoextender {
    /// Returns the policy of a pool that has a metadata profile.
    fn profile_policy(&mut self, vg: &VolumeGroup, pool: &LogicalVolume) -> Option<AutoextendPolicy> {
        let name = pool.profile.as_ref().or(vg.profile.as_ref())?;
        *self.profiles.entry(name.clone()).or_insert_with(|| {
    let conf = self.conf.for_volume(vg, Some(pool)).inspect_err(|e| {
                tracing::warn!(vg = %vg.name, pool = %pool.name, error = %e, "using the autoextend settings of lvm.conf for this pool");
            });
            conf.ok().map(|conf| AutoextendPolicies::of(&conf).pools)
        })
    }

    /// Forgets LVs that no longer belong to an active VG.
    pub fn prune_inactive(&mut self, groups: &[ActiveGroup]) {
        let exists = |uuid: &Uuid| groups.iter().any(|group| group.vg.lvs.iter().any(|lv| lv.uuid == *uuid));
        self.last_usage_step.retain(|uuid, _| exists(uuid));
        self.failed_extensions.retain(|uuid, _| exists(uuid));
    }

    /// Extends LVs that are nearly full, at most one per call.
    pub fn poll(&mut self, engine: &VolumeEngine, group: &ActiveGroup) {
        if self.last_conf_read.is_none_or(|last| last.elapsed() >= RETRY_INTERVAL) {
            self.last_conf_read = Some(Instant::now());
            match LvmConf::read(&engine.root, None, &[]) {
                Ok(conf) => {
                    engine.policies.update(&conf);
                    self.cling_tags = conf.list("allocation/cling_tag_list");
                    self.conf = conf;
                    self.profiles.clear();
                }
                Err(e) => {
                    tracing::error!(error = %e, "cannot read lvm.conf; keeping the previous autoextend settings");
                }
            }
        }

        let policies = engine.policies.get();
        for ExtendableLv { lv, name, extents, fill, policy } in extendable_lvs(group, policies, self) {
            let usage = format!("{}/{} is {}.{:02}% full", group.vg.name, lv.name, fill / 100, fill % 100);
            let step = fill / USAGE_LOG_STEP * USAGE_LOG_STEP;
            let logged_step = self.last_usage_step.entry(lv.uuid).or_default();
            if step >= USAGE_LOG_THRESHOLD && step > *logged_step {
                tracing::warn!("{usage}");
            }

            *logged_step = step;
            let Some(size) = policy.size(extents, fill) else {
                self.failed_extensions.remove(&lv.uuid);
                continue;
            };

            if self.failed_extensions.get(&lv.uuid).is_some_and(|since| since.elapsed() < RETRY_INTERVAL) {
                continue;
            }

            let mut random = reactor::SystemEntropy;
            let choice = PvSelection::all(&group.vg).with_sites(&self.cling_tags);
            let next =
                autoextend::grow(&group.vg, name, size, choice, &mut ChangeContext::new(&mut random, 0, ""));
            if matches!(next, Err(VgChangeError::LargestStore(_))) {
                continue;
            }
            if engine.reload_if_changed(group) {
                return;
            }

            match next
                .map_err(VolumeError::from)
                .and_then(|next| engine.write_updated_vg(group, &usage, &next))
            {
                Ok(()) => {
                    tracing::info!(%usage, old_extents = extents, new_extents = %size, "extended the volume automatically");
                    self.failed_extensions.remove(&lv.uuid);
                    // Leave the other LVs to the next poll, which sees the new metadata.
                    return;
                }
                Err(e) => {
                    if self.failed_extensions.insert(lv.uuid, Instant::now()).is_none() {
                        tracing::error!(%usage, error = %e, "cannot extend the volume automatically");
                    }
                }
            }
        }
    }
}
