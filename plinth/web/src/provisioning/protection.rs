//! The API's operations on the trash, protection groups, imports, exports and moves.

use pool_api::procedures::{PoolTask, TaskAction};
use pool_catalog::api::{Edit, Follower, GroupEdit, GroupView, NewGroup, Outcome, typed};
use pool_catalog::{ErrorKind, PoolResult};
use schemars::JsonSchema;
use serde::Deserialize;

use super::access::Access::Superuser;
use super::endpoint::Method::{Delete, Get, Patch, Post, Put};
use super::endpoint::{Call, EmptyBody, Endpoint, ParameterKind};
use crate::jobs::EXPORT_VOLUME;

/// Snapshots of all volumes of a protection group.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct GroupSnapshot {
    /// The name of each snapshot.
    #[schemars(pattern(pool_catalog::names::NAME_PATTERN))]
    name: String,
}

impl Call {
    /// Any other name is that of an item that does not exist.
    fn trash_item(&self) -> PoolResult<u64> {
        let item = self.get("item");

        item.parse().map_err(|_| ErrorKind::NotFound.error(format!("the trash has no item {item}")))
    }

    fn edit_group(&self, edit: GroupEdit) -> PoolResult<Outcome> {
        self.edit(Edit::Group(self.get("group"), edit))
    }

    fn group(&self) -> PoolResult<GroupView> {
        self.query(typed::Group(self.get("group")))
    }
}

pub fn endpoints() -> Vec<Endpoint> {
    [trash(), groups(), images(), moves()].into_iter().flatten().collect()
}

fn trash() -> Vec<Endpoint> {
    vec![
        Endpoint::new(Get, "/pools/{pool}/trash", "list_trash", |call, ()| call.query(typed::Trash(call.page())))
            .describe("Lists the deleted volumes and snapshots that can be restored, oldest first.")
            .paged(),
        Endpoint::new(Post, "/pools/{pool}/trash/{item}/undelete", "undelete", |call, undeletion| {
            call.edit(Edit::Undelete(call.trash_item()?, undeletion))
        })
        .describe("Restores the item with this ID. A volume keeps its WWN and snapshots, but has no mappings, schedules, groups or reservation."),
        Endpoint::new(Delete, "/pools/{pool}/trash/{item}", "purge_trash_item", |call, ()| {
            call.edit(Edit::PurgeTrash(call.trash_item()?))
        })
        .describe("Destroys the item with this ID, and frees its space."),
    ]
}

fn groups() -> Vec<Endpoint> {
    const GROUPS: &str = "/pools/{pool}/protection-groups";
    const GROUP: &str = "/pools/{pool}/protection-groups/{group}";

    vec![
        Endpoint::new(Get, GROUPS, "list_protection_groups", |call, ()| call.query(typed::Groups(call.page())))
            .describe("Lists a pool's protection groups.")
            .paged(),
        Endpoint::new(Post, GROUPS, "create_protection_group", |call, NewGroup { name, volumes }| {
            let client = call.client.expecting(call.volume_preconditions(&volumes)?);
            client.edit(&call.get("pool"), Edit::Group(name, GroupEdit::Create(volumes)))
        })
        .describe("Creates a group of volumes that are captured, mirrored and rolled back at one instant.")
        .with_volume_ids(),
        Endpoint::new(Get, GROUP, "get_protection_group", |call, ()| call.group())
            .describe("Returns a protection group, and the snapshots to which it can be rolled back."),
        Endpoint::new(Patch, GROUP, "update_protection_group", |call, update| call.edit_group(GroupEdit::Update(update)))
            .describe("Adds volumes to a group and its schedules and mirrors, or removes them. With a mirror, this needs the role admin."),
        Endpoint::new(Delete, GROUP, "delete_protection_group", |call, ()| call.edit_group(GroupEdit::Delete))
            .describe("Deletes a protection group. Its volumes, snapshots, schedules and mirrors remain."),
        Endpoint::new(Post, "/pools/{pool}/protection-groups/{group}/snapshots", "snapshot_protection_group", |call, GroupSnapshot { name }| {
            call.edit_group(GroupEdit::Snapshot(name))
        })
        .describe("Takes snapshots of all volumes of a group at the same instant."),
        Endpoint::new(Post, "/pools/{pool}/protection-groups/{group}/rollback", "roll_back_protection_group", |call, rollback| {
            call.edit_group(GroupEdit::Rollback(rollback))
        })
        .describe("Rolls all volumes of a group back to a snapshot, or none. This is refused while one of their hosts is logged in."),
        Endpoint::new(Put, "/pools/{pool}/protection-groups/{group}/schedules/{schedule}", "add_group_schedule", |call, EmptyBody {}| {
            call.edit_group(GroupEdit::Follow(Follower::Schedule(call.get("schedule"))))
        })
        .describe("Gives an existing schedule the volumes of a group, now and after each change. Giving it other volumes ends that."),
        Endpoint::new(Put, "/pools/{pool}/protection-groups/{group}/mirrors/{mirror}", "add_group_mirror", |call, EmptyBody {}| {
            call.edit_group(GroupEdit::Follow(Follower::Mirror(call.get("mirror"))))
        })
        .describe("Gives the source of an existing mirror the volumes of a group, now and after each change. Giving it other volumes ends that."),
    ]
}

fn images() -> Vec<Endpoint> {
    const IMPORTS: &str = "/pools/{pool}/imports";

    vec![
        Endpoint::new(Get, IMPORTS, "list_imports", |call, ()| call.query(typed::Imports(call.page())))
            .describe("Lists the imports that are running or have failed. One that has succeeded is a volume instead.")
            .paged(),
        Endpoint::privileged(Superuser, Post, IMPORTS, "import_volume", |call, new| {
            call.run_on_pool::<Outcome>(PoolTask::ImportVolume(new))
        })
        .describe("Starts to copy a file, block device, iSCSI LUN or NBD export into a new volume. It continues after a crash or a failover."),
        Endpoint::new(Delete, "/pools/{pool}/imports/{volume}", "cancel_import", |call, ()| {
            call.edit(Edit::CancelImport(call.get("volume")))
        })
        .describe("Ends an import and frees its space, or removes one that has failed."),
        Endpoint::privileged(Superuser, Post, "/pools/{pool}/volumes/{volume}/export", EXPORT_VOLUME, |call, image| {
            let task = PoolTask::ExportVolume(call.get("volume"), image);
            task.check()?;

            let volume = call.query(typed::Volume(call.get("volume")))?;
            call.start_job(format!("Export volume {}/{}", volume.pool, volume.name), TaskAction::Pool(volume.pool, task))
        })
        .describe("Starts a job that writes a volume or snapshot as a sparse raw image. Send it to the node that serves the pool. Its result has the image's size."),
    ]
}

fn moves() -> Vec<Endpoint> {
    vec![
        Endpoint::new(Get, "/pools/{pool}/moves", "list_moves", |call, ()| call.query(typed::Moves(call.page())))
            .describe("Lists the moves from and to a pool that are running or have failed.")
            .paged(),
        Endpoint::new(Post, "/pools/{pool}/volumes/{volume}/move", "move_volume", |call, new| {
            call.client.start_move(&call.get("pool"), &call.get("volume"), &new)
        })
        .describe("Starts to move a volume to another pool, with its snapshots, mappings and WWN. Hosts that are logged in must use multipath."),
        Endpoint::new(Delete, "/pools/{pool}/moves/{volume}", "cancel_move", |call, ()| {
            call.client.cancel_move(&call.get("pool"), &call.get("volume"), call.flag("force"))
        })
        .describe("Ends a move, so that the volume stays where it was, or removes one that has failed.")
        .with("force", ParameterKind::Flag, "Do not wait for the other pool, because that is lost for good"),
    ]
}
