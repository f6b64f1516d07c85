//! Connects the replicator to the cluster, the target and the attachments.

use std::collections::BTreeSet;
use std::sync::Arc;

use attach::{Attachment, AutomaticDevices};
use base::Root;
use block::Registry;
use ha_engine::cluster::{Group, PeerRestarts};
use reactor::ReactorThread;
use replicator_engine::daemon::{
    DaemonServices, DeviceUsers, Evicted, HostError, IncarnationSource, ReplicaHost, ReplicaManager,
};

use crate::node::context::{NodeContext, names_of};
use crate::node::membership::Membership;
use crate::node::running::target::RunningTarget;
use crate::node::running::{attachments, cluster, restart, volumes};
use crate::node::{device_users, pools};

impl ReplicaHost for NodeContext {
    fn replicas(&self) -> Arc<ReplicaManager> {
        self.state()
    }
}

impl DaemonServices for NodeContext {
    fn root(&self) -> &Root {
        &self.root
    }

    fn reactor(&self) -> &ReactorThread {
        &self.reactor
    }

    fn registry(&self) -> &Arc<Registry> {
        &self.registry
    }

    fn incarnation_source(&self) -> IncarnationSource {
        let membership = self.state::<Membership>();
        Box::new(move || membership.for_session().map_err(|_| Evicted))
    }

    fn join_group(&self, name: &str) -> Option<Group> {
        cluster::join(self, name).ok()
    }

    fn has_left_cluster(&self) -> bool {
        cluster::has_left(self)
    }

    fn active_cluster_conf(&self) -> Option<String> {
        self.state::<cluster::ClusterMember>().configuration()
    }

    fn peer_restarts(&self) -> PeerRestarts {
        PeerRestarts::clone(&self.state())
    }

    fn is_handing_over(&self) -> bool {
        restart::successor_deadline(self).is_some()
    }

    fn is_resuming(&self) -> bool {
        restart::resumption(self).is_some_and(|resumption| resumption.predecessor.is_some())
    }
}

impl DeviceUsers for NodeContext {
    fn check_command(
        &self,
        request: &replicator_formats::conf::request::ReplicatorRequest,
    ) -> Result<(), HostError> {
        Ok(pools::manager(self).map_or(Ok(()), |pools| pools.check_replica_command(request))?)
    }

    fn device_user(&self, device: &str) -> Option<String> {
        device_users::of(self, device).into_iter().next()
    }

    fn automatic_devices(&self) -> Option<Arc<AutomaticDevices>> {
        attachments::automatic(self)
    }

    fn is_attached(&self, device: &str) -> bool {
        attachments::manager(self)
            .is_some_and(|manager| manager.list().iter().any(|attachment| attachment.name == device))
    }

    fn attachment_in_use(&self, device: &str) -> Option<String> {
        attachments::manager(self)?.describe_usage(device)
    }

    fn detach(&self, device: &str) -> Result<(), HostError> {
        if let Some((manager, automatic)) = attachments::manager(self).zip(attachments::automatic(self)) {
            // A demotion follows, and ends the hold.
            automatic.hold(device);
            manager.detach_registered(device).inspect_err(|_| automatic.end_holds())?;
        }
        Ok(())
    }

    fn device_appeared(&self, device: &str) {
        self.state::<RunningTarget>().on_device_added(&names_of(&self.registry, device));
        if let Some(manager) = attachments::manager(self) {
            manager.on_device_added(device);
        }
    }

    fn device_changed(&self, device: &str) {
        let target = self.state::<RunningTarget>();
        for name in names_of(&self.registry, device).iter() {
            target.on_device_changed(name);
        }
    }

    fn device_opened(&self, device: &str) {
        let target = self.state::<RunningTarget>();
        for name in names_of(&self.registry, device).iter() {
            target.renew(name);
        }
    }

    fn restore_attachment(&self, detached: &Attachment) -> bool {
        let is_usable = self.registry.get(&detached.name).is_some_and(|device| {
            !device.is_fenced() && (detached.read_only || !device.features().read_only)
        });
        let manager = attachments::manager(self).filter(|_| is_usable);

        manager.map(|manager| manager.restore(detached)).is_some()
    }

    fn revoke_attachment(&self, device: &str) -> Result<Option<Attachment>, HostError> {
        match attachments::manager(self).map(|manager| manager.revoke(device)) {
            Some(Ok((attachment, was_automatic))) => {
                tracing::warn!(path = %attachment.path.display(), "block device was forcibly detached; its users will get I/O errors");
                Ok((!was_automatic).then_some(attachment))
            }
            Some(Err(e)) if !e.is_not_attached() => Err(e.into()),
            _ => Ok(None),
        }
    }

    fn release_stacked(&self, device: &str) -> Result<(), HostError> {
        volumes::running_engine(self).map_or(Ok(()), |engine| Ok(engine.release_volumes_on(device)?))
    }

    fn revoke_stacked(&self, device: &str) -> Result<(), HostError> {
        let volumes = volumes::running_engine(self).ok_or(clvm_engine::JoinError::ShuttingDown)?;
        let mut lower_devices = vec![device.to_owned()];
        let mut seen = BTreeSet::new();

        while let Some(lower) = lower_devices.pop() {
            for upper in volumes.fence_volumes_on(&lower).into_iter().chain(super::devices_on(self, &lower)) {
                if seen.insert(upper.clone()) {
                    self.revoke_attachment(&upper)?;
                    lower_devices.push(upper);
                }
            }
        }

        Ok(())
    }
}
