//! The hosts that the controller creates for nodes, and their CHAP secrets.

use base::shell_command;
use pool_api::rest::Method;
use pool_catalog::api::{HostUpdate, HostView, NewHost};
use pool_catalog::{Secret, Transport};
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
    is_default: bool,
}

impl Credentials {
    fn derive((host, initiator): (&str, &str), shared_secret: &str, key: Option<ChapKey>) -> Credentials {
        // The shared secret does not have the form that NVMe needs, so such a host's secret is always derived.
        let is_nvme = Transport::of(initiator) == Transport::Nvme;
        let key = key.or_else(|| is_nvme.then(|| ChapKey::from_secret(shared_secret)));
        let salt = key.as_ref().map(|key| key.salt(host));

        let secret = match salt.as_deref() {
            Some(salt) if is_nvme => chap::node_key(shared_secret, salt).reveal(),
            salt => chap::node_secret(shared_secret, salt),
        };

        Credentials {
            secret: Secret(secret),
            salt,
            group: key.map(|key| key.group(shared_secret)),
            is_default: false,
        }
    }
}

fn chap_group(host: &HostView) -> Option<&String> {
    host.groups.iter().find(|group| group.starts_with(GROUP_PREFIX))
}

impl Controller {
    fn chap_key(&self) -> CsiResult<Option<ChapKey>> {
        let key = self.chap_key_file.as_deref().map(ChapKey::read).transpose();
        key.map_err(|error| Status::failed_precondition(format!("{error:#}")))
    }

    /// The credentials for a StorageClass without a secret. `None` leaves an existing host as it is, and creates one without CHAP.
    fn default_credentials(
        &self,
        (name, initiator): (&str, &str),
        host: Option<&HostView>,
    ) -> CsiResult<Option<Credentials>> {
        // A host outside these groups has no secret, or one that only its node knows.
        if host.map_or(self.allows_no_chap, |host| !host.chap || chap_group(host).is_none()) {
            return Ok(None);
        }

        match self.default_secret.read()? {
            Some(secret) => {
                let key = self.chap_key()?.unwrap_or_else(|| ChapKey::from_secret(&secret));
                Ok(Some(Credentials {
                    is_default: true,
                    ..Credentials::derive((name, initiator), &secret, Some(key))
                }))
            }
            None if host.is_some() => Ok(None),
            None => Err(Status::failed_precondition(format!(
                "cannot create host {name}: neither the StorageClass nor the driver's --chap-secret-file has a CHAP secret; \
                 create the Secret plinth-chap, or start the controller with --no-chap"
            ))),
        }
    }

    /// Creates a node's host if necessary, and returns how the node logs in.
    pub fn register_host(
        &self,
        pool: &str,
        (name, initiator): (&str, &str),
        shared_secret: Option<&str>,
    ) -> CsiResult<ChapLogin> {
        let host: Option<HostView> = found(self.api.get(&format!("hosts/{name}?pool={pool}")))?;
        let credentials = match shared_secret {
            Some(secret) => Some(Credentials::derive((name, initiator), secret, self.chap_key()?)),
            None => self.default_credentials((name, initiator), host.as_ref())?,
        };
        let host = match host {
            Some(host) => host,
            None => self.create_host(pool, (name, initiator), credentials.as_ref())?,
        };

        let problem = match credentials {
            _ if !host.initiators.contains(initiator) => {
                format!("does not have the node's initiator {initiator}")
            }
            // The host had a secret, so the administrator has removed it, as a kernel without DH-HMAC-CHAP requires.
            Some(_) if !host.chap && host.transport == Transport::Nvme && chap_group(&host).is_some() => {
                return Ok(ChapLogin::default());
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
        let Credentials { secret, salt, group, is_default } = wanted;
        let login = ChapLogin { user: Some(host.name.clone()), salt, uses_default_secret: is_default };
        let current = chap_group(&host).cloned();
        if current == group {
            return Ok(login);
        }

        if host.connected || !host.volumes.is_empty() {
            tracing::warn!(
                host = host.name,
                pool,
                "a node keeps its old CHAP secret until it is drained and rebooted"
            );

            // An earlier derived secret exists only on the node.
            let has_shared_secret = current.is_none() && host.transport == Transport::Iscsi;
            return Ok(ChapLogin { user: has_shared_secret.then_some(host.name), ..ChapLogin::default() });
        }

        let update = HostUpdate {
            add_groups: Vec::from_iter(group),
            remove_groups: Vec::from_iter(current),
            secret: Some(secret),
            ..HostUpdate::default()
        };

        self.api.send::<HostView>(&Method::PATCH, &format!("hosts/{}?pool={pool}", host.name), &update)?;
        Ok(login)
    }
}
