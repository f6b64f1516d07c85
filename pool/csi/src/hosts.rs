//! The hosts that the controller creates for nodes, and their CHAP secrets.

use base::shell_command;
use pool_catalog::Secret;
use pool_catalog::api::{HostUpdate, HostView, NewHost};
use pool_client::rest::Method;
use tonic::{Code, Status};

use crate::CsiResult;
use crate::address::ChapLogin;
use crate::chap::{self, ChapKey, GROUP_PREFIX};
use crate::controller::Controller;
use crate::rest::found;

/// The credentials that a host should have.
struct Credentials {
    secret: Secret,
    /// Both are `None` for the shared secret.
    salt: Option<String>,
    group: Option<String>,
}

impl Controller {
    fn credentials(&self, host: &str, shared_secret: &str) -> CsiResult<Credentials> {
        let key = self.chap_key_file.as_deref().map(ChapKey::read).transpose();
        let key = key.map_err(|error| Status::failed_precondition(format!("{error:#}")))?;
        let salt = key.as_ref().map(|key| key.salt(host));

        Ok(Credentials {
            secret: Secret(chap::node_secret(shared_secret, salt.as_deref())),
            salt,
            group: key.map(|key| key.group(shared_secret)),
        })
    }

    /// Creates a node's host if necessary, and returns how the node logs in.
    pub fn register_host(
        &self,
        pool: &str,
        (name, initiator): (&str, &str),
        shared_secret: Option<&str>,
    ) -> CsiResult<ChapLogin> {
        let credentials = shared_secret.map(|secret| self.credentials(name, secret)).transpose()?;
        let host = match found(self.api.get(&format!("hosts/{name}?pool={pool}")))? {
            Some(host) => host,
            None => self.create_host(pool, (name, initiator), credentials.as_ref())?,
        };

        let problem = match credentials {
            _ if !host.initiators.contains(initiator) => {
                format!("does not have the node's initiator {initiator}")
            }
            Some(_) if !host.chap => "does not require CHAP, but the StorageClass has a secret".to_owned(),
            Some(credentials) => return self.update_secret(pool, host, credentials),
            None => return Ok(ChapLogin::default()),
        };

        Err(Status::failed_precondition(format!(
            "host {name} {problem}; change it with `{}`",
            shell_command!("plinth host update {}", name)
        )))
    }

    fn create_host(
        &self,
        pool: &str,
        (name, initiator): (&str, &str),
        credentials: Option<&Credentials>,
    ) -> CsiResult<HostView> {
        let new = NewHost {
            name: name.into(),
            initiators: vec![initiator.into()],
            groups: Vec::from_iter(credentials.and_then(|credentials| credentials.group.clone())),
            // A node could not learn a generated secret.
            chap: Some(credentials.is_some()),
            secret: credentials.map(|credentials| credentials.secret.clone()),
        };

        self.api.send(&Method::POST, &format!("hosts?pool={pool}"), &new).map_err(|status| {
            // "Already exists" would mean that the volume is published.
            let code =
                if status.code() == Code::AlreadyExists { Code::FailedPrecondition } else { status.code() };
            Status::new(code, format!("cannot create host {name}: {}", status.message()))
        })
    }

    /// Changes a secret only while the host is idle, because a session reconnects with the secret of its first login.
    fn update_secret(&self, pool: &str, host: HostView, wanted: Credentials) -> CsiResult<ChapLogin> {
        let Credentials { secret, salt, group } = wanted;
        let current = host.groups.iter().find(|group| group.starts_with(GROUP_PREFIX)).cloned();
        if current == group {
            return Ok(ChapLogin { user: Some(host.name), salt });
        }

        if host.connected || !host.volumes.is_empty() {
            tracing::warn!(
                host = host.name,
                pool,
                "a node keeps its old CHAP secret until it is drained and rebooted"
            );

            // An earlier derived secret exists only in the node's iSCSI record.
            return Ok(ChapLogin { user: current.is_none().then_some(host.name), salt: None });
        }

        let update = HostUpdate {
            add_groups: Vec::from_iter(group),
            remove_groups: Vec::from_iter(current),
            secret: Some(secret),
            ..HostUpdate::default()
        };

        self.api.send::<HostView>(&Method::PATCH, &format!("hosts/{}?pool={pool}", host.name), &update)?;
        Ok(ChapLogin { user: Some(host.name), salt })
    }
}
