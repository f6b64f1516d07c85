//! The API's operations.

use pool_catalog::PoolResult;
use pool_catalog::api::{
    ConnectionSteps, CreatedVolume, Edit, NewSnapshot, NewVolume, ObjectName, Outcome, Page,
    ScheduleSettings, SnapshotName, SnapshotView, VolumeRename, VolumeView, typed,
};
use pool_catalog::mirrors::MirrorEdit;
use schemars::JsonSchema;
use serde::Deserialize;

use super::endpoint::Method::{Delete, Get, Patch, Post, Put};
use super::endpoint::{Call, Endpoint, ParameterKind};

const PURGE: &str = "Destroy it now, instead of moving it to the trash";

/// Volumes that leave a mirror.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct LeavingVolumes {
    /// Their names.
    volumes: Vec<String>,
}

/// Discards everything that was written to a volume since a snapshot.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Rollback {
    /// The snapshot's name.
    snapshot: String,
    /// Also give the volume the size that it had then. Otherwise, it never shrinks.
    #[serde(default)]
    restore_size: bool,
    /// Keep the current contents as a new snapshot with this name. Either both steps take effect, or neither does.
    #[schemars(pattern(pool_catalog::names::NAME_PATTERN))]
    keep_as: Option<String>,
}

impl Call {
    pub(super) fn query<Q: typed::Request>(&self, query: Q) -> PoolResult<Q::Reply> {
        self.client.send(&self.get("pool"), query)
    }

    pub(super) fn edit(&self, edit: Edit) -> PoolResult<Outcome> {
        self.client.edit(&self.get("pool"), edit)
    }

    /// Performs an edit if `object` is what the request expects.
    fn edit_if(&self, object: ObjectName, edit: Edit) -> PoolResult<Outcome> {
        self.client_for(object).edit(&self.get("pool"), edit)
    }

    fn volume_name(&self) -> ObjectName {
        ObjectName::Volume(self.get("volume"))
    }

    fn volume(&self) -> PoolResult<VolumeView> {
        self.query(typed::Volume(self.get("volume")))
    }

    fn edit_volume(&self, edit: impl FnOnce(String) -> Edit) -> PoolResult<VolumeView> {
        self.edit_if(self.volume_name(), edit(self.get("volume"))).and_then(|_| self.volume())
    }

    fn snapshot(&self) -> SnapshotName {
        SnapshotName { volume: self.get("volume"), name: self.get("snapshot") }
    }

    fn edit_snapshot(&self, edit: impl FnOnce(SnapshotName) -> Edit) -> PoolResult<SnapshotView> {
        self.edit_if(ObjectName::Snapshot(self.snapshot()), edit(self.snapshot()))?;
        self.query(typed::Snapshot(self.snapshot()))
    }

    fn page_of<T>(&self, items: Vec<T>, key: fn(&T) -> String) -> PoolResult<Page<T>> {
        Page::select(items.into_iter().map(|item| (key(&item), item)), &self.page(), |_, item| Ok(item))
    }
}

pub fn endpoints() -> Vec<Endpoint> {
    let scoped = access()
        .into_iter()
        .map(|endpoint| endpoint.with("pool", ParameterKind::Name, "Use only this pool, instead of all"));
    pools_and_volumes()
        .into_iter()
        .chain(snapshots())
        .chain(super::protection::endpoints())
        .chain(scoped)
        .collect()
}

fn pools_and_volumes() -> Vec<Endpoint> {
    const VOLUMES: &str = "/pools/{pool}/volumes";
    const VOLUME: &str = "/pools/{pool}/volumes/{volume}";
    const MAPPING: &str = "/pools/{pool}/volumes/{volume}/mappings/{host}";

    vec![
        Endpoint::new(Get, "/pools", "list_pools", |call, ()| {
            call.page_of(call.client.pools()?, |pool| pool.name.clone())
        })
        .describe("Lists the cluster's pools, with their state and usage.")
        .paged(),
        Endpoint::new(Get, "/pools/{pool}", "get_pool", |call, ()| call.client.pool(&call.get("pool")))
        .describe("Returns a pool's state, usage, disks and portals."),
        Endpoint::new(Get, "/pools/{pool}/activity", "get_pool_activity", |call, ()| {
            call.client.send(&call.get("pool"), typed::Activity)
        })
        .describe("Returns the I/O counters of a pool and its mapped volumes. Subtract two readings to get rates."),
        Endpoint::new(Get, "/pools/{pool}/audit", "list_audit_entries", |call, ()| {
            call.query(typed::Audit(call.page()))
        })
        .describe("Lists the pool's last 1,000 changes and who made them, oldest first.")
        .paged(),
        Endpoint::new(Get, VOLUMES, "list_volumes", |call, ()| match call.optional("label") {
            Some(selector) => call.query(typed::LabeledVolumes(selector.to_owned(), call.page())),
            None => call.query(typed::Volumes(call.page())),
        })
        .describe("Lists a pool's volumes.")
        .paged()
        .with("label", ParameterKind::Text, "Only the volumes with the label KEY, or with KEY=VALUE"),
        Endpoint::new(Post, VOLUMES, "create_volume", |call, new: NewVolume| {
            let name = new.name.clone();
            let client = call.client_for_source(new.source.as_deref())?;
            let Outcome { changed } = client.edit(&call.get("pool"), Edit::CreateVolume(new))?;

            Ok(CreatedVolume { volume: call.query(typed::Volume(name))?, changed })
        })
        .describe("Creates an empty volume, or clones a volume or snapshot. If it exists with the same settings, the reply has `changed: false`. `id` and `version` are those of the source.")
        .conditional(),
        Endpoint::new(Post, "/pools/{pool}/volumes/{volume}/rename", "rename_volume", |call, rename: VolumeRename| {
            let name = rename.name.clone();
            call.client_for(call.volume_name()).rename_volume(&call.get("pool"), &call.get("volume"), rename)?;

            call.query(typed::Volume(name))
        })
        .describe("Renames a volume, even while hosts use it. It keeps its WWN, LUNs, snapshots and schedules. A volume in a mirror is refused.")
        .conditional(),
        Endpoint::new(Get, VOLUME, "get_volume", |call, ()| call.volume())
        .describe("Returns a volume with its usage, labels and mappings."),
        Endpoint::new(Patch, VOLUME, "update_volume", |call, update| {
            call.edit_volume(|name| Edit::UpdateVolume(name, update))
        })
        .describe("Enlarges a volume, or changes its rate limits, reservation, labels or write cache.")
        .conditional(),
        Endpoint::new(Delete, VOLUME, "delete_volume", |call, ()| {
            let name = call.get("volume");
            let snapshots = call.optional("snapshots") == Some("true");

            let wwn = call.optional("wwn").map(str::to_owned);

            call.edit_if(call.volume_name(), Edit::delete_volume(name, snapshots, wwn, call.flag("purge")))
        })
        .describe("Moves a volume to the trash, if the pool keeps one, or else destroys it. This is refused while one of its hosts is logged in.")
        .with("purge", ParameterKind::Flag, PURGE)
        .with("snapshots", ParameterKind::Flag, "Also delete the volume's snapshots")
        .with("wwn", ParameterKind::Name, "Delete the volume only if it has this WWN")
        .conditional(),
        Endpoint::new(Post, "/pools/{pool}/volumes/{volume}/refresh", "refresh_clone", |call, refresh| {
            call.edit_volume(|name| Edit::RefreshClone(name, refresh))
        })
        .describe("Gives a clone the contents of a snapshot of its origin. It keeps its WWN and mappings. This is refused while one of its hosts is logged in.")
        .conditional(),
        Endpoint::new::<(), Vec<ConnectionSteps>>(
            Get,
            "/pools/{pool}/volumes/{volume}/connection",
            "get_connection_steps",
            |call, ()| pool_api::connection_steps(call.volume()?, call.optional("host")),
        )
        .describe("Returns the commands that connect each kind of host to a volume.")
        .with("host", ParameterKind::Name, "Return the commands and the LUN of this mapped host or group"),
        Endpoint::new(Put, MAPPING, "map_volume", |call, options| {
            let host = call.get("host");
            let client = call.client_for(call.volume_name());
            client.map_volume(&call.get("pool"), &call.get("volume"), vec![host.clone()], options)?;
            let volume = call.volume()?;

            // Clients of release 0.3 read the host's LUN from this field.
            Ok(VolumeView { lun: volume.lun_of(&host), ..volume })
        })
        .describe("Lets a host or group see a volume. The reply's `lun` is that of this mapping.")
        .conditional(),
        Endpoint::new(Delete, MAPPING, "unmap_volume", |call, ()| {
            call.edit_volume(|name| Edit::Unmap(name, vec![call.get("host")]))
        })
        .describe("Takes a volume away from a host or group, and waits for its last request. Its LUN becomes stale.")
        .conditional(),
        Endpoint::new(Get, "/pools/{pool}/stale-luns", "list_stale_luns", |call, ()| {
            call.query(typed::StaleLuns(call.page()))
        })
        .describe("Lists the LUNs that initiators no longer see, but for which they may still have devices.")
        .paged(),
        Endpoint::new(Post, "/pools/{pool}/stale-luns/release", "release_luns", |call, release| {
            call.edit(Edit::ReleaseLuns(release))
        })
        .describe("Allows the reuse of stale LUNs. Remove the initiator's devices for them first."),
    ]
}

fn snapshots() -> Vec<Endpoint> {
    const SNAPSHOTS: &str = "/pools/{pool}/snapshots";
    const SNAPSHOT: &str = "/pools/{pool}/volumes/{volume}/snapshots/{snapshot}";
    const MAPPING: &str = "/pools/{pool}/volumes/{volume}/snapshots/{snapshot}/mappings/{host}";
    const SCHEDULE: &str = "/pools/{pool}/schedules/{schedule}";

    vec![
        Endpoint::new(Get, SNAPSHOTS, "list_snapshots", |call, ()| {
            call.query(typed::Snapshots(call.optional("volume").map(str::to_owned), call.page()))
        })
        .describe("Lists the snapshots of a pool or of one volume.")
        .paged()
        .with("volume", ParameterKind::Name, "Only the snapshots of this volume"),
        Endpoint::new(Post, SNAPSHOTS, "create_snapshots", |call, new: NewSnapshot| {
            let client = call.client.expecting(call.volume_preconditions(&new.volumes)?);
            client.edit(&call.get("pool"), Edit::CreateSnapshot(new))
        })
        .describe("Takes snapshots of one or more volumes at the same instant.")
        .with_volume_ids(),
        Endpoint::new(Get, SNAPSHOT, "get_snapshot", |call, ()| call.query(typed::Snapshot(call.snapshot())))
        .describe("Returns a snapshot with its usage and mappings."),
        Endpoint::new(Delete, SNAPSHOT, "delete_snapshot", |call, ()| {
            call.edit_if(ObjectName::Snapshot(call.snapshot()), Edit::delete_snapshot(call.snapshot(), call.flag("purge")))
        })
        .describe("Moves a snapshot to the trash, if the pool keeps one, or else destroys it. It must not be mapped or locked. Its clones are not affected.")
        .with("purge", ParameterKind::Flag, PURGE)
        .conditional(),
        Endpoint::new(Put, "/pools/{pool}/volumes/{volume}/snapshots/{snapshot}/lock", "lock_snapshot", |call, lock| {
            call.edit_snapshot(|name| Edit::LockSnapshot(name, lock))
        })
        .describe("Keeps anyone from deleting a snapshot, its volume or its pool until a time. This cannot be undone, and needs the role admin.")
        .conditional(),
        Endpoint::new(
            Post,
            "/pools/{pool}/volumes/{volume}/rollback",
            "roll_back_volume",
            |call, Rollback { snapshot, restore_size, keep_as }| {
                let to = SnapshotName { volume: call.get("volume"), name: snapshot };
                call.edit_if(ObjectName::Snapshot(to.clone()), Edit::rollback(to, restore_size, keep_as))?;

                call.volume()
            },
        )
        .describe("Discards everything that was written to a volume since a snapshot. This is refused while one of its hosts is logged in. `id` and `version` are those of the snapshot.")
        .conditional(),
        Endpoint::new(Put, MAPPING, "map_snapshot", |call, options| {
            call.edit_snapshot(|name| Edit::MapSnapshot(name, vec![call.get("host")], options))
        })
        .describe("Lets a host or group read a snapshot, as a disk with its own WWN and LUN.")
        .conditional(),
        Endpoint::new(Delete, MAPPING, "unmap_snapshot", |call, ()| {
            call.edit_snapshot(|name| Edit::UnmapSnapshot(name, vec![call.get("host")]))
        })
        .describe("Takes a snapshot away from a host or group. Its LUN becomes stale.")
        .conditional(),
        Endpoint::new(Get, "/pools/{pool}/schedules", "list_schedules", |call, ()| {
            call.query(typed::Schedules(call.page()))
        })
        .describe("Lists a pool's snapshot schedules.")
        .paged(),
        Endpoint::new(Get, "/pools/{pool}/mirrors", "list_mirrors", |call, ()| {
            call.query(typed::Mirrors(call.page()))
        })
        .describe("Lists a pool's mirrors, with the age of their last copy and the transfer in progress.")
        .paged(),
        Endpoint::new(Post, "/pools/{pool}/mirrors/{mirror}/remove-volumes", "remove_mirror_volumes", |call, LeavingVolumes { volumes }| {
            call.edit_if(ObjectName::Mirror(call.get("mirror")), Edit::Mirror(call.get("mirror"), MirrorEdit::Remove(volumes)))
        })
        .describe("At the source: stops mirroring some volumes. The destination keeps them with their retained copies. This needs the role admin.")
        .conditional(),
        Endpoint::new(Put, SCHEDULE, "set_schedule", |call, settings: ScheduleSettings| {
            let name = call.get("schedule");
            let mut preconditions = call.preconditions(ObjectName::Schedule(name.clone()));
            preconditions.extend(call.volume_preconditions(&settings.volumes)?);

            call.client.expecting(preconditions).edit(&call.get("pool"), Edit::SetSchedule(name, settings))
        })
        .describe("Creates a snapshot schedule, or replaces its settings.")
        .versioned()
        .with_volume_ids(),
        Endpoint::new(Delete, SCHEDULE, "delete_schedule", |call, ()| {
            call.edit_if(ObjectName::Schedule(call.get("schedule")), Edit::DeleteSchedule(call.get("schedule")))
        })
        .describe("Deletes a schedule, and keeps its snapshots.")
        .versioned(),
    ]
}

fn access() -> Vec<Endpoint> {
    const HOST: &str = "/hosts/{host}";
    vec![
        Endpoint::new(Get, "/hosts", "list_hosts", |call, ()| {
            call.page_of(call.client.hosts(call.optional("pool"))?, |host| host.name.clone())
        })
        .describe("Lists the hosts that may log in to the pools.")
        .paged(),
        Endpoint::new(Post, "/hosts", "create_host", |call, new| {
            call.client.create_host(call.optional("pool"), new)
        })
        .describe("Creates a host in every pool. Only this reply has a generated CHAP secret."),
        Endpoint::new(Get, "/hosts/{host}/connection", "get_host_connection", |call, ()| {
            let mut host = call.client.host(call.optional("pool"), &call.get("host"))?;
            host.secret = host.chap.then(|| pool_catalog::Secret("SECRET".to_owned()));

            let commands = call.client.host_connect_command(&host)?;
            Ok(Vec::from_iter(commands.map(|commands| ConnectionSteps { system: "plinth".to_owned(), commands })))
        })
        .describe("Returns the `plinth host connect` command for a Linux host, if it has an online pool."),
        Endpoint::new(Get, HOST, "get_host", |call, ()| {
            call.client.host(call.optional("pool"), &call.get("host"))
        })
        .describe("Returns a host, and the volumes that it sees."),
        Endpoint::new(Patch, HOST, "update_host", |call, update| {
            call.client_for(ObjectName::Host(call.get("host"))).update_host(call.optional("pool"), &call.get("host"), update)
        })
        .describe("Changes a host's initiators, groups or CHAP secret in every pool.")
        .conditional(),
        Endpoint::new(Delete, HOST, "delete_host", |call, ()| {
            call.client_for(ObjectName::Host(call.get("host"))).delete_host(call.optional("pool"), &call.get("host"))
        })
        .describe("Deletes a host that has no mappings of its own, and ends its sessions.")
        .conditional(),
        Endpoint::new(Delete, "/hosts/{host}/sessions", "disconnect_host", |call, ()| {
            call.client_for(ObjectName::Host(call.get("host"))).disconnect_host(call.optional("pool"), &call.get("host"))
        })
        .describe("Ends a host's sessions, so that it has to authenticate again.")
        .conditional(),
        Endpoint::new(Get, "/tokens", "list_tokens", |call, ()| {
            let mut tokens = call.client.tokens(call.optional("pool"))?;
            tokens.retain(|token| token.name.contains(call.optional("search").unwrap_or_default()));

            // The name alone is not unique.
            call.page_of(tokens, |token| {
                format!("{} {}", token.name, token.revision.id.as_deref().unwrap_or_default())
            })
        })
        .describe("Lists the API tokens, without their secrets.")
        .paged(),
        Endpoint::new(Post, "/tokens", "create_token", |call, new| {
            call.client.create_token(call.optional("pool"), new, call.owner.as_deref())
        })
        .describe("Creates an API token for the cluster, or with `pool`, for one pool. It ends with the token or user that creates it. Only this reply has its secret."),
        Endpoint::new(Delete, "/tokens/{token}", "delete_token", |call, ()| {
            call.client_for(ObjectName::Token(call.get("token"))).delete_token(call.optional("pool"), &call.get("token"))
        })
        .describe("Revokes a token, and those that it has created. The pools and nodes in `unreached` apply that before they accept any token.")
        .conditional(),
    ]
}
