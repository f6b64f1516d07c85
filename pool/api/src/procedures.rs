//! Requests to the helper process that runs the commands' procedures for the daemon, and its replies.
//!
//! A procedure opens disks that the daemon may serve, and waits for the daemon, so it cannot run in the daemon's process.

mod images;
mod integrity;
mod invitations;
mod jobs;
mod remote;
mod requests;
mod shares;
mod site;
mod views;

use std::path::PathBuf;

pub use images::*;
pub use invitations::*;
pub use jobs::*;
use pool_catalog::Secret;
pub use requests::*;
use serde::{Deserialize, Serialize};
pub use shares::*;
pub use site::*;
pub use views::*;

pub use self::integrity::*;

/// The helper's arguments. It reads a [`HelperRequest`] from its standard input.
pub const HELPER_ARGUMENTS: [&str; 3] = ["pool", "helper", "--yes"];

/// The helper's input.
#[derive(Debug, Serialize, Deserialize)]
pub enum HelperRequest {
    /// Runs a confirmed procedure on this pool, and prints what the command prints.
    V1(String, Box<PoolProcedure>),
    /// Runs a task of the REST API. It accepts only the disks that their nodes list.
    V2(Box<Task>),
}

/// An authorized request to the REST API.
#[derive(Debug, Serialize, Deserialize)]
pub struct Task {
    /// What to do.
    pub action: TaskAction,
    /// How to do it.
    pub flags: TaskFlags,
    /// What the request expects of its mirror and of that mirror's volumes.
    #[serde(default)]
    pub preconditions: Vec<pool_catalog::api::Precondition>,
    /// The record that the helper completes.
    pub job: Job,
    /// The file in which the helper keeps that record current. Without one, it prints the final record.
    pub job_file: Option<PathBuf>,
}

/// The options that many commands have.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct TaskFlags {
    /// `--yes`.
    pub confirm: bool,
    /// `--dry-run`.
    pub dry_run: bool,
    /// `--ignore-checks`.
    pub ignore_checks: bool,
}

/// What a task does.
#[derive(Debug, Serialize, Deserialize)]
pub enum TaskAction {
    /// Acts on the pool with this name.
    Pool(String, PoolTask),
    /// Acts on the hosts of the site.
    Site(SiteTask),
    /// Returns a [`NodeList`].
    ListNodes,
    /// Returns the [`Node`] with this name.
    InspectNode(String),
    /// Returns an [`Invitation`].
    Invite(NewInvitation),
    /// Returns a [`ShareInvitation`] for each host that cannot be reached.
    InviteShareHosts(ShareHosts),
    /// Forgets a missing disk of this node.
    ForgetDisk(String, MissingDisk),
    /// Returns a [`DoctorReport`].
    Doctor,
    /// Returns each [`ImportablePool`].
    FindPools,
    /// Returns the [`AlertDestinations`].
    ListAlertDestinations,
    /// Adds a webhook on all nodes first.
    AddWebhook(Secret),
    /// Removes the destination with this ID from all nodes first.
    RemoveAlertDestination(String),
    /// Returns an [`AlertTest`].
    TestAlerts,
}

/// What a task does with a pool.
#[derive(Debug, Serialize, Deserialize)]
pub enum PoolTask {
    /// Sets up, repairs or deletes it.
    Procedure(Box<PoolProcedure>),
    /// Serves it from disks that already hold it.
    Import(PoolImport),
    /// Stops serving it.
    Export,
    /// Makes the cluster try again to start it.
    StartAgain,
    /// Returns each [`PoolDisk`].
    ListDisks,
    /// Scrubs it, and waits.
    Scrub,
    /// Turns its checksums on or off.
    SetIntegrity(IntegritySettings),
    /// Makes its damaged blocks readable.
    AcceptDamage,
    /// Acts on its mirror with this name.
    Mirror(String, MirrorTask),
    /// Starts to import a volume.
    ImportVolume(NewImport),
    /// Writes an image of its volume with this name.
    ExportVolume(String, NewImage),
    /// Acts on its share with this name.
    Share(String, ShareTask),
}

/// A subcommand of `plinth pool` that runs setup steps.
#[derive(Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant is the subcommand with its name")]
pub enum PoolProcedure {
    Create(NewPool),
    AddPeer(NewPeer),
    AddDisk(NewDisks),
    Grow,
    Move(PoolMove),
    ReplaceDisk(ReplacementDisk),
    RemoveDisk(OldDisk),
    ReplaceNode(ReplacementNode),
    Upgrade,
    AddAddress(NewAddress),
    RemoveAddress(OldAddress),
    Delete,
}

/// A subcommand of `plinth mirror`.
#[derive(Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant is the subcommand with its name")]
pub enum MirrorTask {
    Accept(MirrorDestination),
    Create(MirrorSource),
    Sync(MirrorSync),
    Test(MirrorTest),
    Promote(MirrorPromotion),
    Failback(MirrorLink),
    Delete,
}
