//! `plinth csi`: a driver for the Container Storage Interface.
//!
//! ```text
//!   Kubernetes ─ gRPC ─▶ server ─┬─▶ controller, attachments, snapshots ─▶ rest ─▶ the REST API of any node
//!                                └─▶ node ─┬─▶ iscsi ─▶ sysfs, iscsiadm
//!                                          └─▶ staging, file_system ─▶ contents, mounts, mkfs, e2fsck
//! ```
//!
//! The driver has no database. Its state is in the pool's catalog, the kernel's mount table and the staging directories.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod access;
mod address;
mod attachments;
mod contents;
mod controller;
mod file_system;
mod ids;
mod iscsi;
pub mod messages;
mod mounts;
mod node;
mod programs;
mod rest;
mod server;
mod snapshots;
mod staging;
mod stale_luns;
mod sysfs;
mod volume_stats;

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::{ArgGroup, Parser};
use pool_client::rest::{RestClient, base_url};
use tool::{ExitError, Terminal};

type CsiResult<T = messages::Empty> = Result<T, tonic::Status>;

/// Run the CSI driver: its controller service with --api, and its node service with --node
#[derive(Debug, Parser)]
#[command(name = "plinth csi", version, group = ArgGroup::new("service").required(true).multiple(true))]
struct Arguments {
    /// The socket to listen on
    #[arg(long, value_name = "[unix://]PATH", default_value = "/csi/csi.sock")]
    endpoint: String,
    /// The address of the web UI on each storage node, such as https://san1:8443
    #[arg(long, value_name = "URL,...", value_delimiter = ',', group = "service", requires = "token_file", value_parser = base_url)]
    api: Vec<String>,
    /// The file with a token from `plinth token create`; it is read for each request
    #[arg(long, value_name = "FILE", requires = "api")]
    token_file: Option<PathBuf>,
    /// The certificates to trust, instead of the system's
    #[arg(long, value_name = "FILE", requires = "api")]
    ca_file: Option<PathBuf>,
    /// This node's name, which is also the name of its host in the pools
    #[arg(long, value_name = "NAME", group = "service")]
    node: Option<String>,
    /// The command that runs the host's iscsiadm, from open-iscsi or Plinth
    #[arg(long, value_name = "COMMAND", default_value = "iscsiadm", requires = "node")]
    iscsiadm: String,
    /// How often this node releases the LUNs of detached volumes. It needs --api for that
    #[arg(long, value_name = "SECONDS", default_value_t = 60, requires_all = ["node", "api"], value_parser = clap::value_parser!(u64).range(1..))]
    release_interval: u64,
}

fn run(arguments: Arguments, root: &base::Root) -> anyhow::Result<()> {
    let Arguments { endpoint, api, token_file, ca_file, node, iscsiadm, release_interval } = arguments;
    service::logging::start(false);

    let api = token_file
        .map(|token_file| RestClient::new(api, token_file, ca_file.as_deref()).map(rest::PoolApi))
        .transpose()?
        .map(Arc::new);
    let node = node
        .map(|name| node::NodeService::new(&name, iscsi::Initiator::new(root, &iscsiadm), api.clone()))
        .transpose()?;
    let driver = Arc::new(server::Driver { controller: api.map(|api| controller::Controller { api }), node });
    let services = Arc::clone(&driver);

    std::thread::Builder::new().name("stale-luns".into()).spawn(move || {
        match (&services.node, &services.controller) {
            (Some(node), Some(controller::Controller { api })) => {
                stale_luns::LunReleaser { node, api }.run(Duration::from_secs(release_interval))
            }
            (Some(_), None) => {
                tracing::warn!("without --api, this node cannot release LUNs; see `plinth host stale-luns`");
            }
            (None, _) => {}
        }
    })?;

    server::run(endpoint.trim_start_matches("unix://").as_ref(), driver)
}

/// Runs the command and returns its exit code.
pub fn main(args: &[OsString]) -> i32 {
    Terminal::run("plinth csi", args, |args, t| {
        let result =
            tool::arguments(args, t).map_or_else(Ok, |arguments| run(arguments, &t.root).map(|()| 0));
        t.finish("plinth csi", result.map_err(|e| ExitError::new(1, format!("{e:#}"))))
    })
}
