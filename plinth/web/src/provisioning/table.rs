//! The API's operations.

use pool_catalog::PoolResult;
use pool_catalog::api::{ConnectionSteps, Edit, Outcome, Page, SnapshotName, VolumeView, typed};
use schemars::JsonSchema;
use serde::Deserialize;

use super::endpoint::Method::{Delete, Get, Patch, Post, Put};
use super::endpoint::{Call, Endpoint, ParameterKind};

/// Discards everything that was written to a volume since a snapshot.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Rollback {
    /// The snapshot's name.
    snapshot: String,
}

impl Call {
    fn query<Q: typed::Request>(&self, query: Q) -> PoolResult<Q::Reply> {
        self.client.send(&self.get("pool"), query)
    }

    fn edit(&self, edit: Edit) -> PoolResult<Outcome> {
        self.client.edit(&self.get("pool"), edit)
    }

    fn volume(&self) -> PoolResult<VolumeView> {
        self.query(typed::Volume(self.get("volume")))
    }

    fn edit_volume(&self, edit: impl FnOnce(String) -> Edit) -> PoolResult<VolumeView> {
        self.edit(edit(self.get("volume"))).and_then(|_| self.volume())
    }

    fn snapshot(&self) -> SnapshotName {
        SnapshotName { volume: self.get("volume"), name: self.get("snapshot") }
    }

    fn page_of<T>(&self, items: Vec<T>, name: fn(&T) -> &String) -> PoolResult<Page<T>> {
        Page::select(items.into_iter().map(|item| (name(&item).clone(), item)), &self.page(), |_, item| {
            Ok(item)
        })
    }
}

pub fn endpoints() -> Vec<Endpoint> {
    let scoped = access()
        .into_iter()
        .map(|endpoint| endpoint.with("pool", ParameterKind::Name, "Use only this pool, instead of all"));
    pools_and_volumes().into_iter().chain(snapshots()).chain(scoped).collect()
}

fn pools_and_volumes() -> Vec<Endpoint> {
    const VOLUMES: &str = "/pools/{pool}/volumes";
    const VOLUME: &str = "/pools/{pool}/volumes/{volume}";
    const MAPPING: &str = "/pools/{pool}/volumes/{volume}/mappings/{host}";

    vec![
        Endpoint::new(Get, "/pools", "list_pools", |call, ()| {
            call.page_of(call.client.pools()?, |pool| &pool.name)
        })
        .describe("Lists the cluster's pools, with their state and usage.")
        .paged(),
        Endpoint::new(Get, "/pools/{pool}", "get_pool", |call, ()| call.client.pool(&call.get("pool"))),
        Endpoint::new(Get, "/pools/{pool}/activity", "get_pool_activity", |call, ()| {
            call.client.send(&call.get("pool"), typed::Activity)
        }),
        Endpoint::new(Get, "/pools/{pool}/audit", "list_audit_entries", |call, ()| {
            call.query(typed::Audit(call.page()))
        })
        .paged(),
        Endpoint::new(Get, VOLUMES, "list_volumes", |call, ()| call.query(typed::Volumes(call.page())))
            .paged(),
        Endpoint::new(Post, VOLUMES, "create_volume", |call, new: pool_catalog::api::NewVolume| {
            let name = new.name.clone();
            call.edit(Edit::CreateVolume(new)).and_then(|_| call.query(typed::Volume(name)))
        }),
        Endpoint::new(Get, VOLUME, "get_volume", |call, ()| call.volume()),
        Endpoint::new(Patch, VOLUME, "update_volume", |call, update| {
            call.edit_volume(|name| Edit::UpdateVolume(name, update))
        }),
        Endpoint::new(Delete, VOLUME, "delete_volume", |call, ()| {
            call.edit(Edit::DeleteVolume {
                name: call.get("volume"),
                snapshots: call.optional("snapshots") == Some("true"),
            })
        })
        .with("snapshots", ParameterKind::Flag, "Also delete the volume's snapshots"),
        Endpoint::new::<(), Vec<ConnectionSteps>>(
            Get,
            "/pools/{pool}/volumes/{volume}/connection",
            "get_connection_steps",
            |call, ()| Ok(pool_client::connection_steps(&call.volume()?)),
        ),
        Endpoint::new(Put, MAPPING, "map_volume", |call, options| {
            call.edit_volume(|name| Edit::Map(name, vec![call.get("host")], options))
        }),
        Endpoint::new(Delete, MAPPING, "unmap_volume", |call, ()| {
            call.edit_volume(|name| Edit::Unmap(name, vec![call.get("host")]))
        }),
        Endpoint::new(Get, "/pools/{pool}/stale-luns", "list_stale_luns", |call, ()| {
            call.query(typed::StaleLuns(call.page()))
        })
        .paged(),
        Endpoint::new(Post, "/pools/{pool}/stale-luns/release", "release_luns", |call, release| {
            call.edit(Edit::ReleaseLuns(release))
        }),
    ]
}

fn snapshots() -> Vec<Endpoint> {
    const SNAPSHOTS: &str = "/pools/{pool}/snapshots";
    const SNAPSHOT: &str = "/pools/{pool}/volumes/{volume}/snapshots/{snapshot}";
    const SCHEDULE: &str = "/pools/{pool}/schedules/{schedule}";

    vec![
        Endpoint::new(Get, SNAPSHOTS, "list_snapshots", |call, ()| {
            call.query(typed::Snapshots(call.optional("volume").map(str::to_owned), call.page()))
        })
        .paged()
        .with("volume", ParameterKind::Name, "Only the snapshots of this volume"),
        Endpoint::new(Post, SNAPSHOTS, "create_snapshots", |call, new| call.edit(Edit::CreateSnapshot(new))),
        Endpoint::new(Get, SNAPSHOT, "get_snapshot", |call, ()| call.query(typed::Snapshot(call.snapshot()))),
        Endpoint::new(Delete, SNAPSHOT, "delete_snapshot", |call, ()| {
            call.edit(Edit::DeleteSnapshot(call.snapshot()))
        }),
        Endpoint::new(
            Post,
            "/pools/{pool}/volumes/{volume}/rollback",
            "roll_back_volume",
            |call, Rollback { snapshot }| {
                call.edit_volume(|volume| Edit::Rollback(SnapshotName { volume, name: snapshot }))
            },
        ),
        Endpoint::new(Get, "/pools/{pool}/schedules", "list_schedules", |call, ()| {
            call.query(typed::Schedules(call.page()))
        })
        .paged(),
        Endpoint::new(Get, "/pools/{pool}/mirrors", "list_mirrors", |call, ()| {
            call.query(typed::Mirrors(call.page()))
        })
        .paged(),
        Endpoint::new(Put, SCHEDULE, "set_schedule", |call, settings| {
            call.edit(Edit::SetSchedule(call.get("schedule"), settings))
        }),
        Endpoint::new(Delete, SCHEDULE, "delete_schedule", |call, ()| {
            call.edit(Edit::DeleteSchedule(call.get("schedule")))
        }),
    ]
}

fn access() -> Vec<Endpoint> {
    const HOST: &str = "/hosts/{host}";
    vec![
        Endpoint::new(Get, "/hosts", "list_hosts", |call, ()| {
            call.page_of(call.client.hosts(call.optional("pool"))?, |host| &host.name)
        })
        .paged(),
        Endpoint::new(Post, "/hosts", "create_host", |call, new| {
            call.client.create_host(call.optional("pool"), new)
        }),
        Endpoint::new(Get, HOST, "get_host", |call, ()| {
            call.client.host(call.optional("pool"), &call.get("host"))
        }),
        Endpoint::new(Patch, HOST, "update_host", |call, update| {
            call.client.update_host(call.optional("pool"), &call.get("host"), update)
        }),
        Endpoint::new(Delete, HOST, "delete_host", |call, ()| {
            call.client.delete_host(call.optional("pool"), &call.get("host"))
        }),
        Endpoint::new(Delete, "/hosts/{host}/sessions", "disconnect_host", |call, ()| {
            call.client.disconnect_host(call.optional("pool"), &call.get("host"))
        }),
        Endpoint::new(Get, "/tokens", "list_tokens", |call, ()| {
            call.page_of(call.client.tokens(call.optional("pool"))?, |token| &token.name)
        })
        .paged(),
        Endpoint::new(Post, "/tokens", "create_token", |call, new| {
            call.client.create_token(call.optional("pool"), new)
        }),
        Endpoint::new(Delete, "/tokens/{token}", "delete_token", |call, ()| {
            call.client.delete_token(call.optional("pool"), &call.get("token"))
        }),
    ]
}
