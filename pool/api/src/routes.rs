//! Translates commands into requests to the REST API.

use pool_catalog::api::{
    Command, DiskChange, Edit, Follower, GroupEdit, NewGroup, Outcome, Query, SnapshotName,
};
use pool_catalog::mirrors::MirrorEdit;
use pool_catalog::{ErrorKind, PoolResult, names};
use serde_json::{Value, json};

use crate::requires_storage_node;
use crate::rest::{Method, RestClient, with_page, with_parameter};

/// The path of a `kind` of object. A valid name cannot select another route.
pub fn object_path(kind: &str, name: &str) -> PoolResult<String> {
    names::check(kind, name).map(|()| format!("{kind}s/{name}"))
}

/// Restricts a request for hosts or tokens to one pool.
pub fn scoped(path: &str, pool: Option<&str>) -> String {
    with_parameter(path, "pool", pool)
}

/// The routes of one pool.
pub struct PoolRoutes<'a> {
    api: &'a RestClient,
    pool: String,
}

impl PoolRoutes<'_> {
    pub fn send(api: &RestClient, pool: &str, command: &Command) -> PoolResult<Value> {
        let routes = PoolRoutes { api, pool: object_path("pool", pool)? };
        match command {
            Command::Query(query) => api.get(&routes.query_path(query)?),
            Command::Edit(edit) => Ok(json!(routes.edit(edit)?)),
            Command::Activity => api.get(&routes.path("activity")),
            Command::Disks(DiskChange::CancelRemoval) => api.delete(&routes.path("disk-removal")),
            _ => Err(requires_storage_node()),
        }
    }

    fn path(&self, rest: &str) -> String {
        format!("{}/{rest}", self.pool)
    }

    fn volume(&self, name: &str) -> PoolResult<String> {
        Ok(self.path(&object_path("volume", name)?))
    }

    fn snapshot(&self, SnapshotName { volume, name }: &SnapshotName) -> PoolResult<String> {
        Ok(format!("{}/{}", self.volume(volume)?, object_path("snapshot", name)?))
    }

    fn group(&self, name: &str) -> PoolResult<String> {
        names::check("protection group", name).map(|()| self.path(&format!("protection-groups/{name}")))
    }

    fn edit_group(&self, name: &str, edit: &GroupEdit) -> PoolResult<Outcome> {
        let api = self.api;
        let group = self.group(name)?;

        match edit {
            GroupEdit::Create(volumes) => {
                let new = NewGroup { name: name.to_owned(), volumes: volumes.clone() };
                api.send(&Method::POST, &self.path("protection-groups"), &new)
            }
            GroupEdit::Update(update) => api.send(&Method::PATCH, &group, update),
            GroupEdit::Follow(follower) => {
                let path = match follower {
                    Follower::Schedule(name) => object_path("schedule", name)?,
                    Follower::Mirror(name) => object_path("mirror", name)?,
                };
                api.send(&Method::PUT, &format!("{group}/{path}"), &json!({}))
            }
            GroupEdit::Snapshot(name) => {
                api.send(&Method::POST, &(group + "/snapshots"), &json!({ "name": name }))
            }
            GroupEdit::Rollback(rollback) => api.send(&Method::POST, &(group + "/rollback"), rollback),
            GroupEdit::Delete => api.delete(&group),
        }
    }

    fn query_path(&self, query: &Query) -> PoolResult<String> {
        let (list, page) = match query {
            Query::Volume(name) => return self.volume(name),
            Query::Snapshot(name) => return self.snapshot(name),
            Query::Volumes(page) => ("volumes".into(), page),
            Query::LabeledVolumes(selector, page) => {
                (with_parameter("volumes", "label", Some(selector)), page)
            }
            Query::Snapshots(volume, page) => {
                (with_parameter("snapshots", "volume", volume.as_deref()), page)
            }
            Query::Group(name) => return self.group(name),
            Query::Groups(page) => ("protection-groups".into(), page),
            Query::Trash(page) => ("trash".into(), page),
            Query::Imports(page) => ("imports".into(), page),
            Query::Moves(page) => ("moves".into(), page),
            Query::Schedules(page) => ("schedules".into(), page),
            Query::StaleLuns(page) => ("stale-luns".into(), page),
            Query::Audit(page) => ("audit".into(), page),
            Query::Mirrors(page) => ("mirrors".into(), page),
            Query::MirrorRecord(_)
            | Query::MoveStatus(_)
            | Query::Pool
            | Query::Hosts
            | Query::Access
            | Query::Identity => {
                return Err(requires_storage_node());
            }
        };
        Ok(with_page(&self.path(&list), page))
    }

    /// The API changes one mapping at a time, so several hosts could not be changed atomically.
    fn mapping(object: &str, hosts: &[String]) -> PoolResult<String> {
        let [host] = hosts else {
            return Err(ErrorKind::Invalid.error("with --api, map or unmap one host or group at a time"));
        };

        names::check("host", host)?;
        Ok(format!("{object}/mappings/{host}"))
    }

    fn edit(&self, edit: &Edit) -> PoolResult<Outcome> {
        let api = self.api;
        let schedule = |name| object_path("schedule", name).map(|path| self.path(&path));

        // These routes reply with the object, not with an outcome.
        let changed = |_: Value| Outcome { changed: true };
        match edit {
            Edit::CreateVolume(new) => {
                names::check("volume", &new.name)?;
                api.send(&Method::POST, &self.path("volumes"), new)
            }
            Edit::UpdateVolume(name, update) => {
                api.send(&Method::PATCH, &self.volume(name)?, update).map(changed)
            }
            Edit::Map(name, hosts, options) => {
                api.send(&Method::PUT, &Self::mapping(&self.volume(name)?, hosts)?, options).map(changed)
            }
            Edit::Unmap(name, hosts) => api.delete(&Self::mapping(&self.volume(name)?, hosts)?).map(changed),
            Edit::Rollback(SnapshotName { volume, name }) => api
                .send(&Method::POST, &(self.volume(volume)? + "/rollback"), &json!({ "snapshot": name }))
                .map(changed),
            Edit::RollbackWithSize(SnapshotName { volume, name }) => {
                let body = json!({ "snapshot": name, "restore_size": true });
                api.send(&Method::POST, &(self.volume(volume)? + "/rollback"), &body).map(changed)
            }
            Edit::SnapshotAndRollback { to, restores_size, keep_as } => {
                let body = json!({ "snapshot": to.name, "restore_size": restores_size, "keep_as": keep_as });
                api.send(&Method::POST, &(self.volume(&to.volume)? + "/rollback"), &body).map(changed)
            }
            Edit::RenameVolume(name, rename) => {
                api.send(&Method::POST, &(self.volume(name)? + "/rename"), rename).map(changed)
            }
            Edit::MapSnapshot(name, hosts, options) => {
                api.send(&Method::PUT, &Self::mapping(&self.snapshot(name)?, hosts)?, options).map(changed)
            }
            Edit::UnmapSnapshot(name, hosts) => {
                api.delete(&Self::mapping(&self.snapshot(name)?, hosts)?).map(changed)
            }
            Edit::DeleteVolume { name, snapshots } => {
                api.delete(&format!("{}?snapshots={snapshots}", self.volume(name)?))
            }
            Edit::DeleteVolumeWithWwn { name, snapshots, wwn } => api.delete(&with_parameter(
                &format!("{}?snapshots={snapshots}", self.volume(name)?),
                "wwn",
                Some(wwn),
            )),
            Edit::PurgeVolume { name, snapshots, wwn } => api.delete(&with_parameter(
                &format!("{}?snapshots={snapshots}&purge=true", self.volume(name)?),
                "wwn",
                wwn.as_deref(),
            )),
            Edit::PurgeSnapshot(name) => api.delete(&(self.snapshot(name)? + "?purge=true")),
            Edit::LockSnapshot(name, lock) => {
                api.send(&Method::PUT, &(self.snapshot(name)? + "/lock"), lock).map(changed)
            }
            Edit::RefreshClone(name, refresh) => {
                api.send(&Method::POST, &(self.volume(name)? + "/refresh"), refresh).map(changed)
            }
            Edit::Undelete(id, undeletion) => {
                api.send(&Method::POST, &self.path(&format!("trash/{id}/undelete")), undeletion)
            }
            Edit::PurgeTrash(id) => api.delete(&self.path(&format!("trash/{id}"))),
            Edit::Group(name, edit) => self.edit_group(name, edit),
            Edit::CancelImport(name) => api.delete(&self.path(&object_path("import", name)?)),
            Edit::Mirror(name, MirrorEdit::Remove(volumes)) => {
                let path = self.path(&object_path("mirror", name)?) + "/remove-volumes";
                api.send(&Method::POST, &path, &json!({ "volumes": volumes }))
            }
            Edit::ReleaseLuns(release) => api.send(&Method::POST, &self.path("stale-luns/release"), release),
            Edit::CreateSnapshot(new) => api.send(&Method::POST, &self.path("snapshots"), new),
            Edit::DeleteSnapshot(name) => api.delete(&self.snapshot(name)?),
            Edit::SetSchedule(name, settings) => api.send(&Method::PUT, &schedule(name)?, settings),
            Edit::DeleteSchedule(name) => api.delete(&schedule(name)?),
            Edit::RunSchedule(_)
            | Edit::Access(_)
            | Edit::Retire(_)
            | Edit::StartImport(..)
            | Edit::ReplaceImportSource(..)
            | Edit::Move(..)
            | Edit::Mirror(..)
            | Edit::Transfer(_) => Err(requires_storage_node()),
        }
    }
}
