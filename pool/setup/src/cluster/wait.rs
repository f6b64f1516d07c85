//! Verifies that the steps of a procedure have taken effect.
use std::time::Duration;

use anyhow::anyhow;
use base::{Root, shell_command};
use ha_engine::cluster::operations::GetClusterStatus;
use ha_engine::services::operations::GetStatus;
use ha_services::manager::api::{self, ServiceState};
use replicator_engine::api::op::View;
use replicator_formats::wire::ConnectionState;
use runtime::control::CallError;
use target_engine::operations::ListUnits;

/// How long to wait for the cluster to reach a state.
const CLUSTER_WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// Why an awaited state has not been reached.
enum NotReady {
    /// Further waiting could help.
    Pending(anyhow::Error),
    Failed(anyhow::Error),
}

impl From<CallError> for NotReady {
    fn from(e: CallError) -> NotReady {
        NotReady::Pending(anyhow!("{e}"))
    }
}

/// Polls `check` until it succeeds, fails or times out.
fn wait_until(check: impl Fn() -> Result<(), NotReady>) -> anyhow::Result<()> {
    tool::retry(Some(CLUSTER_WAIT_TIMEOUT), || match check() {
        Ok(()) => Ok(Ok(())),
        Err(NotReady::Failed(error)) => Ok(Err(error)),
        Err(NotReady::Pending(error)) => Err(error),
    })?
}

/// Checks that the target accepts logins. A running target defers logins until it knows the reservations of its LUNs.
fn check_accepts_logins(root: &Root) -> Result<(), NotReady> {
    match tool::request::<ListUnits>(root, &(), tool::LONG_REQUEST_TIMEOUT)?.unknown {
        Some(reason) => {
            Err(NotReady::Pending(anyhow!("the target is running, but does not accept logins yet: {reason}")))
        }
        None => Ok(()),
    }
}

fn check_service_running(root: &Root, service: &str) -> Result<(), NotReady> {
    let status: api::ManagerStatus = tool::request::<GetStatus>(root, &(), tool::SHORT_REQUEST_TIMEOUT)?;
    let state = status.services.iter().find(|s| s.name == service).map(|s| s.state);
    let last_failure =
        status.failures.iter().rfind(|failure| failure.resource.starts_with(&format!("{service}-")));
    let not_running = || {
        anyhow!("{service} is not running; see `{}`", shell_command!("plinth service explain {}", service))
    };

    match last_failure.filter(|_| status.settled) {
        _ if !status.settled => Err(NotReady::Pending(anyhow!(
            "{service} is still in transition; see `{}`",
            shell_command!("plinth service explain {}", service)
        ))),
        Some(f) if !status.instances.iter().any(|instance| instance.resource == f.resource) => {
            Err(NotReady::Failed(anyhow!(
                "{} failed on {}: {}; run `pcs resource cleanup` to retry",
                f.resource,
                f.node,
                f.reason
            )))
        }
        _ if state == Some(ServiceState::Started) => check_accepts_logins(root),
        _ if state == Some(ServiceState::Disabled) => Err(NotReady::Failed(not_running())),
        _ => Err(NotReady::Pending(not_running())),
    }
}

pub fn for_service(root: &Root, service: &str) -> anyhow::Result<()> {
    wait_until(|| check_service_running(root, service))
}

pub fn for_quorum(root: &Root) -> anyhow::Result<()> {
    wait_until(|| match tool::query::<GetClusterStatus>(root)?.quorum {
        quorum if quorum.quorate => Ok(()),
        quorum => Err(NotReady::Pending(anyhow!(
            "the cluster has no quorum: {}; run `plinth doctor`",
            quorum.reason
        ))),
    })
}

pub fn for_peer(root: &Root, name: &str) -> anyhow::Result<()> {
    wait_until(|| {
        let resource = tool::query::<View>(root)?.into_iter().find(|resource| resource.name == name);
        let state =
            resource.and_then(|resource| resource.volumes.iter().map(|volume| volume.state.connection).min());

        if state >= Some(ConnectionState::Connected) {
            return Ok(());
        }
        Err(NotReady::Pending(anyhow!(
            "replica {name} has not connected; run `plinth doctor` and `{}`",
            shell_command!("plinth replica explain {}", name)
        )))
    })
}
