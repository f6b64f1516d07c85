//! End-to-end tests: real daemons in network namespaces, which are killed, partitioned and sent invalid input.
//!
//! The test target `e2e` runs the cases with [`testkit::suite`]. Each case builds its own hosts, and needs root.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod access_control;
mod ansible;
mod backing_store;
mod backup;
mod block_devices;
mod cluster;
mod hostile_initiator;
mod idle;
mod initiator;
mod lvs;
mod monitoring;
mod net;
mod node_records;
mod pool_contents;
mod pool_sessions;
mod raw_initiator;
mod replica;
mod target_fixture;
mod target_operations;
mod tgt_admin;
mod tour;
mod volumes;
mod web_ui;
mod worker;

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use interop::apt::{self, RequiredPackage};
use interop::target::Implementation;
use testkit::suite::{Case, Suite};

use crate::target_fixture::TargetEnv;

/// The timeout of cases that can take several minutes on a loaded machine.
const LONG_TIMEOUT: Duration = Duration::from_secs(900);

/// The suite's own command-line options.
#[derive(clap::Args)]
pub struct E2eOptions {
    /// The iSCSI target to test; `stock` registers only the cases that apply to tgt
    #[arg(long, value_enum, default_value = "ours")]
    target: Implementation,
    #[command(flatten)]
    hardness: initiator::LoadIntensity,
    #[command(flatten)]
    clusters: cluster::ClusterOptions,
    /// Also validates the dashboard against Grafana's schema, which comes from npm
    #[arg(long)]
    grafana: bool,
}

/// Registers all cases.
pub fn register<'a>(options: &'a E2eOptions, suite: &mut Suite<'a>) {
    let registry = &mut CaseRegistry { suite, options };
    target_operations::register(registry);
    idle::register(registry);
    hostile_initiator::register(registry);

    if options.target == Implementation::Ours {
        backing_store::register(registry);
        tgt_admin::register(registry);
        access_control::register(registry);
        pool_contents::register(registry);
        pool_sessions::register(registry);
        block_devices::register(registry);
        node_records::register(registry);
        replica::register(registry);
        initiator::register(registry);
        volumes::register(registry);
        backup::register(registry);
        cluster::register(registry);
        lvs::register(registry);
        tour::register(registry);
        web_ui::register(registry);
        monitoring::register(registry);
        ansible::register(registry);
    }
}

/// Adds cases to the suite, together with the setup that they have in common.
struct CaseRegistry<'s, 'a> {
    suite: &'s mut Suite<'a>,
    options: &'a E2eOptions,
}

impl<'a> CaseRegistry<'_, 'a> {
    /// Adds a case. `body` gets an empty scratch directory.
    fn add(&mut self, name: &str, body: impl FnOnce(&Path) -> Result<()> + 'a) -> &mut Case<'a> {
        let needs = packages_for(name);
        self.suite.add(name, move || {
            apt::require(needs)?;
            body(&std::env::temp_dir())
        })
    }

    /// Adds a case that runs on a target host and an initiator host.
    fn add_on_two_hosts(&mut self, name: &str, body: impl FnOnce(&TargetEnv) -> Result<()> + 'a) {
        let kind = self.options.target;
        self.add(name, move |scratch| body(&TargetEnv::new(kind, scratch)?));
    }
}

/// The packages to install before a case starts. Smoke tests get only what they use. Fixtures add their own packages.
fn packages_for(name: &str) -> &'static [RequiredPackage<'static>] {
    const IP: RequiredPackage<'_> = ("iproute2", "ip");
    const KILL: RequiredPackage<'_> = ("procps", "kill");
    const EXT4: RequiredPackage<'_> = ("e2fsprogs", "mkfs.ext4");
    const GFS2: RequiredPackage<'_> = ("gfs2-utils", "fsck.gfs2");

    match name.strip_prefix("smoke::") {
        Some("replicator") => &[IP, KILL, EXT4],
        Some("gfs2") => &[IP, KILL, GFS2],
        Some(_) => &[IP, KILL],
        None => {
            &[IP, KILL, EXT4, GFS2, ("libiscsi-bin", "iscsi-ls"), ("fio", "fio"), ("fuse3", "fusermount3")]
        }
    }
}
