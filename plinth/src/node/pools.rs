//! The subsystem that serves storage pools (pool_daemon).

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use pool_catalog::api::{PoolDetails, PoolUsage};
use pool_engine::{AccessStore, KeyStore, PoolHost, PoolManager};
use prometheus_client::encoding::DescriptorEncoder;
use runtime::control::{ControlRequest, Failure};
use serde_json::Value;
use target_engine::ledger_driver::LedgerStore;
use tool::size;

use super::context::NodeContext;
use super::lun_state;
use super::metrics::{Labels, counter, gauge};
use super::running::attachments;
use super::status::{DaemonStatus, Problems};
use super::subsystem::Subsystem;

/// The subsystem that serves storage pools.
pub struct Pools;

type PoolsState = OnceLock<Arc<PoolManager>>;

/// The pool manager. It exists before any subsystem starts.
pub fn manager(context: &NodeContext) -> Option<Arc<PoolManager>> {
    context.state::<PoolsState>().get().cloned()
}

/// Describes the pools on the device with these names.
pub fn users(context: &NodeContext, names: &[String]) -> Vec<String> {
    let pools = manager(context).into_iter().flat_map(|manager| manager.running());
    pools
        .filter(|(pool, _)| names.contains(&pool.device))
        .map(|(pool, _)| format!("pool {}", pool.name))
        .collect()
}

/// Writes the metrics of checksums and mirrors.
fn write_protection_metrics(
    pools: &[(Labels, &PoolDetails)],
    encoder: &mut DescriptorEncoder<'_>,
) -> fmt::Result {
    let disks = || pools.iter().filter_map(|(labels, details)| Some((labels.clone(), details.integrity?)));
    counter(
        encoder,
        "bad_blocks",
        "Blocks that were found corrupt or unreadable",
        disks().map(|(labels, [bad, ..])| (labels, bad)),
    )?;

    gauge(
        encoder,
        "damaged_bytes",
        "Corrupt data",
        disks().map(|(labels, [_, damaged, _])| (labels, damaged as i64)),
    )?;

    gauge(
        encoder,
        "last_scrub_timestamp_seconds",
        "When a scrub last finished, or 0",
        disks().map(|(labels, [.., time])| (labels, time as i64)),
    )?;

    let mirrors = || {
        let all = pools.iter().flat_map(|(_, details)| &details.mirrors);
        all.map(|mirror| {
            (
                vec![
                    ("pool", mirror.pool.clone()),
                    ("mirror", mirror.name.clone()),
                    ("role", mirror.role.to_string()),
                ],
                mirror,
            )
        })
    };

    let ages = mirrors().map(|(labels, mirror)| (labels, mirror.age_seconds as i64));
    gauge(
        encoder,
        "mirror_age_seconds",
        "Age of the last complete copy, or of a mirror that has none",
        ages,
    )?;

    gauge(
        encoder,
        "mirror_max_age_seconds",
        "Target age of the last complete copy",
        mirrors().map(|(labels, mirror)| (labels, mirror.max_age_seconds as i64)),
    )
}

impl PoolHost for NodeContext {
    fn ledger(self: Arc<Self>) -> Arc<LedgerStore> {
        lun_state::ledger_store(&self)
    }

    fn access_store(&self) -> Arc<AccessStore> {
        let store: Arc<OnceLock<Arc<AccessStore>>> = self.state();
        Arc::clone(store.get_or_init(|| Arc::new(AccessStore::new(super::running::state::handle(self)))))
    }

    fn key_store(&self) -> Arc<KeyStore> {
        let store: Arc<OnceLock<Arc<KeyStore>>> = self.state();
        Arc::clone(store.get_or_init(|| Arc::new(KeyStore::new(super::running::state::handle(self)))))
    }

    fn device(&self, name: &str) -> Option<Arc<dyn block::BlockDevice>> {
        self.registry.get(name)
    }

    fn nvme_port(&self) -> u16 {
        self.settings.nvme_port.unwrap_or(nvme::PORT)
    }

    fn fence_service(&self) -> Option<pool_engine::FenceService> {
        super::witness::fence_service(self)
    }

    fn cluster_incarnation(&self) -> Option<base::NodeIncarnation> {
        super::running::cluster::engine(self).ok()?.incarnation()
    }

    fn member_incarnation(&self) -> Option<base::NodeIncarnation> {
        self.state::<super::membership::Membership>().for_session().ok()?.filter(|own| own.epoch.0 > 0)
    }

    fn provides_device(&self, path: &str) -> bool {
        let resolved = std::fs::canonicalize(path).ok();
        let mut attached = attachments::manager(self).into_iter().flat_map(|manager| manager.list());
        self.registry.get(path).is_some() || attached.any(|attachment| Some(attachment.path) == resolved)
    }
}

impl Subsystem for Pools {
    fn name(&self) -> &'static str {
        "pools"
    }

    fn prepare(&self, context: &Arc<NodeContext>) {
        // This registers its sections, even on a node without pools.
        context.access_store();

        context
            .state::<PoolsState>()
            .get_or_init(|| PoolManager::new(Arc::<NodeContext>::downgrade(context)));
    }

    fn start(&self, context: &Arc<NodeContext>) -> anyhow::Result<()> {
        let Some(manager) = manager(context) else { return Ok(()) };

        manager.join_cluster()?;
        manager.start_nvme()?;
        Ok(manager.start_local_pools()?)
    }

    fn is_running(&self, context: &NodeContext) -> bool {
        manager(context).is_some()
    }

    fn operations(&self) -> &'static [&'static str] {
        &["pool."]
    }

    fn serve_request(
        &self,
        context: &Arc<NodeContext>,
        request: &mut ControlRequest<'_>,
    ) -> Result<Value, Failure> {
        manager(context).ok_or_else(|| request.unknown())?.serve(request)
    }

    fn status(&self, context: &NodeContext, status: &mut DaemonStatus, problems: &mut Problems) {
        problems.failures.extend(manager(context).iter().flat_map(|manager| manager.released_pools()));
        for (pool, state) in manager(context).into_iter().flat_map(|manager| manager.running()) {
            match state {
                Ok(details) => {
                    let [used, total] = [details.usage.used_bytes, details.usage.size_bytes].map(size::text);
                    let line = format!("{} on {}: {used} of {total} used", pool.name, pool.device);
                    status.sections.entry("Pools".into()).or_default().push(line);

                    for summary in &details.share_summaries {
                        status
                            .sections
                            .entry("Shares".into())
                            .or_default()
                            .push(format!("{}/{summary}", pool.name));
                    }

                    for mirror in &details.mirrors {
                        let copy = mirror.last_copy.as_ref().map_or("no copy yet".to_owned(), |_| {
                            format!("the last copy is {} s old", mirror.age_seconds)
                        });
                        status
                            .sections
                            .entry("Mirrors".into())
                            .or_default()
                            .push(format!("{}/{}: {}, {copy}", pool.name, mirror.name, mirror.role));
                    }

                    problems.failures.extend(
                        details.problems.iter().map(|problem| format!("pool {}: {problem}", pool.name)),
                    );
                }
                Err(error) => problems.failures.push(error.message),
            }
        }
    }

    fn metrics_prefix(&self) -> &'static str {
        "plinth_pool"
    }

    fn metrics(&self, context: &NodeContext, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        type Getter = fn(&PoolUsage) -> u64;

        let gauges: [(&str, &str, Getter); 8] = [
            ("size_bytes", "Space for data", |usage| usage.size_bytes),
            ("used_bytes", "Space that volumes and snapshots occupy", |usage| usage.used_bytes),
            ("reserved_bytes", "Free space that only reserving volumes may use", |usage| {
                usage.reserved_bytes
            }),
            ("provisioned_bytes", "Sum of the sizes of the volumes", |usage| usage.provisioned_bytes),
            ("metadata_size_bytes", "Space for block mappings", |usage| usage.metadata_bytes),
            ("metadata_used_bytes", "Space that block mappings occupy", |usage| usage.metadata_used_bytes),
            ("volumes", "Number of volumes", |usage| usage.volumes),
            ("snapshots", "Number of snapshots", |usage| usage.snapshots),
        ];

        let pools = manager(context).map(|manager| manager.running()).unwrap_or_default();

        let rows =
            || pools.iter().map(|(pool, state)| (vec![("pool", pool.name.clone())], state.as_ref().ok()));
        gauge(
            &mut encoder,
            "up",
            "Whether the pool is open and its disks respond",
            rows().map(|(labels, details)| (labels, i64::from(details.is_some()))),
        )?;

        let open = Vec::from_iter(rows().filter_map(|(labels, details)| Some((labels, details?))));
        write_protection_metrics(&open, &mut encoder)?;
        super::pool_metrics::write(&open, &mut encoder)?;

        gauges.into_iter().try_for_each(|(name, help, getter)| {
            gauge(
                &mut encoder,
                name,
                help,
                rows().filter_map(|(labels, details)| Some((labels, getter(&details?.usage) as i64))),
            )
        })
    }

    fn stop(&self, context: &NodeContext, limit: Duration) {
        for manager in manager(context).iter() {
            manager.stop(limit);
        }
    }
}
