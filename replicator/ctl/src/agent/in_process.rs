//! The agent's parameters, scores and drbd.conf access, for a node daemon that runs the agent in-process.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::anyhow;
use base::Root;
use replicator_engine::api::ResourceStatus;
use tool::Terminal;
use tool::ocf::{OcfCode, OcfError};

pub use super::actions::link_to;
use super::actions::run_drbdadm_captured;
use super::parameters::AgentParameters;
pub use super::score::PromotionScore;
use super::score::score;

/// A replicated resource as configured in a service.
pub struct ServiceReplica {
    params: AgentParameters,
    root: Root,
    variables: BTreeMap<String, String>,
}

impl ServiceReplica {
    /// Reads the parameters from the environment that the external agent would get for `action`.
    ///
    /// # Errors
    /// A parameter is invalid.
    pub fn read(
        root: &Root,
        action: &str,
        mut variables: BTreeMap<String, String>,
    ) -> Result<ServiceReplica, OcfError> {
        // The cluster notifies the replicator directly about the peer.
        variables.insert("OCF_RESKEY_ignore_missing_notifications".into(), "true".into());
        let mut read = None;
        let (_, _, error_output) = Terminal::capture(root, "", |t| {
            t.variables.clone_from(&variables);
            read = Some(AgentParameters::read(action, t));
            0
        });
        let error_output = OcfError(OcfCode::Configured, error_output);
        match read {
            Some(Ok(params)) if error_output.1.is_empty() || action != "start" => {
                Ok(ServiceReplica { params, root: root.clone(), variables })
            }
            Some(Err(failed)) => Err(failed),
            _ => Err(error_output),
        }
    }

    /// Its name in drbd.conf.
    pub fn name(&self) -> &str {
        &self.params.resource
    }

    /// Whether its devices are attached as kernel block devices while it is promoted.
    pub fn attaches(&self) -> bool {
        self.params.attaches
    }

    /// The maximum number of promoted nodes.
    pub fn primaries_max(&self) -> u32 {
        self.params.primaries_max
    }

    /// How long a start waits for the peer.
    pub fn peer_wait_timeout(&self) -> Duration {
        Duration::from_secs(self.params.wait_seconds.unwrap_or(0).into())
    }

    /// The promotion score.
    pub fn score(&self, resource: &ResourceStatus) -> PromotionScore {
        score(resource, self.params.scores)
    }

    /// The device names from drbd.conf.
    ///
    /// # Errors
    /// The resource is not in drbd.conf.
    pub fn devices(&self) -> anyhow::Result<Vec<String>> {
        Ok(self.adm("sh-dev")?.lines().map(str::to_owned).collect())
    }

    /// Adjusts the resource to match drbd.conf, from any state.
    ///
    /// # Errors
    /// drbdadm's error message.
    pub fn adjust(&self) -> anyhow::Result<()> {
        self.adm("adjust").map(drop)
    }

    fn adm(&self, command: &str) -> anyhow::Result<String> {
        let (mut output, file) = (String::new(), self.root.join(&self.params.file));
        let (code, ..) = Terminal::capture(&self.root, "", |t| {
            t.variables.clone_from(&self.variables);
            let code;
            (code, output) = run_drbdadm_captured(
                &["drbdadm", "-c", &file.to_string_lossy(), command, &self.params.resource],
                t,
            );
            code
        });
        if code == 0 {
            Ok(output)
        } else {
            Err(anyhow!(output.lines().last().unwrap_or_default().to_owned()))
        }
    }
}
