//! The API's operations for a node's maintenance, an upgrade of all hosts, and a shutdown of the site.

use pool_api::procedures::{LatestUpgrade, NewUpgrade, SiteTask, TaskAction};
use pool_catalog::api::Outcome;
use schemars::JsonSchema;
use serde::Deserialize;

use super::access::Access::Superuser;
use super::endpoint::Method::{Delete, Get, Post};
use super::endpoint::{Endpoint, ParameterKind};

const MAINTENANCE: &str = "/nodes/{node}/maintenance";
const UPGRADE: &str = "/cluster/upgrade";

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Resumption {}

fn with_dry_run(endpoint: Endpoint) -> Endpoint {
    endpoint.with("confirm", ParameterKind::Flag, "Agree to the questions that the command would ask").with(
        "dry_run",
        ParameterKind::Flag,
        "Change nothing, and return a finished job with the steps",
    )
}

pub fn endpoints() -> Vec<Endpoint> {
    let previewed = [
        Endpoint::privileged(Superuser, Post, MAINTENANCE, "begin_maintenance", |call, options| {
            let node = call.get("node");
            call.start_job(format!("Begin maintenance of {node}"), TaskAction::Site(SiteTask::BeginMaintenance(Some(node), options)))
        })
        .describe("Starts a job that moves a node's pools and services away. It fails if a pool would stop, or quorum would be lost."),
        Endpoint::privileged(Superuser, Delete, MAINTENANCE, "end_maintenance", |call, ()| {
            let node = call.get("node");
            call.start_job(format!("End maintenance of {node}"), TaskAction::Site(SiteTask::EndMaintenance(Some(node))))
        })
        .describe("Starts a job that lets a node run pools and services again."),
        Endpoint::privileged(Superuser, Post, UPGRADE, "upgrade_cluster", |call, new: NewUpgrade| {
            new.check()?;
            call.start_job("Upgrade the cluster".to_owned(), TaskAction::Site(SiteTask::Upgrade(new)))
        })
        .describe(
            "Starts a job that runs a command as root on each host in turn. If it reboots the job's node, the job is interrupted, and that \
             node finishes the upgrade by itself.",
        ),
        Endpoint::privileged(Superuser, Post, "/cluster/shutdown", "shut_down_cluster", |call, options| {
            call.start_job("Shut the site down".to_owned(), TaskAction::Site(SiteTask::Shutdown(options)))
        })
        .describe("Starts a job that stops all pools and services, and makes all nodes leave. It needs a confirmation."),
    ];

    let others = [
        Endpoint::privileged(Superuser, Get, UPGRADE, "get_upgrade", |call, ()| {
            call.run::<LatestUpgrade>(TaskAction::Site(SiteTask::ShowUpgrade))
        })
        .describe("Returns the unfinished upgrade, or else the latest one."),
        Endpoint::privileged(
            Superuser,
            Post,
            "/cluster/upgrade/resume",
            "resume_upgrade",
            |call, Resumption {}| {
                call.start_job("Resume the upgrade".to_owned(), TaskAction::Site(SiteTask::ResumeUpgrade))
            },
        )
        .describe(
            "Starts a job that continues the unfinished upgrade. A command that has failed runs again.",
        ),
        Endpoint::privileged(Superuser, Delete, UPGRADE, "cancel_upgrade", |call, ()| {
            call.run::<Outcome>(TaskAction::Site(SiteTask::CancelUpgrade))
        })
        .describe(
            "Ends the unfinished upgrade, unless it is running. A node that is in maintenance stays there.",
        ),
    ];

    previewed.into_iter().map(with_dry_run).chain(others).collect()
}
