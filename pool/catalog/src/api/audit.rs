//! Describes edits for the audit log.

use std::collections::BTreeSet;
use std::fmt;

use base::text::escape_unprintable;

use super::protection::{Follower, GroupEdit};
use super::requests::{AccessEdit, Edit, LunRelease, NewVolume, ScheduleSettings, VolumeUpdate};
use crate::Host;
use crate::mirrors::{MirrorEdit, TransferEdit};
use crate::stream::TransferScope;

/// Lists `names` after `label`, unless there are none.
fn clause<'a>(label: &str, names: impl IntoIterator<Item = &'a String>) -> String {
    let names: BTreeSet<&str> = names.into_iter().map(String::as_str).collect();
    if names.is_empty() { String::new() } else { format!(" {label}={}", Vec::from_iter(names).join(",")) }
}

fn setting(label: &str, value: Option<impl fmt::Display>) -> String {
    value.map(|value| format!(" {label}={value}")).unwrap_or_default()
}

/// One line without secrets. It is escaped, because a request can contain names that no rule checks.
impl fmt::Display for Edit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = String::new();
        self.describe(&mut text)?;

        f.write_str(&escape_unprintable(&text))
    }
}

impl Edit {
    fn describe(&self, f: &mut impl fmt::Write) -> fmt::Result {
        match self {
            Edit::CreateVolume(NewVolume {
                name,
                size_bytes,
                source,
                hosts,
                reserved,
                labels,
                write_cache,
                ..
            }) => {
                let details = [
                    setting("size", *size_bytes),
                    clause("source", source),
                    clause("hosts", hosts),
                    setting("reserved", reserved.then_some(true)),
                    clause("labels", labels.keys()),
                    setting("write-cache", *write_cache),
                ];
                write!(f, "create volume {name}{}", details.concat())
            }
            Edit::UpdateVolume(
                name,
                VolumeUpdate { size_bytes, iops, bytes_per_second, reserved, labels, write_cache },
            ) => {
                let details = [
                    setting("size", *size_bytes),
                    setting("iops", *iops),
                    setting("bandwidth", *bytes_per_second),
                    setting("reserved", *reserved),
                    clause("labels", labels.keys()),
                    setting("write-cache", *write_cache),
                ];
                write!(f, "update volume {name}{}", details.concat())
            }
            Edit::Map(name, hosts, options) => {
                write!(
                    f,
                    "map volume {name}{}{}",
                    clause("hosts", hosts),
                    setting("read-only", options.read_only)
                )
            }
            Edit::Unmap(name, hosts) => write!(f, "unmap volume {name}{}", clause("hosts", hosts)),
            Edit::ReleaseLuns(LunRelease { initiator, luns, .. }) => {
                write!(f, "release LUNs of {initiator} count={}", luns.len())
            }
            Edit::DeleteVolume { name, snapshots } | Edit::DeleteVolumeWithWwn { name, snapshots, .. } => {
                write!(f, "delete volume {name} snapshots={snapshots}")
            }
            Edit::PurgeVolume { name, snapshots, .. } => {
                write!(f, "purge volume {name} snapshots={snapshots}")
            }
            Edit::PurgeSnapshot(name) => write!(f, "purge snapshot {name}"),
            Edit::LockSnapshot(name, lock) => write!(f, "lock snapshot {name} until={}", lock.until),
            Edit::Undelete(id, undeletion) => {
                write!(f, "undelete item {id}{}", clause("as", &undeletion.name))
            }
            Edit::PurgeTrash(id) => write!(f, "purge item {id} of the trash"),
            Edit::RefreshClone(name, refresh) => {
                write!(
                    f,
                    "refresh clone {name} snapshot={}{}",
                    refresh.snapshot,
                    clause("keep-as", &refresh.keep_as)
                )
            }
            Edit::Group(name, edit) => edit.describe(name, f),
            Edit::StartImport(name, import) => {
                write!(f, "import volume {name} from={}", import.source.location)
            }
            Edit::ReplaceImportSource(name, import, _) => {
                write!(f, "continue the import of volume {name} from={}", import.source.location)
            }
            Edit::Move(name, _, edit) => edit.describe(name, f),
            Edit::CancelImport(name) => write!(f, "cancel the import of volume {name}"),
            Edit::CreateSnapshot(new) => {
                write!(f, "create snapshot {}{}", new.name, clause("volumes", &new.volumes))
            }
            Edit::DeleteSnapshot(name) => write!(f, "delete snapshot {name}"),
            Edit::Rollback(name) => write!(f, "roll back to {name}"),
            Edit::RollbackWithSize(name) => write!(f, "roll back to {name} restore-size=true"),
            Edit::SnapshotAndRollback { to, restores_size, keep_as } => {
                write!(
                    f,
                    "roll back to {to}{} keep-as={keep_as}",
                    setting("restore-size", restores_size.then_some(true))
                )
            }
            Edit::RenameVolume(old, new) => write!(f, "rename volume {old} to {}", new.name),
            Edit::MapSnapshot(name, hosts, _) => write!(f, "map snapshot {name}{}", clause("hosts", hosts)),
            Edit::UnmapSnapshot(name, hosts) => write!(f, "unmap snapshot {name}{}", clause("hosts", hosts)),
            Edit::SetSchedule(name, ScheduleSettings { volumes, every_seconds, keep, retention }) => {
                write!(
                    f,
                    "set schedule {name} every={every_seconds}s keep={keep}{}{}",
                    setting("retention", Some(retention).filter(|retention| !retention.is_empty())),
                    clause("volumes", volumes)
                )
            }
            Edit::DeleteSchedule(name) => write!(f, "delete schedule {name}"),
            Edit::RunSchedule(name) => write!(f, "run schedule {name}"),
            Edit::Mirror(name, edit) => edit.describe(name, f),
            Edit::Transfer(TransferEdit::Commit(TransferScope::Restore { volume, .. }, _)) => {
                write!(f, "restore volume {volume}")
            }
            Edit::Transfer(
                TransferEdit::Commit(TransferScope::Import(volume), _)
                | TransferEdit::CommitChangedImport(volume),
            ) => {
                write!(f, "finish the import of volume {volume}")
            }
            Edit::Transfer(TransferEdit::TakeCopy(name, true)) => write!(f, "fail back mirror {name}"),
            Edit::Transfer(_) => f.write_str("continue a transfer"),
            Edit::Retire(true) => f.write_str("start deleting the pool"),
            Edit::Retire(false) => f.write_str("cancel deleting the pool"),
            Edit::Access(edit) => edit.describe(f),
        }
    }
}

impl MirrorEdit {
    fn describe(&self, name: &str, f: &mut impl fmt::Write) -> fmt::Result {
        match self {
            MirrorEdit::Create(_, settings, volumes) => {
                write!(f, "set mirror {name} to={}{}", settings.url, clause("volumes", volumes))
            }
            MirrorEdit::Accept(_, settings) => write!(
                f,
                "accept mirror {name} keep={} every={}s",
                settings.keep, settings.keep_every_seconds
            ),
            MirrorEdit::Remove(volumes) => {
                write!(f, "remove from mirror {name}{}", clause("volumes", volumes))
            }
            MirrorEdit::ForcePromote => write!(f, "force the promotion of mirror {name}"),
            MirrorEdit::Promote => write!(f, "promote mirror {name}"),
            MirrorEdit::FailBack(_, settings) => {
                write!(f, "fail back mirror {name} from={}", settings.url)
            }
            MirrorEdit::Delete => write!(f, "delete mirror {name}"),
        }
    }
}

impl GroupEdit {
    fn describe(&self, name: &str, f: &mut impl fmt::Write) -> fmt::Result {
        match self {
            GroupEdit::Create(volumes) => {
                write!(f, "create protection group {name}{}", clause("volumes", volumes))
            }
            GroupEdit::Update(update) => {
                let volumes = clause("add", &update.add_volumes) + &clause("remove", &update.remove_volumes);
                write!(f, "update protection group {name}{volumes}")
            }
            GroupEdit::Follow(Follower::Schedule(own)) => {
                write!(f, "let schedule {own} follow protection group {name}")
            }
            GroupEdit::Follow(Follower::Mirror(own)) => {
                write!(f, "let mirror {own} follow protection group {name}")
            }
            GroupEdit::Snapshot(snapshot) => {
                write!(f, "create snapshot {snapshot} of protection group {name}")
            }
            GroupEdit::Rollback(to) => {
                write!(
                    f,
                    "roll protection group {name} back to {}{}",
                    to.snapshot,
                    clause("keep-as", &to.keep_as)
                )
            }
            GroupEdit::Delete => write!(f, "delete protection group {name}"),
        }
    }
}

impl AccessEdit {
    fn describe(&self, f: &mut impl fmt::Write) -> fmt::Result {
        match self {
            AccessEdit::CreateHost(name, Host { initiators, groups, secret }) => {
                let names = clause("initiators", initiators) + &clause("groups", groups);
                write!(f, "create host {name} chap={}{names}", secret.is_some())
            }
            AccessEdit::UpdateHost(name, update) => {
                let details = [
                    setting(
                        "chap",
                        update.secret.as_ref().map(|_| "new-secret").or(update.chap.map(|_| "off")),
                    ),
                    setting("old-secret", update.keep_old_secret.then_some("kept")),
                    setting("old-secret", update.drop_old_secret.then_some("dropped")),
                    clause("add-initiators", &update.add_initiators),
                    clause("remove-initiators", &update.remove_initiators),
                    clause("add-groups", &update.add_groups),
                    clause("remove-groups", &update.remove_groups),
                ];
                write!(f, "update host {name}{}", details.concat())
            }
            AccessEdit::DeleteHost(name) => write!(f, "delete host {name}"),
            AccessEdit::CreateToken(name, token) => {
                write!(f, "create token {name} role={}", token.role)
            }
            AccessEdit::CreateScopedToken(name, token, scope)
            | AccessEdit::CreateTokenWithTerms(name, token, scope, _) => {
                let details = [
                    clause("prefix", &scope.prefix),
                    setting("expires", scope.expires),
                    setting("superuser", scope.is_superuser.then_some(true)),
                ];
                write!(f, "create token {name} role={}{}", token.role, details.concat())
            }
            AccessEdit::DeleteToken(name) => write!(f, "delete token {name}"),
            AccessEdit::Adopt => f.write_str("adopt the pool, and delete its tokens"),
            AccessEdit::Follow(_) => f.write_str("update the hosts and tokens"),
        }
    }
}

impl crate::moves::MoveEdit {
    fn describe(&self, name: &str, f: &mut impl fmt::Write) -> fmt::Result {
        match self {
            Self::Start(pool, _) => write!(f, "move volume {name} to={pool}"),
            Self::Accept(accepted) => write!(f, "receive volume {name} from={}", accepted.0.peer),
            Self::Snapshot | Self::Seal | Self::Update(_) => write!(f, "continue the move of volume {name}"),
            Self::Release => write!(f, "stop serving volume {name}"),
            Self::Activate(_) => write!(f, "start serving volume {name}"),
            Self::Finish => write!(f, "finish the move of volume {name}"),
            Self::Cancel | Self::Forget | Self::TakeBack | Self::ForceBack | Self::Discard => {
                write!(f, "cancel the move of volume {name}")
            }
        }
    }
}
