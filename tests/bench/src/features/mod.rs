//! Times the features that users call, at a small size and at ten times that, each beside a baseline from the same run.
//!
//! Everything runs on the three hosts of `plinth demo --pool`, which share this machine's cores and its disk. The groups that depend on
//! the number of volumes come last, because nothing empties the pool again.

mod balancer;
mod bulk;
mod commands;
mod cost;
mod csi;
mod demo;
mod grpc;
mod http;
mod lvm2;
mod migration;
mod report;
mod rest;
mod web;

use std::path::Path;

use anyhow::Result;
use clap::{ValueEnum, value_parser};

use self::demo::Demo;
use self::http::HttpClient;
use self::lvm2::Lvm2Costs;
use self::report::Report;

/// The large size, as a multiple of the small one.
const SIZE_FACTOR: u32 = 10;
/// How many volumes the rows create. They count towards the size, because the default large size is a pool's limit.
const TEMPORARY_VOLUMES: u32 = 4 * cost::RUNS;
const VOLUMES_PER_HOST: u32 = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Group {
    /// Provisioning and status commands, compared with lvm2
    Commands,
    /// The REST API, compared with lvm2
    Rest,
    /// The requests of the web UI's pages, compared with an empty pool
    Web,
    /// The CSI controller, compared with the REST API
    Csi,
    /// ipvsadm, compared with nft
    Balancer,
    /// Backups, mirrors, scrubs and image conversion, compared with dd and with qemu-img on files
    Bulk,
    /// Imports, exports, moves, disk removals and encryption on a single host
    Migration,
}

/// Options of the feature benchmark.
#[derive(Clone, Debug, clap::Args)]
pub struct FeatureBenchArgs {
    /// Groups to run, comma-separated (default: all)
    #[arg(long, value_delimiter = ',')]
    groups: Vec<Group>,
    /// Number of volumes at the small size; each has a snapshot, and half of them are mapped
    #[arg(long, default_value_t = 200, value_parser = value_parser!(u32).range(30..=200))]
    volumes: u32,
    /// Number of virtual services at the small size; each has two real servers
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u32).range(1..=1600))]
    services: u32,
    /// Amount of bulk data at the small size, in MiB
    #[arg(long, default_value_t = 64, value_parser = value_parser!(u32).range(4..=256))]
    mib: u32,
}

impl FeatureBenchArgs {
    fn wants(&self, group: Group) -> bool {
        self.groups.is_empty() || self.groups.contains(&group)
    }
}

fn sizes(small: u32) -> [u32; 2] {
    [small, small * SIZE_FACTOR]
}

/// Runs the benchmark and prints its table. After a failure, the table has the rows that were measured.
pub fn run(args: &FeatureBenchArgs, plinth: &Path, dir: &Path) -> Result<()> {
    interop::apt::require(&[
        ("curl", "curl"),
        ("lvm2", "lvm"),
        ("nftables", "nft"),
        ("qemu-utils", "qemu-img"),
        ("qemu-block-extra", "/usr/share/doc/qemu-block-extra"),
    ])?;
    testkit::interrupt::install_handler()?;

    let demo = Demo::start(plinth, dir)?;
    let mut report = Report::default();
    let result = measure(args, &demo, &mut report);

    print!("{report}");
    result
}

fn measure(args: &FeatureBenchArgs, demo: &Demo, report: &mut Report) -> Result<()> {
    if args.wants(Group::Balancer) {
        for services in sizes(args.services) {
            balancer::measure(demo, services, report)?;
        }
    }

    if args.wants(Group::Bulk) {
        for mib in sizes(args.mib) {
            bulk::measure(demo, mib, report)?;
        }
    }

    if args.wants(Group::Migration) {
        for mib in sizes(args.mib) {
            migration::measure(demo, mib, report)?;
        }
    }

    if [Group::Commands, Group::Rest, Group::Web, Group::Csi].into_iter().any(|group| args.wants(group)) {
        measure_with_volumes(args, demo, report)?;
    }
    Ok(())
}

fn measure_with_volumes(args: &FeatureBenchArgs, demo: &Demo, report: &mut Report) -> Result<()> {
    let api = HttpClient::with_token(demo)?;
    let empty_pool = args.wants(Group::Web).then(|| web::measure(demo)).transpose()?;

    // The demo has created the first volume.
    let mut existing = 1;
    for volumes in sizes(args.volumes) {
        add_volumes(demo, existing, volumes - TEMPORARY_VOLUMES)?;
        existing = volumes - TEMPORARY_VOLUMES;

        let size = format!("{volumes} volumes");
        let lvm2 = Lvm2Costs::measure(volumes)?;
        if args.wants(Group::Commands) {
            commands::measure(demo, &lvm2, &size, report)?;
        }
        if args.wants(Group::Rest) {
            rest::measure(&api, &lvm2, &size, report)?;
        }
        if args.wants(Group::Csi) {
            csi::measure(demo, &api, &size, report)?;
        }

        // The nodes keep polling for a while after the last request of a browser, which would add to the CPU time of other rows.
        if let Some(empty_pool) = &empty_pool {
            for ((name, cost), (_, baseline)) in web::measure(demo)?.into_iter().zip(empty_pool) {
                report.add(&name, &size, cost, ("empty pool", *baseline));
            }
        }
    }

    Ok(())
}

/// Creates the volumes with the numbers `first..end`, and their hosts and snapshots. Only every second volume is mapped,
/// because a cluster has at most 1,024 LUNs.
fn add_volumes(demo: &Demo, first: u32, end: u32) -> Result<()> {
    eprintln!("creating {} volumes", end - first);

    let script = format!(
        r#"for ((n = {first}; n < {end}; n++)); do
            host=h$((n / {VOLUMES_PER_HOST}))
            if ((n == 1 || n % {VOLUMES_PER_HOST} == 0)); then
                plinth host create $host --initiator iqn.2001-04.com.example:$host --chap
            fi
            plinth volume create tank/v$n --size 10G $( ((n % 2)) && echo --host $host)
        done
        seq -f tank/v%.0f@daily {first} $(({end} - 1)) | xargs -n 50 plinth snapshot create"#
    );

    demo.shell(demo::SERVING_NODE).run(&script).map(drop)
}
