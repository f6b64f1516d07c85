//! Runs administrative requests on a mount.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use gfs2_api::AdminCommand;
use gfs2_core::node::{Atime, FileId, GlockMode, GlockView, Node, NodeError, UserError};
use gfs2_formats::ondisk::dirents;
use runtime::task;
use serde_json::{Value, json};

use crate::lifecycle::{MountHandle, MountPhase, atime, quotas};
use crate::mount_error::NodeCallError;

/// The maximum number of glocks in a listing.
const GLOCKS_MAX: usize = 50_000;
/// How long to resolve a path before reporting the component at which resolution is blocked.
const PATH_WALK_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the FUSE connection may take to end after an unmount. It stays open if the file system is also mounted elsewhere.
const FUSE_CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// The file system thaws automatically if the client does not confirm the freeze within this time.
const FREEZE_CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason why an administrative request failed.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    #[error("the node daemon was restarted and no longer serves this mount; unmount it and mount it again")]
    UnknownMount,
    #[error(transparent)]
    Node(#[from] NodeCallError),
    #[error("{}: {}", base::text::escape_unprintable(.0), .1)]
    PathLookup(String, NodeError),
    #[error(transparent)]
    Locks(#[from] ha_engine::locks::LockManagerError),
    #[error(transparent)]
    Device(#[from] block::IoError),
    #[error(transparent)]
    Thread(#[from] std::io::Error),
    #[error("the file system was thawed before the freeze was confirmed")]
    Thawed,
}

fn owner(owner: gfs2_api::QuotaOwner) -> gfs2_formats::ondisk::Owner {
    match owner {
        gfs2_api::QuotaOwner::User(id) => gfs2_formats::ondisk::Owner::User(id),
        gfs2_api::QuotaOwner::Group(id) => gfs2_formats::ondisk::Owner::Group(id),
    }
}

fn api_owner(owner: gfs2_formats::ondisk::Owner) -> gfs2_api::QuotaOwner {
    match owner {
        gfs2_formats::ondisk::Owner::User(id) => gfs2_api::QuotaOwner::User(id),
        gfs2_formats::ondisk::Owner::Group(id) => gfs2_api::QuotaOwner::Group(id),
    }
}

fn quota((owner, quota): (gfs2_formats::ondisk::Owner, gfs2_formats::ondisk::Quota)) -> gfs2_api::QuotaInfo {
    gfs2_api::QuotaInfo { owner: api_owner(owner), limit: quota.limit, warn: quota.warn, value: quota.value }
}

fn glock(view: &GlockView) -> gfs2_api::GlockInfo {
    let name = |mode: GlockMode| if mode == GlockMode::Shared { "SH" } else { "EX" }.to_owned();
    gfs2_api::GlockInfo {
        name: view.glock.to_string(),
        state: view.held.map_or_else(|| "UN".into(), |(mode, _)| name(mode)),
        seconds: view.requested.or(view.held).map_or(0.0, |(_, since)| since.as_secs_f64()),
        target: view.requested.map(|(mode, _)| name(mode)),
        demote: view.demote_request.map(name),
        waiters: view.waiters,
        releases: view.releases,
    }
}

/// Resolves a path from the root without taking the last component's glock. Records its progress in `position`.
async fn resolve_path(
    node: &Node,
    names: Vec<String>,
    position: Arc<Mutex<(usize, FileId)>>,
) -> Result<(), NodeError> {
    let mut file = node.cache.root();
    for (index, name) in names.iter().enumerate() {
        let entries = node.list(file, u64::from(dirents::hash(name.as_bytes())) << 16, 1, false).await?;
        let (entry, _) =
            entries.iter().find(|(entry, _)| entry.name == name.as_bytes()).ok_or(UserError::NotFound)?;
        file = FileId::of(entry.inum);
        *base::lock(&position) = (index + 1, file);
    }

    Ok(())
}

fn path_lock_info(mount: &MountHandle, names: &[String]) -> Result<gfs2_api::PathLockInfo, AdminError> {
    let position = Arc::new(Mutex::new((0, mount.with_node(|node| node.cache.root())?)));
    let shared = Arc::clone(&position);
    let components = names.to_vec();
    if let Ok(Err(e)) = mount
        .spawn(async move |node| resolve_path(node, components, shared).await)
        .recv_timeout(PATH_WALK_TIMEOUT)
    {
        return Err(AdminError::PathLookup(names.join("/"), e));
    }

    let (count, file) = *base::lock(&position);
    let (local_glocks, blocked_by) = mount.with_node(move |node| {
        (node.glocks.views(|view| view.glock == file.glock()), node.glocks.blocked_by())
    })?;
    let unknown = || gfs2_api::GlockInfo {
        name: file.glock().to_string(),
        state: "UN".into(),
        ..gfs2_api::GlockInfo::default()
    };

    let cluster = mount
        .lockspace
        .as_ref()
        .map(|space| space.locks.explain_contention(&space.name, &file.glock().name()));

    Ok(gfs2_api::PathLockInfo {
        path: format!("/{}", names[..count].join("/")),
        glock: local_glocks.first().map_or_else(unknown, glock),
        cluster: cluster.transpose()?,
        blocked_by,
    })
}

fn grow(mount: &MountHandle, report: &mut dyn FnMut(u64)) -> Result<(u64, u64), AdminError> {
    let device = mount.device().ok_or(NodeCallError::Unmounted)?;
    let size = device.refresh()?.size_bytes;
    let bytes = mount.with_node(|node| node.system(|system| system.geometry.bytes()))?;
    let end_block = Arc::new(AtomicU64::new(0));
    let shared = Arc::clone(&end_block);
    let mut report_progress = || report(end_block.load(Ordering::Relaxed) * bytes);

    Ok(mount.run(&mut report_progress, async move |node| {
        node.admin.grow(size / bytes, |end| shared.store(end, Ordering::Relaxed)).await
    })?)
}

fn wait_until_closed(mount: &MountHandle, report_progress: &mut dyn FnMut()) -> Result<(), NodeCallError> {
    mount.release_sentinel(|| {
        report_progress();
        true
    });

    loop {
        match mount.wait_until_closed(FUSE_CLOSE_TIMEOUT) {
            Some(result) => return result,
            None if mount.with_node(|node| node.directory_locks.has_leftover_guard()) == Ok(true) => {
                report_progress();
            }
            // The file system is also mounted at another path or in another namespace.
            None if mount.state().phase == MountPhase::Mounted => {
                return mount.run(report_progress, async |node| node.commit().await);
            }
            None => report_progress(),
        }
    }
}

async fn write_back_unless_frozen(node: &Node) -> Result<(), NodeError> {
    if node.is_frozen() { Ok(()) } else { node.cache.write_back_mappings().await }
}

fn freeze(mount: &Arc<MountHandle>, report_progress: &mut dyn FnMut()) -> Result<(), AdminError> {
    mount.run(report_progress, async |node| {
        write_back_unless_frozen(node).await?;
        node.admin.freeze().await
    })?;

    mount.state().freezes += 1;
    let (count, mount) = (mount.state().freezes, Arc::clone(mount));
    let body = move || {
        std::thread::sleep(FREEZE_CONFIRM_TIMEOUT);
        let is_unconfirmed = mount.state().freezes == count;
        if is_unconfirmed && mount.with_node(|node| node.admin.thaw()) == Ok(true) {
            tracing::warn!(path = %mount.options.path, "GFS2: thawed the file system because its freeze was not confirmed in time");
        }
    };

    Ok(task::detach("gfs2-freeze", body)?)
}

pub fn run(
    mount: &Arc<MountHandle>,
    command: AdminCommand,
    report: &mut dyn FnMut(u64),
) -> Result<Value, AdminError> {
    if command == AdminCommand::Grow {
        return grow(mount, report).map(|ends| json!(ends));
    }

    let report_progress = &mut || report(0);
    match command {
        AdminCommand::Freeze => freeze(mount, report_progress).map(|()| Value::Null),
        AdminCommand::ConfirmFreeze => {
            mount.state().freezes += 1;
            let is_frozen = mount.with_node(|node| node.status().is_frozen)?;
            if is_frozen { Ok(Value::Null) } else { Err(AdminError::Thawed) }
        }
        AdminCommand::Measure => {
            let device = mount.device().ok_or(NodeCallError::Unmounted)?;
            device.refresh()?;
            Ok(Value::Null)
        }
        AdminCommand::SetAccessTimes { times, is_read_only } => {
            let atime = if is_read_only { Atime::Never } else { atime(times.noatime, times.strictatime) };
            mount.with_node(move |node| node.set_atime(atime, times.nodiratime))?;
            mount.state().access_times = Some(times);
            Ok(Value::Null)
        }
        AdminCommand::Await => Ok(wait_until_closed(mount, report_progress).map(|()| Value::Null)?),
        AdminCommand::ExplainPath(names) => path_lock_info(mount, &names).map(|info| json!(info)),
        command => Ok(mount.run(report_progress, async move |node| run_on_node(node, command).await)?),
    }
}

async fn run_on_node(node: &Node, command: AdminCommand) -> Result<Value, NodeError> {
    match command {
        AdminCommand::Thaw => return Ok(json!(node.admin.thaw())),
        AdminCommand::Withdraw => {
            // If the commit fails, the changes are lost either way.
            if let Err(e) = node.commit().await {
                tracing::warn!(error = %e, "GFS2: cannot commit before the requested withdraw");
            }

            node.withdraw("withdrawing from cluster at user's request");
            node.wait_until_left().await;
        }
        AdminCommand::Sync => {
            write_back_unless_frozen(node).await?;
            node.commit().await?;

            if !node.status().is_frozen {
                node.accounting.merge_quota_and_statfs().await?;
                node.commit().await?;
            }
        }
        AdminCommand::Totals => {
            return node.statfs().await.map(|all| json!([all.total, all.free, all.dinodes]));
        }
        AdminCommand::AddJournal(mib) => {
            return node.admin.add_journal(mib << 20).await.map(|jid| json!(jid));
        }
        AdminCommand::Journals => return node.admin.journals().await.map(|bytes| json!(bytes)),
        AdminCommand::Quotas => {
            return Ok(json!(node.admin.quotas().await?.into_iter().map(quota).collect::<Vec<_>>()));
        }
        AdminCommand::Quota(quota_owner) => {
            return Ok(json!(quota((owner(quota_owner), node.admin.quota(owner(quota_owner)).await?))));
        }
        AdminCommand::SetQuota(quota_owner, values) => {
            node.admin.set_quota(owner(quota_owner), values).await?;
        }
        AdminCommand::Usage => {
            return Ok(json!(
                node.usage()
                    .await?
                    .into_iter()
                    .map(|(quota_owner, blocks)| (api_owner(quota_owner), blocks))
                    .collect::<Vec<_>>()
            ));
        }
        AdminCommand::MakeWritable => node.make_writable()?,
        AdminCommand::SetQuotas(mode) => node.admin.set_quotas(quotas(mode)),
        AdminCommand::Glocks => {
            let mut all = node.glocks.views(|view| view.held.is_some() || view.requested.is_some());
            all.sort_by_key(|view| view.requested.is_none() && view.demote_request.is_none());
            return Ok(json!(all.iter().take(GLOCKS_MAX).map(glock).collect::<Vec<_>>()));
        }
        AdminCommand::Grow
        | AdminCommand::Await
        | AdminCommand::ExplainPath(_)
        | AdminCommand::Freeze
        | AdminCommand::ConfirmFreeze
        | AdminCommand::Measure
        | AdminCommand::SetAccessTimes { .. } => {
            return Err(UserError::Invalid.into());
        }
    }
    Ok(Value::Null)
}
