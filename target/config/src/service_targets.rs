//! Targets that are cluster services: cluster.conf defines them, and the cluster decides where they run.
//!
//! They are not in the saved state, so a restarted daemon cannot bring up a target that another node runs. tgt-admin does not see
//! them. tgtadm shows them but cannot change them. Their LUNs' identities do not depend on this installation.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::limits::TARGETS_MAX;
use base::text::same_name;

pub use super::backend::ServiceTarget;
use super::backend::{Backend, DeviceType, LunSpec, Tid};
use super::error::{MgmtError, TgtError};
use super::pool_targets::PoolExports;
pub use super::portal_address::covers;
use super::target_params::TargetParams;
use super::{ControlState, Lun, Target, identity, initiator_access, luns, targets};

/// The first automatically assigned target ID. It is high because tgt-admin assigns IDs from 1 and does not see these targets.
const FIRST_TID: Tid = 100_001;

impl ServiceTarget {
    /// Validates the target, as far as that is possible without a daemon.
    pub fn check(&self) -> Result<(), MgmtError> {
        targets::check_target_name(&self.name)?;
        if let Some(tid) = self.tid.filter(|tid| *tid <= 0) {
            return Err(MgmtError::invalid(format!("invalid tid {tid}: must be greater than 0")));
        }

        self.configure_target(&mut Target::empty(1, &self.name, TargetParams::new(0, 0)))
    }

    fn configure_target(&self, target: &mut Target) -> Result<(), MgmtError> {
        let duplicate = |rule: &str| MgmtError::invalid(format!("duplicate access rule {rule}"));
        self.addresses
            .iter()
            .try_for_each(|rule| target.acl.add_address(rule).map_err(|_| duplicate(rule)))?;
        self.initiators.iter().try_for_each(|rule| target.acl.add_name(rule).map_err(|_| duplicate(rule)))?;

        for (name, value) in &self.parameters {
            if matches!(
                name.as_str(),
                "state"
                    | "AuthMethod"
                    | initiator_access::PORTALS_PARAMETER
                    | initiator_access::ACCOUNTS_PARAMETER
            ) {
                return Err(MgmtError::invalid(format!(
                    "cannot set {name}: the cluster service determines it"
                )));
            }
            targets::set_parameter(target, name, value)?;
        }

        target.bindings.incoming = self.auth.incoming.iter().map(|account| account.user.clone()).collect();
        target.bindings.outgoing = self.auth.outgoing.as_ref().map(|account| account.user.clone());
        target.ready = false;
        target.ready_after_restart = false;
        target.service = Some(Arc::new(self.clone()));
        Ok(())
    }
}

/// Builds a LUN of the target `target` from tgtadm's creation options (`path=...,bstype=...`) and parameters (`key=value`).
pub fn service_lun_spec(
    target: &str,
    lun: u64,
    options: &str,
    parameters: &[String],
) -> Result<LunSpec, MgmtError> {
    luns::check_service_number(lun)?;

    let mut spec = luns::parse_new(lun, options)?;
    for word in parameters {
        let change = luns::parse_change(word, &spec)?;
        luns::check_change(&change, &spec)?;
        change.apply(&mut spec);
    }

    Ok(identity::with_service_identity(spec, target))
}

/// An operation on a cluster service's target. All operations are idempotent.
#[derive(Clone, Debug)]
pub enum ServiceTargetOp {
    /// Ensures that the target exists as specified. A new target is closed and has no LUNs.
    Target(Box<ServiceTarget>),
    /// Ensures that the target does not exist and its backing stores are released.
    NoTarget,
    /// Ensures that the target has this LUN, built by [`service_lun_spec`]. LUN 0 takes the place of the controller.
    EnsureLun(Box<LunSpec>),
    /// Ensures that the target has no LUN of this number, and that its backing store is released.
    RemoveLun(u64),
    /// Changes the initiators and LUNs of a pool's target. Only the sessions that could not log in again end.
    Export(Box<PoolExports>),
    /// Drops the sessions of these initiators.
    Disconnect(Vec<String>),
    /// Allows initiators to log in.
    Open,
    /// Drops all sessions. Initiators that try to log in are told to retry later.
    Closed,
}

/// The current state of a cluster service's target.
#[derive(Clone, Debug)]
pub struct ServiceTargetView {
    /// The definition that the target was created from.
    pub target: Arc<ServiceTarget>,
    /// Whether initiators may log in.
    pub is_open: bool,
    /// The LUNs, excluding the controller.
    pub units: BTreeMap<u64, LunSpec>,
}

fn disconnect<'a>(tid: Tid, initiators: impl Iterator<Item = &'a str>, backend: &mut dyn Backend) {
    for initiator in initiators {
        for session in backend.sessions(tid).iter().filter(|session| same_name(&session.initiator, initiator))
        {
            backend.drop_sessions(tid, Some(session.sid));
        }
    }
}

fn is_controller(lun: &Lun) -> bool {
    lun.spec.device_type == DeviceType::Controller
}

impl ControlState {
    /// This daemon's targets that are cluster services.
    pub fn service_targets(&self) -> Vec<ServiceTargetView> {
        let view = |target: &Arc<Target>| {
            let disks = target.luns.iter().filter(|(_, lun)| !is_controller(lun));
            let units = disks.map(|(number, lun)| (*number, lun.spec.clone()));
            Some(ServiceTargetView {
                target: target.service.clone()?,
                is_open: target.ready,
                units: units.collect(),
            })
        };
        self.conf.targets.values().filter_map(view).collect()
    }

    /// Applies an operation to the cluster service's target called `name`.
    pub fn serve(
        &mut self,
        name: &str,
        op: &ServiceTargetOp,
        backend: &mut dyn Backend,
    ) -> Result<(), MgmtError> {
        let is_match = |t: &&Arc<Target>| t.service.is_some() && same_name(&t.name, name);
        let existing = self.conf.targets.values().find(is_match).cloned();
        self.change(backend, &mut |_| Ok(()), |control, backend| match (op, existing.as_deref()) {
            (ServiceTargetOp::Target(desired), Some(target))
                if target.service.as_deref() == Some(&**desired) =>
            {
                Ok(())
            }
            (ServiceTargetOp::Target(desired), before) => {
                if let Some(target) = before {
                    control.remove_service_target(target);
                }
                control.create_service_target(desired, backend)
            }
            (ServiceTargetOp::NoTarget | ServiceTargetOp::RemoveLun(_) | ServiceTargetOp::Closed, None) => {
                Ok(())
            }
            (ServiceTargetOp::Disconnect(_), _) => Ok(()),
            (ServiceTargetOp::Export(exports), Some(target)) => control.export_pool(target, exports, backend),
            (ServiceTargetOp::EnsureLun(_) | ServiceTargetOp::Export(_) | ServiceTargetOp::Open, None) => {
                Err(MgmtError::new(TgtError::NoTarget, format!("target {name} is not running on this node")))
            }
            (ServiceTargetOp::NoTarget, Some(target)) => {
                control.remove_service_target(target);
                Ok(())
            }
            (ServiceTargetOp::EnsureLun(spec), Some(target)) => {
                control.add_service_lun(target, spec, backend)
            }
            (ServiceTargetOp::RemoveLun(number), Some(target)) => {
                control.remove_service_lun(target, *number, backend)
            }
            (ServiceTargetOp::Open | ServiceTargetOp::Closed, Some(target)) => {
                let ready = matches!(op, ServiceTargetOp::Open);
                if target.ready != ready {
                    control.update_service_target(target.tid, |t| {
                        t.ready = ready;
                        t.ready_after_restart = ready;
                    });
                }

                Ok(())
            }
        })?;

        let Some(target) = existing else { return Ok(()) };
        match op {
            ServiceTargetOp::Closed => backend.drop_sessions(target.tid, None),
            ServiceTargetOp::Disconnect(initiators) => {
                disconnect(target.tid, initiators.iter().map(String::as_str), backend);
            }
            ServiceTargetOp::Export(exports) => {
                if exports.initiators.is_some() {
                    self.publisher.end_revoked_sessions(target.tid, backend);
                }
                self.close_unexported(&target, exports, backend)?;
            }
            _ => {}
        }

        Ok(())
    }

    /// The ID of the cluster service's target called `name`, if it accepts logins.
    pub fn open_service_target(&self, name: &str) -> Option<Tid> {
        let mut open = self.conf.targets.values().filter(|target| target.service.is_some() && target.ready);
        open.find(|target| same_name(&target.name, name)).map(|target| target.tid)
    }

    fn update_service_target(&mut self, tid: Tid, change: impl FnOnce(&mut Target)) {
        self.conf.targets.get_mut(&tid).map(Arc::make_mut).map(change);
    }

    fn remove_service_target(&mut self, target: &Target) {
        self.conf.targets.remove(&target.tid);
        self.transaction.defer_target_teardown(target);
    }

    fn create_service_target(
        &mut self,
        desired: &ServiceTarget,
        backend: &mut dyn Backend,
    ) -> Result<(), MgmtError> {
        desired.check()?;
        let name = &desired.name;
        let all = &self.conf.targets;
        let conflicts = |t: &&Arc<Target>| same_name(&t.name, name) || desired.tid == Some(t.tid);
        if let Some(other) = all.values().find(conflicts) {
            let reason = format!(
                "cannot create {name}: target {} ({}) on this node has the same name or tid",
                other.tid, other.name
            );
            return Err(MgmtError::new(TgtError::TargetExists, reason));
        }

        let tid = desired.tid.or_else(|| (FIRST_TID..).find(|tid| !all.contains_key(tid)));
        let Some(tid) = tid.filter(|_| all.len() < TARGETS_MAX) else {
            return Err(MgmtError::new(
                TgtError::NoMemory,
                format!("too many targets: the limit is {TARGETS_MAX}"),
            ));
        };

        let mut target = self.empty_target(tid, name);
        desired.configure_target(&mut target)?;
        target.luns.insert(0, self.open_service_controller(&target, backend)?);
        self.conf.targets.insert(tid, Arc::new(target));
        Ok(())
    }

    fn open_service_controller(
        &mut self,
        target: &Target,
        backend: &mut dyn Backend,
    ) -> Result<Arc<Lun>, MgmtError> {
        let spec = identity::with_service_identity(LunSpec::new(0, DeviceType::Controller), &target.name);
        let handle = self.transaction.open_logical_unit(target.tid, &target.name, &spec, backend)?;
        Ok(Arc::new(Lun::new(spec, handle, false)))
    }

    fn remove_service_lun(
        &mut self,
        target: &Target,
        number: u64,
        backend: &mut dyn Backend,
    ) -> Result<(), MgmtError> {
        let Some(lun) = target.luns.get(&number).filter(|lun| !is_controller(lun)) else { return Ok(()) };
        let controller = (number == 0).then(|| self.open_service_controller(target, backend)).transpose()?;
        self.transaction.defer_close_unit(lun.handle);

        self.update_service_target(target.tid, |target| {
            target.luns.remove(&number);
            target.luns.extend(controller.map(|controller| (0, controller)));
        });
        Ok(())
    }

    fn add_service_lun(
        &mut self,
        target: &Target,
        spec: &LunSpec,
        backend: &mut dyn Backend,
    ) -> Result<(), MgmtError> {
        let existing = target.luns.get(&spec.lun);
        match existing.filter(|lun| !is_controller(lun)) {
            Some(lun) if lun.spec == *spec => return Ok(()),
            Some(lun) => {
                let path = lun.spec.path.as_deref().unwrap_or("nothing");
                let reason =
                    format!("{} already has a different LUN {}, backed by {path}", target.name, spec.lun);
                return Err(MgmtError::new(TgtError::LunExists, reason));
            }
            None => {}
        }

        let handle = self.transaction.open_logical_unit(target.tid, &target.name, spec, backend)?;
        if let Some(controller) = existing {
            self.transaction.defer_close_unit(controller.handle);
        }

        let lun = Arc::new(Lun::new(spec.clone(), handle, false));
        self.update_service_target(target.tid, |target| drop(target.luns.insert(spec.lun, lun)));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;
    use crate::backend::{Account, AuthSnapshot, ConnectionView, PoolTarget, Secret, SessionView};
    use crate::fake_backend::FakeBackend;
    use crate::mgmt::{MgmtRequest, Mode, Op};

    const NAME: &str = "iqn.2026-01.com.example:san";

    fn target() -> ServiceTargetOp {
        let account = Account { user: "joe".into(), password: Secret("a secret of the service".into()) };
        let auth = AuthSnapshot { incoming: vec![account], ..AuthSnapshot::default() };
        let target = ServiceTarget { name: NAME.into(), auth, ..ServiceTarget::default() };
        ServiceTargetOp::Target(Box::new(ServiceTarget { addresses: vec!["ALL".into()], ..target }))
    }

    fn ensure_lun(lun: u64, path: &str) -> ServiceTargetOp {
        ServiceTargetOp::EnsureLun(Box::new(
            service_lun_spec(NAME, lun, &format!("path={path}"), &[]).unwrap(),
        ))
    }

    fn node(instance: u8, steps: &[ServiceTargetOp]) -> (ControlState, FakeBackend) {
        let mut control = ControlState::new([instance; 16]);
        let mut backend = FakeBackend::default();

        for step in steps.iter() {
            control.serve(NAME, step, &mut backend).unwrap();
        }

        (control, backend)
    }

    #[test]
    fn export_ends_only_the_sessions_that_could_not_log_in_again() {
        let account = |secret: &str| Account { user: "a".into(), password: Secret(secret.into()) };
        let export = |initiator: &str, secrets: &[&str]| {
            let auth = AuthSnapshot {
                incoming: secrets.iter().copied().map(account).collect(),
                ..AuthSnapshot::default()
            };
            let initiators = Some([(initiator.to_owned(), auth)].into());
            ServiceTargetOp::Export(Box::new(PoolExports { initiators, ..PoolExports::default() }))
        };
        let session = |(sid, secret): (u64, Option<&str>)| {
            let local = SocketAddr::from(([127, 0, 0, 1], 3260));
            let account = secret.map(account);
            let connections = vec![ConnectionView {
                cid: 0,
                address: local.ip(),
                local,
                account,
                stats: Default::default(),
            }];
            SessionView {
                sid,
                initiator: "iqn.a".into(),
                alias: None,
                cluster: None,
                connections,
                negotiated: Vec::new(),
            }
        };

        let pool = ServiceTarget {
            name: NAME.into(),
            pool: Some(PoolTarget::default()),
            ..ServiceTarget::default()
        };
        let (mut control, mut backend) = node(1, &[ServiceTargetOp::Target(Box::new(pool))]);
        backend
            .sessions
            .insert(FIRST_TID, [(1, None), (2, Some("old")), (3, Some("new"))].map(session).into());

        for (step, expected) in [
            (export("iqn.a", &[]), &[1, 2, 3][..]),
            (export("iqn.a", &["new", "old"]), &[2, 3]),
            (export("iqn.a", &["new"]), &[3]),
            (export("iqn.b", &[]), &[]),
        ] {
            control.serve(NAME, &step, &mut backend).unwrap();
            assert_eq!(
                Vec::from_iter(backend.sessions(FIRST_TID).iter().map(|session| session.sid)),
                expected
            );
        }
    }

    #[test]
    fn lun_identity_is_independent_of_node_and_creation_order() {
        let ids = |(_, backend): (ControlState, FakeBackend)| {
            let of = |s: &LunSpec| (s.lun, (s.scsi_sn.clone(), s.scsi_id.clone(), s.identity));
            backend.units.values().map(of).collect::<BTreeMap<_, _>>()
        };

        let one = ids(node(1, &[target(), ensure_lun(1, "/a"), ensure_lun(2, "/b"), ensure_lun(3, "/c")]));
        let other = ids(node(2, &[target(), ensure_lun(3, "/z"), ensure_lun(1, "/x"), ensure_lun(2, "/y")]));
        assert_eq!(one, other);

        let serials: std::collections::BTreeSet<_> = one.values().map(|(serial, ..)| serial).collect();
        assert_eq!(serials.len(), 4, "expected the controller and three disks");
    }

    #[test]
    fn service_target_operations_are_idempotent() {
        let up = [target(), ensure_lun(1, "/a"), ServiceTargetOp::Open];
        let (mut control, mut backend) = node(1, &up);
        let published = backend.published;

        for step in up.iter() {
            control.serve(NAME, step, &mut backend).unwrap();
        }

        assert_eq!((backend.published, backend.units.len()), (published, 2));
        for invalid in [ensure_lun(1, "/b"), ensure_lun(2, "/missing")] {
            assert!(control.serve(NAME, &invalid, &mut backend).is_err());
        }

        assert!(control.service_targets()[0].is_open && control.service_targets()[0].units.len() == 1);
        for step in [ServiceTargetOp::Closed, ServiceTargetOp::RemoveLun(1), ServiceTargetOp::NoTarget]
            .iter()
            .cycle()
            .take(6)
        {
            control.serve(NAME, step, &mut backend).unwrap();
        }

        assert!(backend.units.is_empty() && control.service_targets().is_empty());
        assert_eq!(
            control.serve(NAME, &ensure_lun(1, "/a"), &mut backend).unwrap_err().error,
            TgtError::NoTarget
        );
    }

    #[test]
    fn disk_at_lun_0_replaces_the_controller_until_it_is_removed() {
        let (mut control, mut backend) = node(1, &[target()]);
        let disk = (vec![DeviceType::Disk], 1);
        let controller = (vec![DeviceType::Controller], 0);
        for (step, is_ok, expected) in [
            (ensure_lun(0, "/missing"), false, &controller),
            (ensure_lun(0, "/a"), true, &disk),
            (ensure_lun(0, "/a"), true, &disk),
            (ensure_lun(0, "/b"), false, &disk),
            (ServiceTargetOp::RemoveLun(0), true, &controller),
            (ServiceTargetOp::RemoveLun(0), true, &controller),
        ] {
            assert_eq!(control.serve(NAME, &step, &mut backend).is_ok(), is_ok, "{step:?}");
            let open = backend.units.values().map(|spec| spec.device_type).collect();
            assert_eq!(&(open, control.service_targets()[0].units.len()), expected, "{step:?}");
        }
    }

    #[test]
    fn service_target_is_not_persisted_or_modifiable_by_tgtadm() {
        let (mut control, mut backend) = node(1, &[target(), ensure_lun(1, "/a")]);
        assert_eq!(control.saved_for_next_start(), ControlState::new([1; 16]).saved());

        let mut send = |mode, op, payload: &str| {
            let request =
                MgmtRequest { tid: FIRST_TID, lun: 1, payload: payload.into(), ..MgmtRequest::new(mode, op) };
            control.apply(&request, &mut backend).response
        };

        for (mode, op, payload) in [
            (Mode::Target, Op::Delete, ""),
            (Mode::Target, Op::Update, "state=ready"),
            (Mode::Device, Op::Delete, ""),
            (Mode::Device, Op::Update, "readonly=1"),
        ] {
            assert!(send(mode, op, payload).unwrap_err().detail.contains("cluster.conf"), "{mode:?} {op:?}");
        }

        // The node's account with the same name is a separate account.
        send(Mode::Account, Op::New, "user=joe,password=that of the node").unwrap();
        send(Mode::Account, Op::Delete, "user=joe").unwrap();

        let snapshot = backend.snapshot.unwrap();
        assert_eq!(snapshot.targets[0].auth.incoming[0].password.0, "a secret of the service");
        assert!(!snapshot.targets[0].ready);
    }
}
