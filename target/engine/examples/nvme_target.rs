//! Serves one plain LUN through NVMe/TCP on one thread, so that a benchmark can compare the transport alone with other targets.
//! The product serves only pools in that way.
//!
//!     nvme_target 127.0.0.1:4420 nqn.2001-04.com.example:host path=/dev/shm/disk
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

use std::sync::Arc;

use anyhow::{Context, Result, bail};
use runtime::service::ShutdownReceiver;
use target_config::mgmt::{MgmtRequest, Mode, Op};
use target_engine::tgtd::{TargetDaemon, TgtdOptions};
use target_engine::{NvmeConfig, Subsystem};
use target_nvme::{HostAccess, Namespace};

const TARGET: &str = "iqn.2001-04.com.example:bench";
/// The part of the LUN that hosts see.
const SIZE_BYTES: u64 = 1 << 30;

fn main() -> Result<()> {
    let [address, host, lun_options] = &Vec::from_iter(std::env::args().skip(1))[..] else {
        bail!("usage: nvme_target ADDRESS:PORT HOST_NQN LUN_OPTIONS");
    };
    let addresses = vec![address.parse().context("invalid address")?];

    let root = tempfile::tempdir()?;
    let shutdown = ShutdownReceiver::default();
    let options = TgtdOptions {
        control_port: 0,
        threads: 1,
        pid_file: None,
        iscsi: "portal=127.0.0.1:0".to_owned(),
        persist: false,
        slow_request_ms: 0,
        spin: true,
        root: base::Root::new(root.path()),
        registry: Arc::default(),
        reactor: None,
        services: Arc::default(),
    };
    let daemon = TargetDaemon::start(options, shutdown.sender())?;

    for (mode, op, payload) in [
        (Mode::Target, Op::New, format!("targetname={TARGET}")),
        (Mode::Device, Op::New, lun_options.clone()),
        (Mode::Target, Op::Bind, format!("initiator-name={host}")),
    ] {
        daemon.handle().apply(&MgmtRequest { tid: 1, lun: 1, payload, ..MgmtRequest::new(mode, op) })?;
    }

    let namespace = Namespace {
        id: 1,
        guid: [6; 16],
        size_bytes: SIZE_BYTES,
        logical_bytes: 512,
        physical_bytes: 4096,
        is_read_only: false,
    };
    let hosts =
        [(host.to_ascii_lowercase(), Arc::new(HostAccess { secrets: None, namespaces: vec![namespace] }))];
    let subsystem = Subsystem {
        target: TARGET.to_owned(),
        portals: addresses.clone(),
        addresses,
        hosts: hosts.into(),
        is_ready: true,
        ..Subsystem::default()
    };
    subsystem.size_lease.set(base::Mono::NEVER);

    let config =
        NvmeConfig { subsystems: [(nvme::subsystem_of(TARGET), subsystem)].into(), ..NvmeConfig::default() };
    if let Some((address, error)) = daemon.handle().configure_nvme(config).pop() {
        bail!("cannot listen on {address}: {error}");
    }

    println!("serving {}", nvme::subsystem_of(TARGET));
    shutdown.wait()
}
