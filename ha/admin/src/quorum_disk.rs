//! Inspects and formats quorum disks.
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use base::NodeId;
use ha_conf::qdisk::{Header, LABEL_BYTES_MAX, SLOTS, SlotLiveness, SlotState, StatusBlock, slot_liveness};
use ha_engine::cluster::QuorumDevice;
use tool::{POLL_INTERVAL, time};

/// The disk counts as in use if a running node wrote its slot at most this long ago.
const IN_USE_SLOT_AGE_MAX: Duration = Duration::from_secs(60);

/// How long to watch a slot with an older timestamp for updates, in case the writer's clock differs from this host's.
const SLOT_WATCH_TIME: Duration = Duration::from_secs(3);

/// The nodes that have a slot.
pub fn nodes() -> impl Iterator<Item = NodeId> {
    (1..=SLOTS as u32).map(NodeId)
}

/// An open device that is, or will become, a quorum disk.
pub struct OpenQuorumDisk(pub QuorumDevice);

impl OpenQuorumDisk {
    /// Opens a disk. Opening it for writing is exclusive.
    pub fn open(path: &Path, write: bool) -> Result<OpenQuorumDisk> {
        Ok(OpenQuorumDisk(QuorumDevice::open(path, write, write)?))
    }

    /// Reads each node's status block. An unreadable slot yields `None`.
    pub fn slots(&self) -> Vec<Option<StatusBlock>> {
        let slot = |node| {
            let offset = self.0.layout.slot(node)?;
            let bytes = self.0.layout.sector();
            let block = self.0.read(offset, bytes).ok()?;
            StatusBlock::decode(node, &block).ok()
        };
        nodes().map(slot).collect()
    }

    /// Returns a node that is currently using the disk, if there is one.
    fn active_node(&self) -> Option<NodeId> {
        let is_running = |s: &StatusBlock| {
            matches!(s.state, SlotState::Initializing | SlotState::Running | SlotState::Master)
        };
        let before = self.slots();
        let now = time::now();
        let is_fresh =
            |s: &&StatusBlock| is_running(s) && now.abs_diff(s.written_s) <= IN_USE_SLOT_AGE_MAX.as_secs();
        if let Some(status) = before.iter().flatten().find(is_fresh) {
            return Some(status.node);
        }
        if !before.iter().flatten().any(is_running) {
            return None;
        }

        let started = Instant::now();
        while started.elapsed() < SLOT_WATCH_TIME {
            std::thread::sleep(POLL_INTERVAL);
            for (old, new) in before.iter().zip(self.slots()) {
                if let (Some(old), Some(new)) = (old, new)
                    && slot_liveness(Some(old), &Ok(new.clone())) != SlotLiveness::NoHeartbeat
                {
                    return Some(new.node);
                }
            }
        }

        None
    }

    /// Opens a disk, and checks that it can be formatted with `label`.
    pub fn open_to_format(path: &Path, label: &str) -> Result<OpenQuorumDisk> {
        let device_name = path.display();
        if label.is_empty() || label.len() > LABEL_BYTES_MAX || label.chars().any(char::is_control) {
            bail!("invalid label: expected 1 to {LABEL_BYTES_MAX} bytes and no control characters");
        }

        let disk = OpenQuorumDisk::open(path, true)?;
        let size = disk.0.blocks.geometry().size_bytes;
        if size < disk.0.layout.bytes() {
            bail!(
                "{device_name} is too small: it has {size} bytes, but a quorum disk needs {}",
                disk.0.layout.bytes()
            );
        }

        if let Ok(header) = disk.0.header()
            && let Some(node) = disk.active_node()
        {
            bail!(
                "{device_name} is in use as quorum disk '{}' of a running cluster: node {node} is writing to it",
                header.label
            );
        }

        Ok(disk)
    }

    /// Writes the slots, and then the header.
    pub fn format(&self, label: &str, on_slot: &mut dyn FnMut(NodeId)) -> Result<()> {
        let created_s = time::now();
        let host = crate::names::host_name();

        self.0.write(self.0.layout.header(), &vec![0; self.0.layout.sector()])?;
        for node in nodes() {
            on_slot(node);
            let offset = self
                .0
                .layout
                .slot(node)
                .with_context(|| format!("node {node} has no slot on the quorum disk"))?;

            self.0.write(offset, &StatusBlock::unused(node, created_s).encode(self.0.layout))?;
        }
        let header = Header { label: label.to_owned(), host, created_s, sector: Some(self.0.sector) };
        self.0.write(self.0.layout.header(), &header.encode(self.0.layout))?;
        Ok(())
    }
}
