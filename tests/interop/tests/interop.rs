//! The interop suite: Plinth against real tools and peers. Needs root. `--list` shows the cases, and `--help` the options.

use std::process::ExitCode;

use interop::target::Implementation;
use testkit::suite::Suite;

#[derive(clap::Args)]
struct Options {
    /// The iSCSI target of the conformance, kernel, libiscsi and qemu_img rounds
    #[arg(long, value_enum, default_value = "ours")]
    target: Implementation,
    /// Print every call of the iscsiadm and transcript rounds with its output
    #[arg(long)]
    verbose: bool,
    #[command(flatten, next_help_heading = "Round backends")]
    backends: interop::backends::Args,
    #[command(flatten, next_help_heading = "Round conformance")]
    conformance: interop::conformance::Args,
    #[command(flatten, next_help_heading = "Round drbd_kernel")]
    drbd_kernel: interop::drbd_kernel::Args,
    #[command(flatten, next_help_heading = "Round gfs2")]
    gfs2: interop::gfs2::Args,
    #[command(flatten, next_help_heading = "Round initiator")]
    initiator: interop::initiator::Args,
    #[command(flatten, next_help_heading = "Round lvm")]
    lvm: interop::lvm::Args,
    #[command(flatten, next_help_heading = "Round lvs")]
    lvs: interop::lvs::Args,
    #[command(flatten, next_help_heading = "Round pcs")]
    pcs: interop::pcs::Args,
    #[command(flatten, next_help_heading = "Round services")]
    services: interop::services::Args,
}

fn register<'a>(options: &'a Options, suite: &mut Suite<'a>) {
    interop::backends::register(suite, &options.backends);
    interop::conformance::register(suite, options.target, &options.conformance);
    interop::drbd::register(suite);
    interop::drbd_kernel::register(suite, &options.drbd_kernel);
    interop::gfs2::register(suite, &options.gfs2);
    interop::import::register(suite);
    interop::initiator::register(suite, &options.initiator);
    interop::iscsiadm::register(suite, options.verbose);
    interop::kernel::register(suite, options.target);
    interop::libiscsi::register(suite, options.target);
    interop::lvm::register(suite, &options.lvm);
    interop::lvm_kernel::register(suite);
    interop::lvs::register(suite, &options.lvs);
    interop::package::register(suite);
    interop::pcs::register(suite, &options.pcs);
    interop::qemu_img::register(suite, options.target);
    interop::services::register(suite, &options.services);
    interop::tgt_tools::register(suite, options.verbose);
}

fn main() -> ExitCode {
    interop::lvs::guest_main().unwrap_or_else(|| testkit::suite::main(register))
}
