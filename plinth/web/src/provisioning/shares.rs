//! The API's operations on shares. Those that change something run commands as root on the hosts, so they need a superuser.

use pool_api::procedures::{
    Job, NewShare, PoolTask, Share, ShareHosts, ShareInvitation, ShareSize, ShareStatus, ShareTask,
    SnapshotMount, TaskAction, check_share_hosts,
};
use pool_catalog::api::Page;

use super::access::Access::{Admin, Superuser};
use super::endpoint::Method::{Delete, Get, Post, Put};
use super::endpoint::{Call, CallResult, EmptyBody, Endpoint, ParameterKind};

const SHARES: &str = "/pools/{pool}/shares";
const SHARE: &str = "/pools/{pool}/shares/{share}";
const HOST: &str = "/pools/{pool}/shares/{share}/hosts/{host}";

impl Call {
    fn start_on_share(&self, verb: &str, name: String, task: ShareTask) -> CallResult<Job> {
        let pool = self.existing_pool()?;
        let title = format!("{verb} share {pool}/{name}");
        let task = PoolTask::Share(name, task);
        task.check()?;

        self.start_job(title, TaskAction::Pool(pool, task))
    }

    fn change_share(&self, verb: &str, task: ShareTask) -> CallResult<Job> {
        self.start_on_share(verb, self.get("share"), task)
    }
}

pub fn endpoints() -> Vec<Endpoint> {
    vec![
        Endpoint::new(Get, SHARES, "list_shares", |call, ()| {
            let all = call.client.shares(Some(&call.get("pool")))?;
            Page::select(all.into_iter().map(|share| (share.name.clone(), share)), &call.page(), |_, share: Share| Ok(share))
        })
        .describe("Lists a pool's shares, without asking their hosts.")
        .paged(),
        Endpoint::privileged(Admin, Get, SHARE, "get_share", |call, ()| {
            call.run_on_pool::<ShareStatus>(PoolTask::Share(call.get("share"), ShareTask::Show))
        })
        .describe("Asks a share's hosts whether it is mounted, and returns its problems."),
        Endpoint::privileged(Superuser, Post, "/share-invitations", "invite_share_hosts", |call, new: ShareHosts| {
            check_share_hosts(&new.hosts)?;
            call.run::<Vec<ShareInvitation>>(TaskAction::InviteShareHosts(new))
        })
        .describe("Returns a command for each host that the storage cannot reach. Running it there gives the storage nodes root on that host."),
        Endpoint::privileged(Superuser, Post, SHARES, "create_share", |call, new: NewShare| {
            call.start_on_share("Create", new.name.clone(), ShareTask::Create(new))
        })
        .describe("Starts a job that creates a shared file system, and mounts it on its hosts. Its result is the share.")
        .with("dry_run", ParameterKind::Flag, "Change nothing, and return a finished job with the steps"),
        Endpoint::privileged(Superuser, Post, "/pools/{pool}/shares/{share}/grow", "grow_share", |call, size: ShareSize| {
            call.change_share("Grow", ShareTask::Grow(size))
        })
        .describe("Starts a job that grows a share while it is in use. Its result is the share."),
        Endpoint::privileged(Superuser, Put, HOST, "add_share_host", |call, EmptyBody {}| {
            call.change_share("Add a host to", ShareTask::AddHost(call.get("host")))
        })
        .describe("Starts a job that mounts a share on one more host. Its result is the share."),
        Endpoint::privileged(Superuser, Delete, HOST, "remove_share_host", |call, ()| {
            call.change_share("Remove a host from", ShareTask::RemoveHost(call.get("host")))
        })
        .describe("Starts a job that unmounts a share on a host, and kills the processes that use it. It needs a confirmation. Its result is the share.")
        .confirmed(),
        Endpoint::privileged(Superuser, Put, "/pools/{pool}/shares/{share}/snapshots/{snapshot}", "create_share_snapshot", |call, EmptyBody {}| {
            call.change_share("Take a snapshot of", ShareTask::Snapshot(call.get("snapshot")))
        })
        .describe("Starts a job that takes a snapshot while the file system is frozen. Its result is the snapshot."),
        Endpoint::privileged(Superuser, Post, "/pools/{pool}/shares/{share}/snapshots/{snapshot}/mount", "mount_share_snapshot", |call, at: SnapshotMount| {
            call.change_share("Mount a snapshot of", ShareTask::Mount(call.get("snapshot"), at))
        })
        .describe("Starts a job that mounts a snapshot read-only. Its result is the new share SHARE.SNAPSHOT, which you delete to unmount it."),
        Endpoint::privileged(Superuser, Delete, SHARE, "delete_share", |call, ()| {
            call.change_share("Delete", ShareTask::Delete { snapshots: call.flag("snapshots") })
        })
        .describe("Starts a job that unmounts a share on all hosts, and deletes its volume. It needs a confirmation. Its result is an outcome.")
        .with("snapshots", ParameterKind::Flag, "Also delete its snapshots")
        .confirmed(),
    ]
}
