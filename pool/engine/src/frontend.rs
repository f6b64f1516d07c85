//! A pool's target, which serves both iSCSI and NVMe hosts.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::Entropy;
use block::BlockDevice;
use linux::interfaces;
use pool_api::operations::PoolDefinition;
use pool_catalog::api::NvmeView;
use pool_catalog::imports::Import;
use pool_catalog::{Catalog, ErrorKind, Extension, Handover, Host, LunAccess, PoolError, PoolResult};
use pool_crypto::{DataKey, KeySlots};
use pool_store::{ExportedVolume, Frontend, LunUse, OpenPool};
use reactor::SystemEntropy;
use target_config::backend::{Account, AuthSnapshot, LunLimits, Secret};
use target_config::error::{MgmtError, TgtError};
use target_config::initiator_access::MappedLun;
use target_config::pool_targets::{PoolExports, PoolLun, PoolTarget, VolumeExport};
use target_config::service_targets::{ServiceTarget, ServiceTargetOp};
use target_engine::tgtd::TargetHandle;
use target_engine::{HolderState, Keeper, KeepingPool};

use crate::config::PoolConfig;
use crate::ha_target::agents;
use crate::host::PoolHost;
use crate::import_source::ImportSources;
use crate::router::Router;
use crate::subsystems::{NamespaceTable, NodeReport, NvmeService};

mod handover;
pub(crate) mod health;

/// How long hosts get to log in again after a failover, before a volume without sessions counts as unused.
const RECONNECT_PERIOD: Duration = Duration::from_secs(10);
/// Volumes of different hosts can have the same LUN. The target stores the later ones under numbers from this one on.
const FIRST_OVERFLOW_SLOT: u64 = 10_000;
/// The pings end the sessions of dead hosts, which would otherwise block rollbacks forever.
const TARGET_PARAMETERS: [(&str, &str); 3] =
    [("DefaultTime2Wait", "0"), ("nop_interval", "30"), ("nop_count", "4")];

/// The target of one pool. Dropping it resets the sessions and waits for their commands.
pub(crate) struct TargetFrontend {
    pub host: Arc<dyn PoolHost>,
    /// A device that the pool no longer uses, although the configuration may still list it.
    pub removed_device: Option<String>,
    pub sources: ImportSources,
    router: Arc<Router>,
    nvme: Arc<NvmeService>,
    /// Whether the exports are complete, so that NVMe hosts may be shown them.
    has_opened: bool,
    engine: TargetHandle,
    keeper: Keeper,
    pool: PoolDefinition,
    config: PoolConfig,
    /// The target's number for each volume, and the state that its LUN was built from.
    luns: HashMap<String, (Arc<ExportedVolume>, u64)>,
    /// The numbers in `luns`.
    slots: BTreeSet<u64>,
    /// The hosts that the target has.
    hosts: BTreeMap<String, Host>,
    /// The records from which the target has the hosts' old secrets.
    extensions: BTreeSet<Extension>,
    /// Set if hosts may have had devices when the target opened.
    reconnects_until: Option<Instant>,
    entropy: SystemEntropy,
}

fn refused(error: MgmtError) -> PoolError {
    let MgmtError { detail, .. } = error;
    ErrorKind::Refused.error(format!("the iSCSI target refused the change: {detail}"))
}

fn closed() -> PoolError {
    ErrorKind::Unavailable.error("the pool's target was closed on this node")
}

impl TargetFrontend {
    /// Creates a target that defers all logins.
    pub fn create(
        host: Arc<dyn PoolHost>,
        router: Arc<Router>,
        nvme: Arc<NvmeService>,
        config: PoolConfig,
        keeper: Keeper,
    ) -> PoolResult<TargetFrontend> {
        let pool = config.definition.clone();
        Arc::clone(&host).start_target_engine().map_err(|e| ErrorKind::Refused.error(format!("{e:#}")))?;

        let engine = host.target_engine().ok_or_else(closed)?;
        if engine.is_service_open(&pool.target) {
            return Err(ErrorKind::Exists
                .error(format!("another pool or service already has the target {}", pool.target)));
        }

        let target = ServiceTarget {
            name: pool.target.clone(),
            auth: AuthSnapshot { required: true, ..AuthSnapshot::default() },
            portals: config.portals.clone(),
            parameters: TARGET_PARAMETERS.map(|(name, value)| (name.into(), value.into())).into(),
            pool: Some(PoolTarget {
                name: pool.name.clone(),
                is_clustered: pool.kind.is_clustered(),
                accepts_node_addresses: config.accepts_node_addresses,
                ..PoolTarget::default()
            }),
            ..ServiceTarget::default()
        };

        engine.serve(&pool.target, &ServiceTargetOp::Target(Box::new(target))).map_err(refused)?;
        Ok(TargetFrontend {
            host,
            removed_device: None,
            sources: ImportSources::default(),
            router,
            nvme,
            has_opened: false,
            engine,
            keeper,
            pool,
            config,
            luns: HashMap::new(),
            slots: BTreeSet::new(),
            hosts: BTreeMap::new(),
            extensions: BTreeSet::new(),
            reconnects_until: None,
            entropy: SystemEntropy,
        })
    }

    pub fn serve(&self, operation: &ServiceTargetOp) -> PoolResult {
        self.engine.serve(&self.pool.target, operation).map_err(refused)
    }

    /// Starts accepting logins. The initiators with bindings may have devices even if no volume is mapped.
    pub fn open(&mut self, catalog: &Catalog) -> PoolResult {
        let has_bindings = !catalog.bindings.is_empty();
        self.host.service_targets().device_holders.track(&self.pool.target, catalog.bindings.keys());

        if self.pool.kind.is_clustered() {
            agents::before_open(&*self.host, &self.pool.target);
        }

        self.reconnects_until =
            (has_bindings || !self.luns.is_empty()).then(|| Instant::now() + RECONNECT_PERIOD);

        self.has_opened = true;
        self.publish_namespaces(catalog);
        self.serve(&ServiceTargetOp::Open)
    }

    fn publish_namespaces(&self, catalog: &Catalog) {
        let exports = self
            .luns
            .iter()
            .filter_map(|(name, (volume, _))| Some((&**volume, catalog.unit(name)?.size_bytes)));

        self.nvme.serve(&self.pool.target, NamespaceTable::of(exports));
    }

    /// The NVMe portals of all running nodes, and the reports of the standbys among them.
    pub fn nvme_paths(&self) -> (Vec<SocketAddr>, BTreeMap<String, NodeReport>) {
        let standbys = self.nvme.standbys(&self.pool.target);
        let mut portals = self.nvme.own_portals(&self.pool.target);
        portals.extend(standbys.values().flat_map(|standby| &standby.portals));

        (portals, standbys)
    }

    pub fn nvme_problems(&self) -> Vec<String> {
        self.nvme.problems(&self.pool.target)
    }

    /// The addresses that hosts should use, of those that the target listens on.
    fn advertised(&self, listening: &[SocketAddr]) -> PoolResult<Vec<String>> {
        let mut portals = reachable_portals(listening)
            .map_err(|e| ErrorKind::Unavailable.error(format!("cannot list this host's addresses: {e}")))?;

        // A pool that does not fail over must not advertise another service's address, unless it has no other.
        if let Some(conf) = self.config.portals.is_empty().then(|| self.host.cluster_conf()).flatten() {
            let floating = crate::config::floating_addresses(&conf);
            let is_fixed = |portal: &SocketAddr| !floating.contains(&portal.ip());
            if portals.iter().any(is_fixed) {
                portals.retain(is_fixed);
            }
        }

        Ok(portals.iter().map(SocketAddr::to_string).collect())
    }

    /// Fails if something else has closed the target, such as an eviction from the cluster.
    pub fn check_open(&self) -> PoolResult {
        if self.engine.is_service_open(&self.pool.target) { Ok(()) } else { Err(closed()) }
    }

    pub fn check_lease(&self) -> PoolResult {
        self.config.check_lease(&*self.host)
    }

    fn holder_states(&self) -> PoolResult<BTreeMap<String, HolderState>> {
        let holders = self.host.service_targets().device_holders.of(&self.pool.target, Instant::now());
        let mut holders = holders.ok_or_else(closed)?;

        // An NVMe host keeps its devices until it has also removed its paths to the standby, which reports that with a delay.
        for host in
            self.nvme.standbys(&self.pool.target).into_values().flat_map(|standby| standby.paths.into_keys())
        {
            holders.entry(host).or_insert(HolderState::Leaving);
        }
        Ok(holders)
    }

    fn free_slot(&self, lun: u16) -> u64 {
        let overflow = FIRST_OVERFLOW_SLOT..base::limits::LUNS_PER_TARGET_MAX as u64;
        let next = self.slots.last().map(|last| last + 1).filter(|next| overflow.contains(next));
        std::iter::once(lun.into())
            .chain(next)
            .chain(overflow)
            .find(|slot| !self.slots.contains(slot))
            .unwrap_or(u64::MAX)
    }

    fn pool_lun(&self, path: &str, volume: &ExportedVolume, slot: u64) -> PoolResult<PoolLun> {
        let mapped_lun = |(name, access): (&String, &LunAccess)| {
            (name.clone(), MappedLun { lun: access.lun.into(), read_only: access.is_read_only })
        };

        let export = VolumeExport {
            path: path.to_owned(),
            wwn: volume.wwn.clone(),
            presented: volume.identity.clone().map(|identity| (identity.wwn, identity.serial)),
            is_clustered: self.pool.kind.is_clustered(),
            logical_bytes: volume.sectors.logical_bytes,
            physical_bytes: volume.sectors.physical_bytes,
            is_write_through: volume.is_write_through,
            is_standby: volume.is_standby,
            limits: LunLimits { iops: volume.limits.iops, bytes_per_second: volume.limits.bytes_per_second },
            mapping: volume.initiators.iter().map(mapped_lun).collect(),
        };
        PoolLun::new(&self.pool.target, slot, export).map_err(refused)
    }

    /// Deletes the stored reservations of volumes that no longer exist.
    pub fn delete_orphaned_reservations(&self, pool: &OpenPool) {
        let existing: HashSet<String> = pool.catalog().units().map(|(_, volume)| pool.wwn(volume)).collect();
        let is_orphan = |name: &str| {
            name.starts_with(pool.wwn_prefix())
                && name.split('.').next().is_some_and(|wwn| !existing.contains(wwn))
        };

        let warn = |error: &dyn std::fmt::Display| tracing::warn!(pool = %self.pool.name, %error, "cannot delete the reservations of a deleted volume");
        if self.pool.kind.is_clustered() {
            let ledger = Arc::clone(&self.host).ledger();
            let units = ledger.report().into_iter().flat_map(|report| report.units);

            // With the lease, the catalog is at least as new as the report.
            for unit in
                units.filter(|unit| is_orphan(&unit.name) && self.check_lease().and(pool.check()).is_ok())
            {
                ledger.delete_state(&unit.name).unwrap_or_else(|error| warn(&error));
            }
        } else {
            let files = std::fs::read_dir(self.host.root().join(target_engine::RESERVATIONS_DIR))
                .into_iter()
                .flatten()
                .flatten();
            for file in files.filter(|file| is_orphan(&file.file_name().to_string_lossy())) {
                std::fs::remove_file(file.path()).unwrap_or_else(|error| warn(&error));
            }
        }
    }
}

/// Replaces wildcard addresses with this host's addresses. Loopback is listed only if there is nothing else.
fn reachable_portals(listening: &[SocketAddr]) -> std::io::Result<Vec<SocketAddr>> {
    let (wildcards, mut portals): (Vec<SocketAddr>, Vec<_>) =
        listening.iter().partition(|portal| portal.ip().is_unspecified());
    if !wildcards.is_empty() {
        let addresses =
            interfaces::RtnetlinkSocket::open()?.addresses()?.into_iter().map(|address| address.ip);
        for ip in addresses.filter(|ip| !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())) {
            portals.extend(
                wildcards
                    .iter()
                    .filter(|any| any.is_ipv4() == ip.is_ipv4())
                    .map(|any| SocketAddr::new(ip, any.port())),
            );
        }
    }

    if portals.iter().any(|portal| !portal.ip().is_loopback()) {
        portals.retain(|portal| !portal.ip().is_loopback());
    }
    Ok(portals)
}

impl Frontend for TargetFrontend {
    fn now(&self) -> u64 {
        tool::time::now()
    }

    fn clock(&self) -> fn() -> base::Mono {
        reactor::clock::now
    }

    fn entropy(&mut self) -> &mut dyn Entropy {
        &mut self.entropy
    }

    fn unlock(&self, slots: &KeySlots) -> PoolResult<DataKey> {
        self.host.key_store().unlock(&self.pool.name, slots)
    }

    fn import_source(&mut self, import: &Import) -> PoolResult<Arc<dyn BlockDevice>> {
        let failed =
            |error| ErrorKind::Unavailable.error(format!("cannot read the source of an import: {error}"));

        self.sources.device(import).map_err(failed)
    }

    fn lun_use(&self, name: &str) -> PoolResult<LunUse> {
        let found = self.lun_activity()?.find(|(volume, _)| *volume == name);

        Ok(found.map_or_else(LunUse::default, |(_, lun)| LunUse {
            initiators: lun.initiators.into_keys().collect(),
            is_reserved: lun.is_reserved,
        }))
    }

    fn export(
        &mut self,
        catalog: &Catalog,
        volumes: &BTreeMap<String, Arc<ExportedVolume>>,
        changed: &[String],
    ) -> PoolResult {
        let mut exports = PoolExports::default();
        let mut devices = Vec::new();

        let old_secrets =
            catalog.extensions.iter().filter(|record| matches!(record, Extension::OldSecret { .. }));
        if self.hosts != catalog.hosts || !self.extensions.iter().eq(old_secrets.clone()) {
            let initiators = exports.initiators.insert(BTreeMap::new());
            for (name, host) in &catalog.hosts {
                let account = host
                    .secret
                    .iter()
                    .chain(catalog.old_secrets(name))
                    .map(|secret| Account { user: name.clone(), password: Secret(secret.0.clone()) });

                let auth = AuthSnapshot { incoming: account.collect(), ..AuthSnapshot::default() };
                initiators.extend(host.initiators.iter().map(|initiator| (initiator.clone(), auth.clone())));
            }

            self.hosts.clone_from(&catalog.hosts);
            self.extensions = old_secrets.cloned().collect();
        }

        let mut removed = HashMap::new();
        for name in changed.iter().filter(|name| !volumes.contains_key(*name)) {
            removed.extend(self.luns.remove(name).map(|(old, slot)| (old.wwn.clone(), slot)));
        }

        // A renamed volume keeps its slot, and with it its tasks and reservations.
        let mut renamed = HashMap::new();
        for (name, volume) in changed.iter().filter_map(|name| volumes.get_key_value(name)) {
            renamed.extend(removed.remove(&volume.wwn).map(|slot| (name, slot)));
        }

        for slot in removed.into_values() {
            self.slots.remove(&slot);
            exports.luns.insert(slot, None);
        }

        for (name, volume) in changed.iter().filter_map(|name| volumes.get_key_value(name)) {
            let slot = match self.luns.get(name) {
                Some((old, _)) if Arc::ptr_eq(old, volume) => continue,
                Some((_, slot)) => *slot,
                None => renamed.remove(name).unwrap_or_else(|| self.free_slot(volume.lun)),
            };

            let path = format!("pool:{}/{name}", self.pool.name);
            exports.luns.insert(slot, Some(self.pool_lun(&path, volume, slot)?));
            devices.push((path, Arc::clone(&volume.device) as Arc<dyn BlockDevice>));
            self.slots.insert(slot);
            self.luns.insert(name.clone(), (Arc::clone(volume), slot));
        }

        // A fence must wait for this pool before an initiator can reach its first volume.
        let initiators = BTreeSet::from_iter(volumes.values().flat_map(|volume| volume.initiators.keys()));
        let pool = KeepingPool {
            name: self.pool.name.clone(),
            is_clustered: self.pool.kind.is_clustered(),
            initiators: initiators.into_iter().cloned().collect(),
            keeper: Arc::clone(&self.keeper),
        };
        self.host.service_targets().keepers.set(&self.pool.target, pool);

        self.engine.export_pool(&self.pool.target, exports, devices).map_err(refused)?;
        if self.has_opened {
            self.publish_namespaces(catalog);
        }
        Ok(())
    }

    fn take_over(&mut self, wwn_prefix: &str, handover: &Handover) -> PoolResult {
        // Otherwise, this node's own state is at least as new.
        if self.config.is_imported { self.adopt(wwn_prefix, handover) } else { Ok(()) }
    }

    fn sessions(&self) -> PoolResult<BTreeSet<String>> {
        Ok(self
            .session_views()?
            .iter()
            .map(|session| base::text::folded(&session.initiator).collect())
            .collect())
    }

    fn device_holders(&self) -> PoolResult<BTreeSet<String>> {
        Ok(self.holder_states()?.into_keys().collect())
    }

    fn leaving_initiators(&self) -> PoolResult<BTreeSet<String>> {
        let states = self.holder_states()?.into_iter();
        Ok(states.filter(|(_, state)| *state == HolderState::Leaving).map(|(name, _)| name).collect())
    }

    fn disks_have_cache(&self) -> bool {
        !self.replica_lacks_caches()
    }

    fn all_nodes_are_upgraded(&self) -> bool {
        // A node that is down may have been downgraded since, and could then not serve the pool correctly.
        !self.pool.kind.is_clustered()
            || self.router.wait_for_members(&crate::nodes::cluster_nodes(&*self.host))
                && self.router.all_nodes_run(ha_cluster::node::Release::V0_5)
    }

    fn expects_reconnects(&self) -> bool {
        self.reconnects_until.is_some_and(|until| Instant::now() < until)
    }

    fn target(&self) -> PoolResult<(String, Vec<String>)> {
        let portals =
            if self.config.portals.is_empty() { &self.engine.portals() } else { &self.config.portals };
        let listening = Vec::from_iter(portals.iter().map(|portal| portal.address));

        Ok((self.pool.target.clone(), self.advertised(&listening)?))
    }

    fn nvme(&self) -> PoolResult<Option<NvmeView>> {
        let portals = self.advertised(&self.nvme.portals(&self.pool.target))?;

        Ok((!portals.is_empty())
            .then(|| NvmeView { subsystem: nvme::subsystem_of(&self.pool.target), portals }))
    }
}

impl Drop for TargetFrontend {
    fn drop(&mut self) {
        self.nvme.stop_serving(&self.pool.target);
        agents::before_close(&*self.host, &self.pool.target);

        // Only a close reports that commands are still in flight.
        let closed = loop {
            match self.engine.serve(&self.pool.target, &ServiceTargetOp::Closed) {
                Err(MgmtError { error: TgtError::TargetActive, .. }) => {}
                result => break result.map_err(refused),
            }
        };

        if let Err(error) = closed.and_then(|()| self.serve(&ServiceTargetOp::NoTarget)) {
            tracing::warn!(pool = %self.pool.name, %error, "cannot remove the pool's target");
        }

        self.host.service_targets().login_gates.remove(&self.pool.target);
        self.host.service_targets().device_holders.forget(&self.pool.target);
    }
}
