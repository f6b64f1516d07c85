//! The agent's parameters, scores and drbd.conf access, for a node daemon that runs the agent in-process.

pub mod parameters;
pub mod score;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::anyhow;
use base::Root;
use replicator_formats::conf::VolumeSection;
use tool::Terminal;
use tool::ocf::{OcfCode, OcfError};

use self::parameters::AgentParameters;
use self::score::{PromotionScore, score};
use crate::api::ResourceStatus;
use crate::local::config_files::NODE_VARIABLE;
use crate::local::resources::{local_host_sections, read_files};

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

    /// The path of its drbd.conf.
    pub fn file(&self) -> String {
        self.root.join(&self.params.file).to_string_lossy().into_owned()
    }

    /// This host's volumes in drbd.conf.
    ///
    /// # Errors
    /// The file is invalid, or does not have the resource for this host.
    pub fn volumes(&self) -> anyhow::Result<Vec<VolumeSection>> {
        let parsed = read_files(&self.root, &[self.file()]).map_err(|all| anyhow!(all.join("; ")))?;
        let sections = local_host_sections(
            &self.root,
            parsed.configuration,
            self.variables.get(NODE_VARIABLE).cloned(),
        )?;

        let found = sections.into_iter().find(|(name, _)| name == self.name());
        found
            .map(|(_, host)| host.volumes)
            .ok_or_else(|| anyhow!("{} has no resource {} for this host", self.params.file, self.name()))
    }
}

/// Makes `link` a symbolic link to `path`. An existing kernel device node is not replaced.
///
/// # Errors
/// A file system operation failed.
pub fn link_to(link: &Path, path: &Path) -> std::io::Result<()> {
    if link == path {
        return Ok(());
    }

    link.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    if link.is_symlink() {
        std::fs::remove_file(link)?;
    }

    std::os::unix::fs::symlink(path, link)
}
