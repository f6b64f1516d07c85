//! The commands that need no task: Connect, authentication, properties and admin commands (NVMe Base 2.0, 6).

use std::sync::Arc;

use nvme::{DISCOVERY_NQN, NQN_BYTES_MAX};

use super::{Binding, Env, Phase, Queue, Role};
use crate::admin::{self, Admin, Reply, Subject};
use crate::api::{Action, Refusal};
use crate::auth::{Authentication, Message};
use crate::controller::{Controller, ControllerIdentity};
use crate::entry::{Entry, FABRICS, field, le16};
use crate::limits::{COMMANDS_MAX, DISCOVERY_TIMEOUT};
use crate::status::Status;
use crate::tx::Data;

const PROPERTY_SET: u8 = 0x00;
const CONNECT: u8 = 0x01;
const PROPERTY_GET: u8 = 0x04;
const AUTHENTICATION_SEND: u8 = 0x05;
const AUTHENTICATION_RECEIVE: u8 = 0x06;

const CONNECT_DATA_BYTES: usize = 1024;
const AUTHENTICATION_REQUIRED: u64 = 1 << 17;

// The offsets of Connect's fields in the command, and with this bit in its data.
const IN_DATA: u32 = 1 << 16;
const QUEUE_NUMBER: u32 = 42;
const QUEUE_SIZE: u32 = 44;
const CONTROLLER_ID: u32 = IN_DATA | 16;
const SUBSYSTEM_NAME: u32 = IN_DATA | 256;
const HOST_NAME: u32 = IN_DATA | 512;

/// Why a Connect has failed.
#[derive(Clone, Copy, Debug, thiserror::Error)]
enum ConnectError {
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error("this node has too many controllers")]
    Full,
    #[error("its format is not supported")]
    Format,
    #[error("its field at offset {} is invalid", .0 & !IN_DATA)]
    Parameter(u32),
}

impl ConnectError {
    fn completion(self) -> (Status, u64) {
        match self {
            ConnectError::Refused(Refusal::NotAllowed) => (Status::CONNECT_INVALID_HOST, 0),
            ConnectError::Refused(Refusal::Busy) | ConnectError::Full => (Status::CONNECT_BUSY, 0),
            ConnectError::Format => (Status::CONNECT_FORMAT, 0),
            ConnectError::Parameter(field) => (Status::CONNECT_INVALID_PARAMETER, field.into()),
        }
    }
}

fn name(data: &[u8], offset: u32) -> Result<String, ConnectError> {
    let bytes = &data[(offset & !IN_DATA) as usize..][..=NQN_BYTES_MAX];
    let text = std::ffi::CStr::from_bytes_until_nul(bytes).ok().and_then(|text| text.to_str().ok());

    text.filter(|text| nvme::is_nqn(text) && !text.contains(base::text::is_nonprinting))
        .map(str::to_owned)
        .ok_or(ConnectError::Parameter(offset))
}

impl Queue {
    pub(super) fn execute_control_command(&mut self, env: &mut Env<'_, '_>, entry: &Entry, data: &[u8]) {
        let fabrics_type = (entry.opcode() == FABRICS).then(|| entry.fabrics_type());

        let result = match (fabrics_type, &self.binding) {
            (Some(CONNECT), None) => return self.connect(env, entry, data),
            (Some(CONNECT), Some(_)) | (_, None) => Err(Status::SEQUENCE_ERROR),
            (Some(AUTHENTICATION_SEND | AUTHENTICATION_RECEIVE), _) => {
                return self.authenticate(env, entry, data);
            }
            (_, Some(Binding { is_admitted: false, .. })) => Err(Status::AUTHENTICATION_REQUIRED),
            _ => self.execute_admin_command(env, entry, fabrics_type),
        };

        match result {
            Ok(Reply::Value(value)) => self.tx.complete(entry.id(), Status::SUCCESS, value),
            Ok(Reply::Data(bytes)) => {
                self.tx.complete_with(entry.id(), Data::Padded(bytes), entry.data_len() as usize);
            }
            Ok(Reply::Pending) => {}
            Err(status) => self.tx.complete(entry.id(), status, 0),
        }
    }

    fn execute_admin_command(
        &mut self,
        env: &mut Env<'_, '_>,
        entry: &Entry,
        fabrics_type: Option<u8>,
    ) -> Result<Reply, Status> {
        if let Some(Binding { controller, role: Role::Admin { admin, .. }, .. }) = &mut self.binding
            && admin::reads_namespace_size(entry)
            && !env.cx.directory.knows_sizes(controller)
            && let Some(status) = admin.withhold_namespace(entry.namespace())
        {
            self.update_ana_state(env);
            return Err(status);
        }

        // An I/O queue may have found the path inaccessible, which is why the host asks.
        if admin::reads_ana_log(entry) {
            self.update_ana_state(env);
        }

        let Some(Binding { controller, role: Role::Admin { admin, .. }, .. }) = &mut self.binding else {
            return Err(Status::INVALID_OPCODE);
        };

        let reply = match fabrics_type {
            None => admin.execute(env.cx.now, entry),
            Some(PROPERTY_GET) => admin.get_property(entry),
            Some(PROPERTY_SET) => {
                let was_shut_down = controller.is_shut_down();
                if admin.set_property(entry)? {
                    env.push(Action::ControllerReset);
                }

                match (was_shut_down, controller.is_shut_down()) {
                    (false, true) => env.cx.directory.record_logout(controller),
                    (true, false) if admin.is_accessible() => env.cx.directory.record_login(controller),
                    _ => {}
                }
                Ok(Reply::Value(0))
            }
            Some(_) => Err(Status::INVALID_OPCODE),
        };

        // Linux 6.1 sends its first Keep Alive only after it has set the controller up.
        controller.restart_timer(env.cx.now);
        env.tick_by(controller.expiry());
        reply
    }

    fn connect(&mut self, env: &mut Env<'_, '_>, entry: &Entry, data: &[u8]) {
        let (status, result) = match self.bind(env, entry, data) {
            Ok(binding) => {
                let demand = if binding.is_admitted { 0 } else { AUTHENTICATION_REQUIRED };
                let result = u64::from(binding.controller.id) | demand;
                let has_flow_control = entry.0[46] & 0b100 == 0;

                self.tx.connect(le16(&entry.0, 42), le16(&entry.0, 44) + 1, has_flow_control);
                if matches!(binding.role, Role::Admin { .. }) {
                    env.push(Action::Idle(self.id));
                }

                self.binding = Some(binding);
                self.update_ana_state(env);
                (Status::SUCCESS, result)
            }
            Err(error) => error.completion(),
        };

        self.tx.complete(entry.id(), status, result);
        if status != Status::SUCCESS {
            self.stop(env, Phase::Closing);
        }
    }

    fn bind(&self, env: &mut Env<'_, '_>, entry: &Entry, data: &[u8]) -> Result<Binding, ConnectError> {
        if le16(&entry.0, 40) != 0 || data.len() != CONNECT_DATA_BYTES {
            return Err(ConnectError::Format);
        }

        let (subsystem, host) = (name(data, SUBSYSTEM_NAME)?, name(data, HOST_NAME)?);
        let identity =
            ControllerIdentity { subsystem, host, host_id: field(data, 0), addresses: self.addresses };

        bind_to(env, entry, le16(data, 16), &identity).inspect_err(|error| {
            let ControllerIdentity { subsystem, host, addresses, .. } = &identity;
            tracing::warn!(%subsystem, %host, peer = %addresses.peer, local = %addresses.local, "NVMe connection refused: {error}");
        })
    }

    fn authenticate(&mut self, env: &mut Env<'_, '_>, entry: &Entry, data: &[u8]) {
        let Some(Binding { controller, access: Some(_), authentication, .. }) = &mut self.binding else {
            return self.tx.complete(entry.id(), Status::INVALID_FIELD, 0);
        };

        // The security protocol of DH-HMAC-CHAP, and the length that the command announces.
        if (field(&entry.0, 41), entry.dword(11)) != ([1, 1, 0xe9], entry.data_len()) {
            return self.tx.complete(entry.id(), Status::INVALID_FIELD, 0);
        }

        if entry.fabrics_type() == AUTHENTICATION_RECEIVE {
            let Message { bytes, verdict } = authentication.next_message();
            self.tx.complete_with(entry.id(), Data::Padded(bytes), entry.data_len() as usize);
            return verdict.into_iter().for_each(|verdict| self.apply_verdict(env, verdict));
        }

        // A host gives up for good after a failed authentication, so an outdated secret must not decide one.
        if !env.cx.directory.is_current(&controller.identity.host) {
            return self.tx.complete(entry.id(), Status::AUTHENTICATION_REQUIRED, 0);
        }

        let identity = &controller.identity;
        let access = env.cx.directory.access(&identity.subsystem, &identity.host, self.addresses.local).ok();
        let secrets = access.as_ref().and_then(|access| access.secrets.as_deref());

        authentication.accept(data, identity, secrets.unwrap_or_default(), env.cx.entropy);
        self.tx.complete(entry.id(), Status::SUCCESS, 0);
    }

    fn apply_verdict(&mut self, env: &mut Env<'_, '_>, verdict: Result<nvme::Key, crate::auth::Failure>) {
        let Some(binding) = &mut self.binding else { return };

        match verdict {
            Ok(secret) => {
                binding.secret = Some(secret);

                if !binding.is_admitted && !admit(env, &binding.controller, &binding.role) {
                    return self.drop_because(
                        env,
                        "its controller has that queue, or another one that has not ended yet",
                    );
                }
                binding.is_admitted = true;

                // The secret may have been revoked since it was verified.
                self.refresh(env);
            }
            Err(failure) => {
                let ControllerIdentity { subsystem, host, .. } = &binding.controller.identity;
                tracing::warn!(%subsystem, %host, peer = %self.addresses.peer, "NVMe authentication failed: {failure}");

                // A mistake in a rotation must not take the host's disks away. The secret that it has proved earlier still counts.
                if !binding.is_admitted {
                    self.stop(env, Phase::Closing);
                }
            }
        }
    }
}

/// Lets a queue that needs no further authentication take part in its controller.
fn admit(env: &mut Env<'_, '_>, controller: &Controller, role: &Role) -> bool {
    if matches!(*role, Role::Io { number, epoch } if !controller.claim_queue(epoch, number)) {
        return false;
    }

    controller.restart_timer(env.cx.now);
    env.tick_by(controller.expiry());
    true
}

fn bind_to(
    env: &mut Env<'_, '_>,
    entry: &Entry,
    controller_id: u16,
    identity: &ControllerIdentity,
) -> Result<Binding, ConnectError> {
    let ControllerIdentity { subsystem, host, addresses, .. } = identity;
    let directory = &mut *env.cx.directory;
    if !(1..COMMANDS_MAX as u16).contains(&le16(&entry.0, 44)) {
        return Err(ConnectError::Parameter(QUEUE_SIZE));
    }
    if !directory.is_current(host) {
        return Err(Refusal::Busy.into());
    }

    let access = (subsystem != DISCOVERY_NQN)
        .then(|| directory.access(subsystem, host, addresses.local))
        .transpose()?;
    let number = le16(&entry.0, 42);

    let (controller, role) = if number == 0 {
        if controller_id != u16::MAX {
            return Err(ConnectError::Parameter(CONTROLLER_ID));
        }

        let controller = directory.add_controller(identity.clone()).ok_or(ConnectError::Full)?;
        let (subject, timeout_ms) = match (&access, entry.dword(12)) {
            (Some(access), timeout_ms) => (Subject::Storage(Arc::clone(access)), timeout_ms),
            (None, timeout_ms) => (
                Subject::Discovery(directory.discover(host, addresses.local)),
                if timeout_ms == 0 { DISCOVERY_TIMEOUT.as_millis() as u32 } else { timeout_ms },
            ),
        };

        controller.set_timeout(env.cx.now, timeout_ms);
        let admin = Box::new(Admin::new(Arc::clone(&controller), subject, env.outbox.io_queues_max));
        (controller, Role::Admin { admin, is_pending: false })
    } else {
        let is_own = |controller: &Arc<Controller>| {
            let other = &controller.identity;
            (&other.subsystem, &other.host, other.host_id) == (subsystem, host, identity.host_id)
        };
        let controller = directory.find_controller(controller_id).filter(is_own).filter(|_| access.is_some());
        let controller = controller.ok_or(ConnectError::Parameter(CONTROLLER_ID))?;

        let epoch = controller.epoch();
        if epoch % 2 == 0 {
            return Err(ConnectError::Parameter(CONTROLLER_ID));
        }
        if number > controller.queue_count() {
            return Err(ConnectError::Parameter(QUEUE_NUMBER));
        }
        (controller, Role::Io { number, epoch })
    };

    let is_admitted = access.as_ref().is_none_or(|access| access.admits(None));
    if is_admitted && !admit(env, &controller, &role) {
        return Err(ConnectError::Parameter(QUEUE_NUMBER));
    }

    Ok(Binding {
        controller,
        role,
        access,
        authentication: Authentication::default(),
        secret: None,
        is_admitted,
    })
}
