//! The description of a service on a replicated disk.
use anyhow::{Result, anyhow, bail};
use ha_conf::draft::Element;
use ha_conf::rm::Resource;

use crate::cluster::quoting::{check_disk_path, is_safe};
use crate::cluster::service::ServiceSpec;
use crate::cluster::steps::Step;

/// What a service serves from its replica: one LUN, or a pool.
pub trait Workload {
    /// The resources that serve `device`.
    fn resources(&self, service: &ServiceSpec, device: &str) -> Vec<Element>;

    /// Checks that an existing service with these resources is of this kind, and has these settings.
    fn check_existing(&self, name: &str, resources: &[Resource]) -> Result<()>;

    /// Checks the size of a new disk.
    fn check_size(&self, _bytes: u64) -> Result<()> {
        Ok(())
    }

    /// The step that formats a new replica. A formatted replica needs no initial sync, because no block is read before it is written.
    fn format(&self, _name: &str, _device: &str) -> Option<Step> {
        None
    }

    /// Whether the replica gets checksums. A pool turns on its own.
    fn needs_checksums(&self) -> bool {
        false
    }

    /// Whether clients can read blocks that they have not written.
    fn exposes_unwritten_blocks(&self) -> bool {
        false
    }

    /// Checks the target name that the operator has chosen for a service without data, against those of earlier pools.
    fn check_earlier_targets(&self, _chosen: &str, _earlier: &[&String]) -> Result<()> {
        Ok(())
    }

    /// The options that errors suggest.
    fn advice(&self) -> Advice;
}

/// How the operator resolves a conflict.
pub struct Advice {
    /// The name is taken.
    pub rename: &'static str,
    /// This host's disk has data.
    pub local_data: &'static str,
    /// The peer has data that would overwrite the data to keep.
    pub peer_data: &'static str,
}

/// What happens to the data on this host's disk.
#[derive(Clone, Default)]
pub enum LocalData {
    /// There is none, or it is discarded.
    #[default]
    Discard,
    /// It is copied to the peer.
    Keep,
    /// The same, but the daemon serves it until this step. The end of the disk is known to be free.
    Served(Box<Step>),
    /// The same, but the step has run. Repeating it checks that the disk still has the data.
    Released(Box<Step>),
}

impl LocalData {
    /// Whether the data is copied to the peer.
    pub fn is_kept(&self) -> bool {
        !matches!(self, LocalData::Discard)
    }
}

/// A service on this host and a peer.
#[derive(Clone, Default)]
pub struct ReplicatedSpec {
    /// The service. A new cluster gets its name.
    pub service: ServiceSpec,
    /// The other node.
    pub peer: String,
    /// This host's disk.
    pub disk: String,
    /// The peer's disk, if its path differs.
    pub peer_disk: Option<String>,
    /// This host's and the peer's disk for each further volume.
    pub more_disks: Vec<[String; 2]>,
    /// Whether `peer_disk` may take the place of another disk in an existing resource.
    pub replaces_peer_disk: bool,
    /// The witness.
    pub witness: Option<String>,
    /// The quorum disk.
    pub quorum_disk: Option<String>,
    /// The token timeout of a new cluster.
    pub token_ms: u32,
    /// What happens to the data on `disk`.
    pub data: LocalData,
    /// Whether other data may be destroyed.
    pub overwrite: bool,
}

impl ReplicatedSpec {
    /// The disks of this host and of the peer, for each volume.
    pub(crate) fn disks(&self) -> Vec<[&str; 2]> {
        let first: [&str; 2] = [&self.disk, self.peer_disk.as_ref().unwrap_or(&self.disk)];

        [first]
            .into_iter()
            .chain(self.more_disks.iter().map(|pair| pair.each_ref().map(String::as_str)))
            .collect()
    }

    /// Validates the options, so that they can be inserted into files and commands without escaping.
    pub fn check(&self) -> anyhow::Result<()> {
        let name = &self.service.name;
        if !is_safe(name, "-")
            || name.len() > ha_conf::NAME_BYTES_MAX
            || !name.starts_with(|c: char| c.is_ascii_alphabetic())
        {
            bail!(
                "invalid --name {name}: expected a letter followed by letters, digits and '-', at most {} characters in total",
                ha_conf::NAME_BYTES_MAX
            );
        }
        if let Some(host) =
            [Some(&self.peer), self.witness.as_ref()].into_iter().flatten().find(|h| !is_safe(h, ".-_:"))
        {
            bail!("invalid host {host}: expected a host name or an address");
        }
        if self.witness.as_ref() == Some(&self.peer) {
            bail!("the witness must be a third host");
        }
        let disks = [Some(&self.disk), self.peer_disk.as_ref(), self.quorum_disk.as_ref()];
        for disk in disks.into_iter().flatten().chain(self.more_disks.iter().flatten()) {
            check_disk_path(disk)?;
        }
        for side in 0..2 {
            let paths = Vec::from_iter(self.disks().into_iter().map(|pair| pair[side]));
            if let Some(index) = (0..paths.len()).find(|index| paths[..*index].contains(&paths[*index])) {
                bail!("the disk {} is given twice", paths[index]);
            }
        }
        if self.quorum_disk.is_some() && disks[..2].contains(&self.quorum_disk.as_ref()) {
            bail!("the quorum disk must be different from the replicated disk");
        }

        if let Some((_, duplicate)) = (0..)
            .zip(&self.service.addresses)
            .find(|(at, a)| self.service.addresses[..*at].iter().any(|b| b.ip == a.ip))
        {
            bail!("--address {} is given twice", duplicate.ip);
        }
        target_config::check_target_name(&self.service.iqn())
            .map_err(|refusal| anyhow!("--iqn: {}", refusal.detail))
    }
}
