//! The API's operations on nodes, pools, disks, scrubs, mirrors, alerts and jobs.

use pool_api::procedures::{
    AcceptedMirror, AlertDestinations, AlertTest, DoctorReport, ImportablePool, Job, MirrorTask, NewPool,
    NewWebhook, Node, NodeList, PoolDisk, PoolIntegrity, PoolProcedure, PoolTask, TaskAction,
};
use pool_catalog::ErrorKind;
use pool_catalog::api::{DiskChange, MirrorView, Outcome, VolumeView, typed};

use super::access::Access::{Admin, Superuser, Viewer};
use super::endpoint::Method::{Delete, Get, Post, Put};
use super::endpoint::{Call, CallResult, EmptyBody, Endpoint, ParameterKind};
use super::{health, jobs};
use crate::jobs::{CREATE_POOL, SCRUB_POOL};

impl Endpoint {
    fn procedure(self) -> Endpoint {
        self.confirmed()
            .with(
                "dry_run",
                ParameterKind::Flag,
                "Change nothing, and return a finished job with the steps and findings",
            )
            .with("ignore_checks", ParameterKind::Flag, "Continue even if a finding is an error")
    }
}

impl Call {
    fn change_pool(&self, verb: &str, procedure: PoolProcedure) -> CallResult<Job> {
        self.start_procedure(verb, self.existing_pool()?, procedure)
    }

    fn mirror_task(&self, task: MirrorTask) -> PoolTask {
        PoolTask::Mirror(self.get("mirror"), task)
    }

    fn mirror(&self) -> pool_catalog::PoolResult<MirrorView> {
        let pool = self.get("pool");
        let name = self.get("mirror");
        let found = self.client.list(Some(&pool), typed::Mirrors)?.into_iter().find(|view| view.name == name);

        found.ok_or_else(|| ErrorKind::NotFound.error(format!("mirror {pool}/{name} does not exist")))
    }
}

pub fn endpoints() -> Vec<Endpoint> {
    let procedures = life_cycle().into_iter().chain(maintenance()).map(Endpoint::procedure);
    procedures
        .chain(
            [
                disks(),
                integrity(),
                mirrors(),
                monitoring(),
                super::keys::endpoints(),
                super::site::endpoints(),
                super::shares::endpoints(),
            ]
            .into_iter()
            .flatten(),
        )
        .collect()
}

fn life_cycle() -> Vec<Endpoint> {
    vec![
        Endpoint::privileged(Superuser, Post, "/pools", CREATE_POOL, |call, new: NewPool| {
            call.start_procedure("Create", new.name.clone(), PoolProcedure::Create(new))
        })
        .describe("Starts a job that creates a pool. With a peer, it also sets up the cluster and the witness. Its result is the pool."),
        Endpoint::privileged(Superuser, Post, "/pools/{pool}/import", "import_pool", |call, import| {
            call.start("Import", call.get("pool"), PoolTask::Import(import))
        })
        .describe("Starts a job that serves a pool from disks that already hold it. It needs a confirmation. Its result is the pool."),
        // An interrupted deletion may have removed the pool's definition already.
        Endpoint::privileged(Superuser, Delete, "/pools/{pool}", "delete_pool", |call, ()| {
            call.start_procedure("Delete", call.get("pool"), PoolProcedure::Delete)
        })
        .describe("Starts a job that erases a pool without volumes, with the hosts and tokens that are limited to it. It needs a confirmation. Its result is an outcome."),
    ]
}

fn maintenance() -> Vec<Endpoint> {
    vec![
        Endpoint::privileged(Superuser, Post, "/pools/{pool}/add-peer", "add_pool_peer", |call, peer| {
            call.change_pool("Replicate", PoolProcedure::AddPeer(peer))
        })
        .describe("Starts a job that scrubs a pool on one node, and replicates it to a second one. I/O pauses for a few seconds. Its result is the pool."),
        Endpoint::privileged(Superuser, Post, "/pools/{pool}/add-disk", "add_pool_disks", |call, disks| {
            call.change_pool("Add disks to", PoolProcedure::AddDisk(disks))
        })
        .describe("Starts a job that adds disks to a pool that is in use. On one node, they add no redundancy. Its result is the pool."),
        Endpoint::privileged(Superuser, Post, "/pools/{pool}/replace-disk", "replace_pool_disk", |call, disk| {
            call.change_pool("Replace a disk of", PoolProcedure::ReplaceDisk(disk))
        })
        .describe("Starts a job that replaces a disk. A replicated pool resyncs after the job, as list_pool_disks shows. Its result is the pool."),
        Endpoint::privileged(Superuser, Post, "/pools/{pool}/remove-disk", "remove_pool_disk", |call, disk| {
            call.change_pool("Remove a disk from", PoolProcedure::RemoveDisk(disk))
        })
        .describe("Starts a job that moves the data off a disk or a pair, and erases it. It needs a confirmation. Its result is the pool."),
        Endpoint::privileged(Superuser, Delete, "/pools/{pool}/disk-removal", "cancel_disk_removal", |call, ()| {
            Ok(call.query(typed::Disks(DiskChange::CancelRemoval))?)
        })
        .describe("Keeps a disk whose data is being moved, or whose removal has failed."),
        Endpoint::privileged(Superuser, Post, "/pools/{pool}/replace-node", "replace_pool_node", |call, node| {
            call.change_pool("Replace a node of", PoolProcedure::ReplaceNode(node))
        })
        .describe("Starts a job that sets up a reinstalled peer again. Send it to the surviving node. Its result is the pool."),
        Endpoint::privileged(Superuser, Post, "/pools/{pool}/grow", "grow_pool", |call, EmptyBody {}| {
            call.change_pool("Grow", PoolProcedure::Grow)
        })
        .describe("Starts a job that uses the space that was added to a pool's disks. Its result is the pool."),
        Endpoint::privileged(Superuser, Post, "/pools/{pool}/move", "move_pool", |call, to| {
            call.change_pool("Move", PoolProcedure::Move(to))
        })
        .describe("Starts a job that serves a pool from another node. I/O pauses until its hosts have reconnected. Its result is the pool."),
        Endpoint::privileged(Superuser, Post, "/pools/{pool}/upgrade", "upgrade_pool", |call, EmptyBody {}| {
            call.change_pool("Upgrade", PoolProcedure::Upgrade)
        })
        .describe("Starts a job that converts a pool to the latest format, which earlier releases cannot open. Its result is the pool."),
        Endpoint::privileged(Superuser, Post, "/pools/{pool}/add-address", "add_pool_address", |call, address| {
            call.change_pool("Add an address to", PoolProcedure::AddAddress(address))
        })
        .describe("Starts a job that adds a floating address. The cluster also uses its network. Its result is the pool."),
        Endpoint::privileged(Superuser, Post, "/pools/{pool}/remove-address", "remove_pool_address", |call, address| {
            call.change_pool("Remove an address from", PoolProcedure::RemoveAddress(address))
        })
        .describe("Starts a job that removes a floating address. It needs a confirmation. Its result is the pool."),
    ]
}

fn disks() -> Vec<Endpoint> {
    vec![
        Endpoint::privileged(Superuser, Get, "/nodes", "list_nodes", |call, ()| {
            call.run::<NodeList>(TaskAction::ListNodes)
        })
        .describe("Lists the cluster's nodes with their disks, networks and findings."),
        Endpoint::privileged(Superuser, Get, "/nodes/{node}", "get_node", |call, ()| {
            call.run::<Node>(TaskAction::InspectNode(call.get("node")))
        })
        .describe("Examines a host that need not be in the cluster, such as a future peer or witness."),
        Endpoint::privileged(Superuser, Post, "/invitations", "create_invitation", |call, new| {
            call.run::<pool_api::procedures::Invitation>(TaskAction::Invite(new))
        })
        .describe("Returns the command with which a host joins the cluster within 30 minutes. A node without a cluster starts one."),
        Endpoint::privileged(Superuser, Post, "/nodes/{node}/forget-disk", "forget_disk", |call, disk| {
            call.run::<Outcome>(TaskAction::ForgetDisk(call.get("node"), disk))
        })
        .describe("Forgets a missing disk. The next use of its path takes whichever disk has that path."),
        Endpoint::privileged(Viewer, Get, "/pools/{pool}/disks", "list_pool_disks", |call, ()| {
            call.run_on_pool::<Vec<PoolDisk>>(PoolTask::ListDisks)
        })
        .describe("Lists each node's copy of each of a pool's disks, with its state and the progress of a resync."),
        Endpoint::privileged(Superuser, Get, "/importable-pools", "list_importable_pools", |call, ()| {
            call.run::<Vec<ImportablePool>>(TaskAction::FindPools)
        })
        .describe("Lists this node's unused disks that hold a part of a pool."),
        Endpoint::privileged(Superuser, Post, "/pools/{pool}/export", "export_pool", |call, EmptyBody {}| {
            call.start("Export", call.get("pool"), PoolTask::Export)
        })
        .describe("Starts a job that stops serving a pool on one node, and leaves its disks intact. It needs a confirmation. Its result is an outcome.")
        .confirmed(),
    ]
}

fn integrity() -> Vec<Endpoint> {
    const INTEGRITY: &str = "/pools/{pool}/integrity";

    vec![
        Endpoint::privileged(Viewer, Get, INTEGRITY, "get_pool_integrity", |call, ()| {
            Ok(call.client.integrity(&call.get("pool"))?)
        })
        .describe("Returns the state of a pool's checksums, the progress of its scrub, and any damage."),
        Endpoint::privileged(Admin, Put, INTEGRITY, "set_pool_integrity", |call, settings| {
            call.run_on_pool::<PoolIntegrity>(PoolTask::SetIntegrity(settings))
        })
        .describe("Turns checksums on or off, or changes the scrub schedule. Turning them off needs a confirmation if there is damage.")
        .confirmed(),
        Endpoint::privileged(Admin, Post, "/pools/{pool}/integrity/accept", "accept_pool_damage", |call, EmptyBody {}| {
            call.run_on_pool::<PoolIntegrity>(PoolTask::AcceptDamage)
        })
        .describe("Makes the blocks that cannot be repaired readable, although their contents are wrong. It needs a confirmation.")
        .confirmed(),
        Endpoint::privileged(Admin, Post, "/pools/{pool}/scrub", SCRUB_POOL, |call, EmptyBody {}| {
            call.start("Scrub", call.existing_pool()?, PoolTask::Scrub)
        })
        .describe("Starts a job that reads all disks and repairs corrupt blocks. It fails if damage remains. Its result is the pool's integrity."),
    ]
}

fn mirrors() -> Vec<Endpoint> {
    const MIRROR: &str = "/pools/{pool}/mirrors/{mirror}";

    let get = Endpoint::new(Get, MIRROR, "get_mirror", |call, ()| call.mirror())
        .describe("Returns this site's side of a mirror.");

    let changes = [
        Endpoint::privileged(Admin, Post, "/pools/{pool}/mirrors/{mirror}/accept", "accept_mirror", |call, settings| {
            call.run_on_pool::<AcceptedMirror>(call.mirror_task(MirrorTask::Accept(settings)))
        })
        .describe("At the destination: prepares a mirror or changes its settings, and returns its key. Retaining less needs a confirmation.")
        .confirmed(),
        Endpoint::privileged(Admin, Put, MIRROR, "set_mirror", |call, settings| {
            call.run_on_pool::<MirrorView>(call.mirror_task(MirrorTask::Create(settings)))
        })
        .describe("At the source: starts to mirror volumes, adds volumes, or changes the settings. Switching to an empty destination needs a confirmation.")
        .with_volume_ids()
        .confirmed(),
        Endpoint::privileged(Admin, Post, "/pools/{pool}/mirrors/{mirror}/sync", "sync_mirror", |call, sync| {
            call.start("Sync", call.mirror()?.pool, call.mirror_task(MirrorTask::Sync(sync)))
        })
        .describe("At the source: starts a job that makes a copy now. Its result is the mirror."),
        Endpoint::privileged(Admin, Post, "/pools/{pool}/mirrors/{mirror}/test", "test_mirror", |call, test| {
            call.run_on_pool::<Vec<VolumeView>>(call.mirror_task(MirrorTask::Test(test)))
        })
        .describe("At the destination: makes writable clones of the latest copy, while the mirror continues."),
        Endpoint::privileged(Admin, Post, "/pools/{pool}/mirrors/{mirror}/promote", "promote_mirror", |call, options| {
            call.run_on_pool::<MirrorView>(call.mirror_task(MirrorTask::Promote(options)))
        })
        .describe("At the destination: stops receiving, and makes the latest copy writable. At the source: cancels a failback. It needs a confirmation.")
        .confirmed(),
        Endpoint::privileged(Admin, Post, "/pools/{pool}/mirrors/{mirror}/failback", "fail_back_mirror", |call, options| {
            call.start("Fail back", call.existing_pool()?, call.mirror_task(MirrorTask::Failback(options)))
        })
        .describe(
            "At the source: starts a job that fetches the promoted copy's changes, and mirrors to it again. It needs a confirmation, and \
             fails with in_use while that copy is mapped. Its result is the mirror.",
        )
        .confirmed(),
        Endpoint::privileged(Admin, Delete, MIRROR, "delete_mirror", |call, ()| {
            call.run_on_pool::<Outcome>(call.mirror_task(MirrorTask::Delete))
        })
        .describe("Deletes this site's side of a mirror. The volumes and the destination's snapshots remain. It needs a confirmation.")
        .confirmed(),
    ];

    [get].into_iter().chain(changes.map(Endpoint::conditional)).collect()
}

fn monitoring() -> Vec<Endpoint> {
    const DESTINATIONS: &str = "/alert-destinations";

    vec![
        Endpoint::privileged(Viewer, Get, "/health", "get_health", |call, ()| Ok(health::get(call)?))
            .describe("Returns the current problems of all nodes and pools, and each pool's redundancy."),
        Endpoint::privileged(Admin, Get, "/doctor", "run_doctor", |call, ()| {
            call.run::<DoctorReport>(TaskAction::Doctor)
        })
        .describe("Checks the cluster's hosts, networks and disks, as `plinth doctor` does. It takes a few seconds."),
        Endpoint::privileged(Viewer, Get, "/jobs", "list_jobs", |call, ()| Ok(jobs::list(call)?))
            .describe("Lists the latest jobs of all nodes."),
        Endpoint::privileged(Viewer, Get, "/jobs/{job}", "get_job", |call, ()| Ok(jobs::get(call)?))
            .describe("Returns a job of any node. The status is 503 if a node that may have it does not reply."),
        Endpoint::privileged(Superuser, Get, DESTINATIONS, "list_alert_destinations", |call, ()| {
            call.run::<AlertDestinations>(TaskAction::ListAlertDestinations)
        })
        .describe("Lists the webhooks, mail servers and scripts to which the nodes send alerts."),
        Endpoint::privileged(Superuser, Post, DESTINATIONS, "add_alert_webhook", |call, NewWebhook { url }| {
            call.run::<AlertDestinations>(TaskAction::AddWebhook(url))
        })
        .describe("Adds a webhook or e-mail recipients on all nodes of the cluster."),
        Endpoint::privileged(Superuser, Delete, "/alert-destinations/{destination}", "delete_alert_destination", |call, ()| {
            call.run::<AlertDestinations>(TaskAction::RemoveAlertDestination(call.get("destination")))
        })
        .describe("Removes the destination with this ID from all nodes of the cluster."),
        Endpoint::privileged(Superuser, Post, "/test-alert", "send_test_alert", |call, EmptyBody {}| {
            call.run::<AlertTest>(TaskAction::TestAlerts)
        })
        .describe("Sends a test alert from every node to each of its destinations."),
    ]
}
