//! `plinth-interop`: rounds against real tools and peers, one subcommand each.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::{Parser, Subcommand};

/// Runs the target against real tools and peers.
#[derive(Parser)]
#[command(name = "plinth-interop")]
struct Cli {
    #[command(subcommand)]
    round: Round,
}

#[derive(Subcommand)]
enum Round {
    /// LUNs, replicas and volumes on qemu-nbd and on a Ceph cluster of one machine
    Backends(interop::backends::Args),
    /// iscsi-test-cu, suite by suite, over several kinds of logical unit and two portals
    Conformance(interop::conformance::Args),
    /// drbdadm and drbdmeta, ours and stock, on the same files and disks
    Drbd(interop::drbd::Args),
    /// Our replicator and a stock kernel's DRBD as each other's peer
    DrbdKernel(interop::drbd_kernel::Args),
    /// Our GFS2, fsck.gfs2 and a stock kernel on the same file systems
    Gfs2(interop::gfs2::Args),
    /// plinth import: what it makes runs, and a stock kernel sees the disks of LIO and tgt again
    Import(interop::import::Args),
    /// iscsiadm and its record database, call by call, against open-iscsi's
    Iscsiadm(interop::iscsiadm::Args),
    /// libiscsi's tools: discovery, INQUIRY, capacity, CHAP
    Libiscsi(interop::libiscsi::Args),
    /// Volume groups that lvm2 and ours change in turns
    Lvm(interop::lvm::Args),
    /// Our volume groups and a stock kernel's device-mapper, in turns
    LvmKernel(interop::lvm_kernel::Args),
    /// Our load balancer beside stock ipvsadm, ip_vs and keepalived
    Lvs(interop::lvs::Args),
    /// Our initiator against stock tgtd, our tgtd, and a stock kernel's LIO target
    Initiator(interop::initiator::Args),
    /// A stock kernel in qemu: recovery, multipath, reservations
    Kernel(interop::kernel::Args),
    /// Our packages and the container image: installed, upgraded and purged, in a chroot and in a guest with systemd
    Package(interop::package::Args),
    /// Installs Debian packages that are missing, each given as PACKAGE=PROGRAM
    Packages { needs: Vec<String> },
    /// pcs and crm, call by call, against what the stock ones said
    Pcs(interop::pcs::Args),
    /// qemu-img convert and compare through qemu's iSCSI driver
    QemuImg(interop::qemu_img::Args),
    /// Where services are placed, by us and by pacemaker's crm_simulate
    Services(interop::services::Args),
    /// tgtadm, tgt-admin and tgtimg, call by call, against stock tgt's
    Transcript(interop::transcript::Args),
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    if let Err(error) = testkit::interrupt::catch() {
        eprintln!("plinth-interop: {error:#}");
        return ExitCode::FAILURE;
    }
    let good = match cli.round {
        Round::Backends(args) => interop::backends::main(&args),
        Round::Conformance(args) => interop::conformance::main(&args),
        Round::Drbd(args) => interop::drbd::main(&args),
        Round::DrbdKernel(args) => interop::drbd_kernel::main(&args),
        Round::Gfs2(args) => interop::gfs2::main(&args),
        Round::Import(args) => interop::import::main(&args),
        Round::Iscsiadm(args) => interop::iscsiadm::main(&args),
        Round::Libiscsi(args) => interop::libiscsi::main(&args),
        Round::Lvm(args) => interop::lvm::main(&args),
        Round::LvmKernel(args) => interop::lvm_kernel::main(&args),
        Round::Lvs(args) => interop::lvs::main(&args),
        Round::Initiator(args) => interop::initiator::main(&args),
        Round::Kernel(args) => interop::kernel::main(&args),
        Round::Package(args) => interop::package::main(&args),
        Round::Packages { needs } => packages(&needs),
        Round::Pcs(args) => interop::pcs::main(&args),
        Round::QemuImg(args) => interop::qemu_img::main(&args),
        Round::Services(args) => interop::services::main(&args),
        Round::Transcript(args) => interop::transcript::main(&args),
    };
    match good {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("plinth-interop: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn packages(needs: &[String]) -> Result<bool> {
    let needs: Option<Vec<_>> = needs.iter().map(|need| need.split_once('=')).collect();
    interop::packages::require(&needs.context("each package is given as PACKAGE=PROGRAM")?)?;
    Ok(true)
}
