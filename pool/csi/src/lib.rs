//! `plinth csi`: a driver for the Container Storage Interface.
//!
//! ```text
//!   Kubernetes ─ gRPC ─▶ server ─┬─▶ controller, attachments, hosts, snapshots ─▶ rest ─▶ the REST API of any node
//!                                └─▶ node ─┬─▶ iscsi ─▶ sysfs, login, multipath ─▶ the host's iscsiadm and multipathd
//!                                          ├─▶ nvme_host ─▶ the kernel's NVMe host
//!                                          └─▶ staging, file_system ─▶ contents, mounts, mkfs, e2fsck
//! ```
//!
//! The driver has no database. Its state is in the pool's catalog, the kernel's mount table and the staging directories. A node
//! also saves its NVMe secrets, as an iSCSI initiator does in its records.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod access;
mod address;
mod attachments;
mod chap;
mod contents;
mod controller;
mod file_system;
mod hosts;
mod ids;
mod iscsi;
mod labels;
mod liveness;
mod login;
mod maintenance;
pub mod messages;
mod mounts;
mod multipath;
mod node;
mod nvme_host;
mod pool_status;
mod programs;
mod rest;
mod server;
mod snapshots;
mod staging;
mod sysfs;
mod volume_stats;

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base::Root;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{ArgGroup, Parser};
use linux::nvme::Fabrics;
use pool_api::rest::{RestClient, base_url};
use pool_catalog::Transport;
use runtime::service;
use tool::{ExitError, Terminal};

use crate::programs::HostCommand;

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
    /// Give each node its own CHAP secret, derived from the key in this file and the StorageClass's secret
    #[arg(long, value_name = "FILE", requires = "api")]
    chap_key_file: Option<PathBuf>,
    /// The CHAP secret for StorageClasses that have none. Give the same one to the controller and to all nodes
    #[arg(long, value_name = "FILE")]
    chap_secret_file: Option<PathBuf>,
    /// Create hosts without CHAP for StorageClasses that have no secret. Whoever knows a node's initiator name can then use its volumes
    #[arg(long, requires = "api")]
    no_chap: bool,
    /// Report one topology segment for all nodes, which Kubernetes needs to track capacity
    #[arg(long)]
    topology: bool,
    /// Answer liveness probes at /healthz on this port
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    health_port: Option<u16>,
    /// This node's name, which is also the name of its host in the pools
    #[arg(long, value_name = "NAME", group = "service")]
    node: Option<String>,
    /// Text that precedes the node's name in its host's name
    #[arg(long, value_name = "TEXT", requires = "node")]
    host_prefix: Option<String>,
    /// The command that runs a program on the host, such as nsenter with its options
    #[arg(long, value_name = "COMMAND", requires = "node")]
    host_exec: Option<String>,
    /// A process of the host, such as 1. NVMe/TCP uses its network and its files, instead of those of the driver's container
    #[arg(long, value_name = "PID", requires = "node")]
    host_pid: Option<u32>,
    /// How this node reaches the volumes that are attached from now on. Attached volumes keep their transport
    #[arg(long, default_value = "iscsi", requires = "node")]
    #[arg(value_parser = PossibleValuesParser::new(["iscsi", "nvme"]).map(|name| if name == "nvme" { Transport::Nvme } else { Transport::Iscsi }))]
    transport: Transport,
    /// The whole command for the host's iscsiadm, from open-iscsi or Plinth [default: iscsiadm, through --host-exec]
    #[arg(long, value_name = "COMMAND", requires = "node")]
    iscsiadm: Option<String>,
    /// With iSCSI, log in to all addresses of a pool. Give it to the controller and to all nodes. With the kernel's initiator, each host must run multipathd
    #[arg(long, requires = "api")]
    multipath: bool,
    /// How often this node releases the LUNs of detached volumes, for which it needs --api. With --multipath, the default is 5
    #[arg(long, value_name = "SECONDS", default_value_t = 60, default_value_if("multipath", "true", "5"))]
    #[arg(requires_all = ["node", "api"], value_parser = clap::value_parser!(u64).range(1..))]
    release_interval: u64,
}

impl Arguments {
    fn default_secret(&self) -> chap::DefaultSecretFile {
        chap::DefaultSecretFile(self.chap_secret_file.clone())
    }

    fn node_service(
        &self,
        root: &Root,
        api: Option<Arc<rest::PoolApi>>,
    ) -> anyhow::Result<Option<node::NodeService>> {
        let Some(name) = &self.node else { return Ok(None) };
        let host_exec = self.host_exec.clone().unwrap_or_default();
        let iscsiadm = self.iscsiadm.clone().unwrap_or_else(|| format!("{host_exec} iscsiadm"));

        let logins = login::Logins::new(HostCommand(iscsiadm), self.multipath, self.default_secret());
        let initiator = iscsi::Initiator::new(root, logins, HostCommand(host_exec.clone()), self.multipath);

        let host = ids::node_host(self.host_prefix.as_deref().unwrap_or_default(), name)?;
        let process = self.host_pid.map(|pid| root.join(format!("/proc/{pid}")));
        let files = process.as_ref().map_or_else(|| root.clone(), |process| Root::new(process.join("root")));
        let fabrics = Fabrics::new(root, process.map(|process| process.join("ns/net")));
        let nvme_name = ids::transport_host(&host, Transport::Nvme);
        let nvme = nvme_host::NvmeHost::new(fabrics, files.clone(), HostCommand(host_exec), nvme_name);

        // With NVMe/TCP, a node needs no iSCSI name. It has one if it may still have volumes from before the switch.
        let (name, iscsi_name) = match self.transport {
            Transport::Iscsi => iscsi::initiator_name(root).map(|name| (name.clone(), Some(name)))?,
            Transport::Nvme => (nvme.name()?, iscsi::initiator_name(&files).ok()),
        };

        Ok(Some(node::NodeService::new(
            node::NodeNames { host, initiator: name, iscsi: iscsi_name },
            initiator,
            nvme,
            api,
        )))
    }
}

fn run(arguments: &Arguments, root: &Root) -> anyhow::Result<()> {
    service::logging::start(false);
    if let Some(path) = &arguments.chap_key_file {
        chap::ChapKey::read(path)?;
    }

    let connect =
        |token_file| RestClient::new(arguments.api.clone(), token_file, arguments.ca_file.as_deref());
    let client = arguments.token_file.clone().map(connect).transpose()?;
    let api = client.map(|client| Arc::new(rest::PoolApi(client)));

    let driver = Arc::new(server::Driver {
        node: arguments.node_service(root, api.clone())?,
        controller: api.map(|api| controller::Controller {
            api,
            chap_key_file: arguments.chap_key_file.clone(),
            default_secret: arguments.default_secret(),
            allows_no_chap: arguments.no_chap,
            nodes_use_multipath: arguments.multipath,
        }),
        has_topology: arguments.topology,
    });

    let services = Arc::clone(&driver);
    let interval = Duration::from_secs(arguments.release_interval);
    std::thread::Builder::new().name("maintenance".into()).spawn(move || {
        match (&services.node, &services.controller) {
            (Some(node), Some(controller::Controller { api, .. })) => {
                maintenance::Maintenance { node, api }.run(interval)
            }
            (Some(_), None) => {
                tracing::warn!("without --api, this node cannot release LUNs; see `plinth host stale-luns`");
            }
            (None, _) => {}
        }
    })?;

    server::run(arguments.endpoint.trim_start_matches("unix://").as_ref(), arguments.health_port, driver)
}

/// Runs the command and returns its exit code.
pub fn main(args: &[OsString]) -> i32 {
    Terminal::run("plinth csi", args, |args, t| {
        let result =
            tool::arguments(args, t).map_or_else(Ok, |arguments| run(&arguments, &t.root).map(|()| 0));
        t.finish("plinth csi", result.map_err(|e| ExitError::new(1, format!("{e:#}"))))
    })
}
