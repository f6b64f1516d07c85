//! The load balancer's part of `plinth restart --check`. Release 0.2 scheduled connections before the firewall and routing, so its
//! services may stop working in a later release.

use anyhow::Context as _;
use base::Root;
use control::{CallError, Failure};
use lvs_engine::api::{DataPathKind, op};
use lvs_engine::upgrade;
use lvs_model::Scheduling;
use serde::{Deserialize, Serialize};

use crate::chunked_reply::request_chunked;

const OBSTACLES_MAX: usize = 32;
const CONFIRMATION: &str = "the load balancer's upgrade is not confirmed: check the services above, and then run `plinth lvs path \
    --schedule after-firewall`; or use `--schedule before-firewall` to keep bypassing the firewall, except for firewall marks";

#[derive(Serialize, Deserialize)]
struct ReportedStatus {
    settings: ReportedSettings,
}

#[derive(Serialize, Deserialize)]
struct ReportedSettings {
    scheduling: Option<Scheduling>,
}

/// `lvs.status`, without defaults for the fields that a release does not send.
enum GetReportedStatus {}

impl control::Operation for GetReportedStatus {
    const NAME: &'static str = <op::Status as control::Operation>::NAME;
    type Request = ();
    type Reply = ReportedStatus;
}

/// Whether the running daemon has a load balancer, but not its `--schedule` setting.
pub(crate) fn predates_scheduling(root: &Root) -> Result<bool, CallError> {
    match tool::query::<GetReportedStatus>(root) {
        Err(CallError::Refused(failure)) if failure.kind == Failure::UNKNOWN_OP => Ok(false),
        status => Ok(status?.settings.scheduling.is_none()),
    }
}

/// Describes what may stop the running daemon's services after a restart with this release, each with a remedy.
pub fn restart_blockers(root: &Root) -> anyhow::Result<Vec<String>> {
    if !predates_scheduling(root)? || upgrade::choice(root)?.is_some() {
        return Ok(Vec::new());
    }

    let status = request_chunked::<op::Status, _>(root, &(), |status| &mut status.services)?;
    if status.services.is_empty() || status.settings.kind == DataPathKind::Kernel {
        return Ok(Vec::new());
    }

    let services: Vec<_> = status.services.iter().map(|report| report.service.key).collect();
    let vrrp_addresses: Vec<_> = status.routers.into_iter().flat_map(|router| router.addresses).collect();
    let mut blockers = upgrade::obstacles(&services, &vrrp_addresses)
        .context("cannot inspect the load balancer's firewall")?;

    let omitted = blockers.len().saturating_sub(OBSTACLES_MAX);
    if omitted > 0 {
        blockers.truncate(OBSTACLES_MAX);
        blockers.push(format!("and {omitted} more for other virtual services"));
    }
    if !blockers.is_empty() {
        blockers.push(CONFIRMATION.to_owned());
    }
    Ok(blockers)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use control::{ControlHandler, ControlServer, PeerCredentials};
    use serde_json::{Value, json};

    use super::*;

    struct MockDaemon(Value);

    impl ControlHandler for MockDaemon {
        fn handle(
            &self,
            _: PeerCredentials,
            _: &str,
            _: Value,
            progress: &mut dyn FnMut(Value),
        ) -> Result<Value, Failure> {
            progress(json!([]));
            Ok(self.0.clone())
        }
    }

    #[test]
    fn old_daemon_is_recognized_by_its_status() {
        for is_old in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let root = Root::new(dir.path());
            let mut status = json!(lvs_engine::api::DirectorStatus::default());
            if is_old {
                status["settings"].as_object_mut().unwrap().remove("scheduling");
            }
            let _server =
                ControlServer::bind(&root.join(control::SOCKET), Arc::new(MockDaemon(status))).unwrap();

            assert_eq!(predates_scheduling(&root).unwrap(), is_old);
            assert!(restart_blockers(&root).unwrap().is_empty());
        }
    }
}
