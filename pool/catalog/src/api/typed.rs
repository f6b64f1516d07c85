//! Ties each [`Command`] to the type of its reply, for both the sender and the pool.
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::objects::SnapshotName;
use super::protection::{GroupView, ImportView, MoveView, TrashView};
use super::requests::{AccessRecords, Command, DamageSearch, PageRequest, Query, SyncRequest};
use super::views::{
    DamagePage, HostView, MirrorView, Outcome, Page, PoolActivity, PoolDetails, ScheduleView, SnapshotView,
    VolumeView,
};
use crate::AuditEntry;
use crate::mirrors::Mirror;

/// A command with a known reply.
pub trait Request: Into<Command> {
    /// The reply.
    type Reply: Serialize + DeserializeOwned;

    /// Unwraps a reply, unless it belongs to another command.
    fn from_reply(reply: Reply) -> Option<Self::Reply>;
}

impl From<Query> for Command {
    fn from(query: Query) -> Command {
        Command::Query(query)
    }
}

macro_rules! requests {
    ($($kind:ident::$name:ident $(($($field:ident: $type:ty),+))? => $reply:ty;)+) => {
        /// The reply to any command. Its JSON is that of its contents, so only the sender of the command can decode it.
        #[derive(Serialize)]
        #[serde(untagged)]
        pub enum Reply {$(
            #[doc = concat!("The reply to [`", stringify!($name), "`].")]
            $name($reply),
        )+}

        $(
        #[doc = concat!("See [`", stringify!($kind), "::", stringify!($name), "`].")]
        #[derive(Clone, Debug)]
        pub struct $name $(($(pub $type),+))?;

        impl From<$name> for Command {
            fn from($name $(($($field),+))?: $name) -> Command {
                $kind::$name $(($($field),+))?.into()
            }
        }

        impl Request for $name {
            type Reply = $reply;

            fn from_reply(reply: Reply) -> Option<$reply> {
                if let Reply::$name(reply) = reply { Some(reply) } else { None }
            }
        }
        )+
    };
}

requests! {
    Query::Pool => PoolDetails;
    Query::Volumes(page: PageRequest) => Page<VolumeView>;
    Query::LabeledVolumes(selector: String, page: PageRequest) => Page<VolumeView>;
    Query::Volume(name: String) => VolumeView;
    Query::Snapshots(volume: Option<String>, page: PageRequest) => Page<SnapshotView>;
    Query::Snapshot(name: SnapshotName) => SnapshotView;
    Query::Schedules(page: PageRequest) => Page<ScheduleView>;
    Query::Groups(page: PageRequest) => Page<GroupView>;
    Query::Group(name: String) => GroupView;
    Query::Trash(page: PageRequest) => Page<TrashView>;
    Query::Imports(page: PageRequest) => Page<ImportView>;
    Query::Moves(page: PageRequest) => Page<MoveView>;
    Query::MoveStatus(name: String) => crate::moves::MoveStatus;
    Query::Mirrors(page: PageRequest) => Page<MirrorView>;
    Query::MirrorRecord(name: String) => Option<Mirror>;
    Query::Hosts => Vec<HostView>;
    Query::StaleLuns(page: PageRequest) => Page<super::views::StaleLuns>;
    Query::Access => AccessRecords;
    Query::Audit(page: PageRequest) => Page<AuditEntry>;
    Query::Identity => super::views::Identity;
    Command::Edit(edit: super::requests::Edit) => Outcome;
    Command::Check(edit: super::requests::Edit) => Outcome;
    Command::Grow => Outcome;
    Command::Upgrade(is_dry_run: bool) => Outcome;
    Command::Disks(change: super::requests::DiskChange) => Outcome;
    Command::Key(change: super::encryption::KeyChange) => super::encryption::EncryptionView;
    Command::Disconnect(host: String) => Outcome;
    Command::UpdateAccess => ();
    Command::Activity => PoolActivity;
    Command::CheckUnreserved => ();
    Command::Integrity(action: checksums::integrity::IntegrityAction) => checksums::integrity::IntegrityStatus;
    Command::LocateDamage(search: DamageSearch) => DamagePage;
    Command::SyncMirror(request: SyncRequest) => bool;
}
