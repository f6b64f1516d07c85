//! The host information that a configuration change may query.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;

use base::Root;
use ha_admin::error::is_not_in_cluster;
use ha_cluster::node::api::ClusterStatus;
use ha_conf::AgentProbe;
use ha_engine::agents::OcfMetadata;
use ha_engine::cluster::operations::GetClusterStatus;
use ha_engine::services::operations::GetStatus;
use ha_services::manager::api::ManagerStatus;
use runtime::control::CallError;

use crate::error::{Result, refuse};

#[derive(Clone, Debug, thiserror::Error)]
pub enum AgentMetadataError {
    /// The reason that the agent catalog gave. It is text so that it can be cached.
    #[error("{0}")]
    Unavailable(String),
    #[error("the agent was not queried")]
    NotQueried,
}

pub trait HostInfo {
    fn agent(&self, name: &str) -> Result<OcfMetadata, AgentMetadataError>;
    /// Lists all resource agents by their full names.
    fn agents(&self) -> Vec<String>;
    /// Whether a resource agent is a program or a unit, as opposed to being only built in.
    fn is_installed(&self, _name: &str) -> bool {
        true
    }
    fn fence_agent(&self, name: &str) -> AgentProbe;
    /// Returns the status of the services, or `None` if no running cluster uses the configuration being changed.
    fn status(&self) -> Result<Option<ManagerStatus>, CallError>;
    /// This node's name in the running cluster, if that cluster uses the configuration being changed.
    fn local_node(&self) -> Option<String>;
    /// Reads a file that the command line names.
    fn read(&self, path: &str) -> Result<String>;
    /// The current time, in seconds since 1970.
    fn now(&self) -> u64;
}

pub struct LocalHost {
    root: Root,
    is_live: bool,
    /// Results are cached, because a change may have to be retried.
    agents: RefCell<BTreeMap<String, Result<OcfMetadata, AgentMetadataError>>>,
    files: RefCell<BTreeMap<String, Result<String>>>,
}

impl LocalHost {
    pub fn new(root: &Root, is_live: bool) -> LocalHost {
        LocalHost { root: root.clone(), is_live, agents: RefCell::default(), files: RefCell::default() }
    }
}

impl HostInfo for LocalHost {
    fn agent(&self, name: &str) -> Result<OcfMetadata, AgentMetadataError> {
        let mut cache = self.agents.borrow_mut();
        cache
            .entry(name.into())
            .or_insert_with(|| {
                ha_engine::agents::describe(&self.root, name)
                    .map_err(|error| AgentMetadataError::Unavailable(format!("{error:#}")))
            })
            .clone()
    }

    fn agents(&self) -> Vec<String> {
        let of = |standard: &str, provider: Option<&str>| {
            let prefix = provider
                .map_or_else(|| standard.to_owned(), |provider_name| format!("{standard}:{provider_name}"));
            ha_engine::agents::list(&self.root, standard, provider)
                .into_iter()
                .map(move |name| format!("{prefix}:{name}"))
        };

        let mut all: Vec<String> =
            ha_engine::agents::providers(&self.root).iter().flat_map(|p| of("ocf", Some(p))).collect();
        all.extend(ha_engine::agents::standards().iter().filter(|s| **s != "ocf").flat_map(|s| of(s, None)));
        all
    }

    fn is_installed(&self, name: &str) -> bool {
        ha_engine::agents::is_installed(&self.root, name)
    }

    fn fence_agent(&self, name: &str) -> AgentProbe {
        // Without this check, the query would run an arbitrary program.
        match name.rsplit('/').next().is_some_and(|file| file.starts_with("fence_")) {
            true => ha_engine::cluster::describe_agent(name),
            false => AgentProbe::Missing("fence agent names must start with fence_".into()),
        }
    }

    fn status(&self) -> Result<Option<ManagerStatus>, CallError> {
        if !self.is_live {
            return Ok(None);
        }
        match tool::request::<GetStatus>(&self.root, &(), tool::SHORT_REQUEST_TIMEOUT) {
            Err(e) if is_not_in_cluster(&e) => Ok(None),
            other => other.map(Some),
        }
    }

    fn local_node(&self) -> Option<String> {
        let cluster: ClusterStatus = self.is_live.then(|| {
            tool::request::<GetClusterStatus>(&self.root, &(), tool::SHORT_REQUEST_TIMEOUT).ok()
        })??;
        cluster.nodes.into_iter().find(|node| node.id == cluster.me).map(|node| node.name)
    }

    fn read(&self, path: &str) -> Result<String> {
        let mut cache = self.files.borrow_mut();
        let file = if path == "-" { "/dev/stdin" } else { path };
        cache
            .entry(path.into())
            .or_insert_with(|| {
                ha_admin::conf_file::read(Path::new(file)).map_err(|error| format!("{error:#}").into())
            })
            .clone()
    }

    fn now(&self) -> u64 {
        tool::time::now()
    }
}

/// A mock host: every agent exists and accepts any parameters, nothing runs, and all files have the same contents.
#[cfg(feature = "fuzzing")]
pub struct MockHost<'a> {
    pub file: &'a str,
}

#[cfg(feature = "fuzzing")]
impl HostInfo for MockHost<'_> {
    fn agent(&self, name: &str) -> Result<OcfMetadata, AgentMetadataError> {
        Ok(OcfMetadata { name: name.into(), ..OcfMetadata::default() })
    }

    fn agents(&self) -> Vec<String> {
        Vec::new()
    }

    fn fence_agent(&self, _: &str) -> AgentProbe {
        AgentProbe::NoMetadata
    }

    fn status(&self) -> Result<Option<ManagerStatus>, CallError> {
        Ok(None)
    }

    fn local_node(&self) -> Option<String> {
        None
    }

    fn read(&self, _: &str) -> Result<String> {
        Ok(self.file.into())
    }

    fn now(&self) -> u64 {
        0
    }
}

/// A host that provides only the metadata of fence agents. Nothing is known about resource agents.
pub struct FenceAgentsOnly<'a>(pub &'a dyn Fn(&str) -> AgentProbe);

impl HostInfo for FenceAgentsOnly<'_> {
    fn agent(&self, _: &str) -> Result<OcfMetadata, AgentMetadataError> {
        Err(AgentMetadataError::NotQueried)
    }

    fn agents(&self) -> Vec<String> {
        Vec::new()
    }

    fn fence_agent(&self, name: &str) -> AgentProbe {
        self.0(name)
    }

    fn status(&self) -> Result<Option<ManagerStatus>, CallError> {
        Ok(None)
    }

    fn local_node(&self) -> Option<String> {
        None
    }

    fn read(&self, path: &str) -> Result<String> {
        refuse(format!("cannot read {path}: files are not available in this mode"))
    }

    fn now(&self) -> u64 {
        0
    }
}
