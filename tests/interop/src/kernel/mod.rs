//! Tests with a stock kernel as the peer: its initiator, a file system on a Plinth LUN, multipath and reservations.
//!
//! [`image`] builds a kernel and an initramfs from Debian's packages, [`guest`] boots them in QEMU, and [`scenarios`] contains
//! the tests. The guest is emulated, so these tests show correctness, not speed. The guest's side of each test is a script in
//! `tests/interop/guest`.

mod cpio;
mod csi;
pub mod guest;
pub mod image;
pub mod lio;
pub mod relay;
mod scenarios;
pub mod shell;

use anyhow::Result;
use testkit::suite::{Suite, logs};

use crate::case_group::{CaseGroup, LONG_TIMEOUT};
use crate::target::{Implementation, Programs};

/// Registers the cases.
pub fn register(suite: &mut Suite<'_>, target: Implementation) {
    let mut round = CaseGroup::new(suite, "kernel", &[]);
    let mut add = |name, scenario: fn(&scenarios::ScenarioEnv) -> Result<()>| {
        let case = move || {
            let image = image::prepare()?;
            let dir = tempfile::tempdir()?;
            let programs = Programs::locate(target, dir.path())?;
            scenario(&scenarios::ScenarioEnv {
                image,
                programs,
                scratch: dir.path().to_owned(),
                logs: logs()?,
            })
        };
        round.add(name, case).timeout(LONG_TIMEOUT);
    };

    add("qemu_ext4_survives_a_target_restart", scenarios::ScenarioEnv::recovery);
    add("qemu_multipath_survives_the_loss_of_each_portal", scenarios::ScenarioEnv::multipath);

    // Stock tgt does not keep reservations across a restart, and cannot attach devices.
    if target == Implementation::Ours {
        add("qemu_reservations_survive_a_target_restart", scenarios::ScenarioEnv::reservations);
        add("qemu_attached_devices_survive_a_daemon_restart", scenarios::ScenarioEnv::attach);
        add("qemu_watchdog_resets_a_frozen_node", scenarios::ScenarioEnv::watchdog);
        add("qemu_kernel_data_path_survives_restarts_of_both_sides", scenarios::ScenarioEnv::data_path);
        round
            .add("qemu_gfs2_is_durable_and_coherent", || scenarios::gfs2(&image::prepare()?))
            .timeout(LONG_TIMEOUT);
        round
            .add("qemu_gfs2_is_durable_on_linux_6_12", || {
                scenarios::gfs2(&image::prepare_with(image::LINUX_6_12)?)
            })
            .timeout(LONG_TIMEOUT);
        round
            .add("qemu_pool_serves_on_the_oldest_required_kernel", scenarios::oldest_kernel)
            .timeout(LONG_TIMEOUT);
        round.add("qemu_ublk_devices_survive_daemon_crashes", scenarios::ublk).timeout(LONG_TIMEOUT);
        round.add("qemu_csi_multipath_survives_outages_and_forced_detaches", csi::run).timeout(LONG_TIMEOUT);
    }
}
