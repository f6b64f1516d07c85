//! The requests that a storage node sends to a share's hosts. Each can be repeated.

mod disk;
mod facts;
mod fencing;
mod file_system;
mod mounts;

use anyhow::Result;
use base::Root;
use ha_admin::channel::grants;
use ha_admin::files::{self, Installation};
use ha_admin::known_hosts::AccessKey;
use ha_admin::protocol::HostRequest;
use ha_admin::{daemon, units};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tool::Terminal;

pub use self::disk::Connection;
pub use self::facts::{ClientFacts, Inspection, MountCheck};
pub use self::mounts::{Placement, describe_failure, is_mounted_on};
use crate::layout::Layout;

/// A request to a share's host. It does not implement `Debug`, because some contain keys.
#[derive(Clone, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum ClientRequest {
    /// Replies with the host's facts.
    InspectClient(Inspection),
    /// Exchanges the key with the ID `old` for `new`. Replies whether the host had either.
    ReplaceGrant { old: String, new: AccessKey },
    /// Writes the files of a cluster, with the key that lets its nodes command each other.
    InstallClient { installation: Installation, admin_key: Option<Vec<u8>> },
    /// Joins the cluster, now and at boot.
    StartClient,
    /// Replies with the cluster's status once it has quorum and these members.
    AwaitMembers(Vec<String>),
    /// Logs in to a pool, now and at boot, and finds a disk. Replies with warnings.
    ConnectDisk(Connection),
    /// Replies with the number of disks that the host has imported.
    CountDisks,
    /// Makes the sessions to this target drop the disks that were unmapped.
    RescanTarget(String),
    /// Fails unless this host can fence every node.
    DrillFences,
    /// Fences this node, and waits until it has rejoined.
    TestFence(String),
    /// Creates the volume group and the file system.
    FormatShare { layout: Layout, lock_table: String, journals: u32 },
    /// Gives a copy of a share its own volume group and lock table.
    ImportShare { layout: Layout, lock_table: String },
    /// Extends the volume and the mounted file system to the size of the disk.
    GrowShare(Layout),
    /// Gives the mounted file system at least this many journals.
    AddJournals(Layout, usize),
    /// Writes this host's changes to the disk.
    SyncShare(Layout),
    /// Stops the writes of all hosts for a few seconds.
    FreezeShare(Layout),
    /// Ends the freeze. Replies whether it has lasted until now.
    ThawShare(Layout),
    /// Waits until the cluster has mounted and unmounted a share.
    AwaitMounts(Placement),
}

impl ClientRequest {
    fn run(self, t: &Terminal<'_>) -> Result<Value> {
        let root = &t.root;

        match self {
            ClientRequest::InspectClient(inspection) => return Ok(json!(facts::gather(root, inspection)?)),
            ClientRequest::ReplaceGrant { old, new } => return Ok(json!(grants::replace(root, &old, &new)?)),
            ClientRequest::AwaitMembers(names) => return Ok(json!(fencing::await_members(root, &names)?)),
            ClientRequest::ConnectDisk(connection) => return Ok(json!(disk::connect(t, connection)?)),
            ClientRequest::CountDisks => return Ok(json!(disk::count(root)?)),
            ClientRequest::ThawShare(layout) => {
                return Ok(json!(gfs2_cli::admin::thaw(t, &layout.device())?));
            }
            ClientRequest::InstallClient { installation, admin_key } => {
                files::install(root, &installation)?;
                admin_key.map_or(Ok(()), |key| files::write_admin_key(root, &key))?;
            }
            ClientRequest::StartClient => start(root)?,
            ClientRequest::RescanTarget(target) => disk::rescan(root, &target)?,
            ClientRequest::DrillFences => fencing::drill(root)?,
            ClientRequest::TestFence(victim) => fencing::test(root, &victim)?,
            ClientRequest::FormatShare { layout, lock_table, journals } => {
                file_system::format(t, &layout, &lock_table, journals)?;
            }
            ClientRequest::ImportShare { layout, lock_table } => {
                file_system::import(t, &layout, &lock_table)?;
            }
            ClientRequest::GrowShare(layout) => file_system::grow(t, &layout)?,
            ClientRequest::AddJournals(layout, count) => {
                gfs2_cli::admin::ensure_journals(t, &layout.device(), count)?;
            }
            ClientRequest::SyncShare(layout) => gfs2_cli::admin::sync(t, &layout.device())?,
            ClientRequest::FreezeShare(layout) => gfs2_cli::admin::freeze_briefly(t, &layout.device())?,
            ClientRequest::AwaitMounts(placement) => mounts::await_placement(root, &placement)?,
        }
        Ok(Value::Null)
    }
}

fn start(root: &Root) -> Result<()> {
    units::enable_at_boot(root)?;
    if daemon::cluster(root)?.is_none() {
        daemon::join(root)?;
        units::start_cluster_units(root)?;
    }

    if files::is_channel_enabled(root) {
        files::open_channel(root)?;
    }
    Ok(())
}

impl HostRequest for ClientRequest {
    fn perform(self, root: &Root) -> ha_admin::error::Result<Value> {
        let t = Terminal {
            input: &mut std::io::empty(),
            out: &mut std::io::sink(),
            is_stdout: false,
            err: &mut std::io::sink(),
            root: root.clone(),
            variables: tool::variables(),
        };

        self.run(&t).map_err(|error| format!("{error:#}").into())
    }
}
