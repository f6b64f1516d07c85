//! Tests with a stock kernel as the peer: its initiator, a file system on a Plinth LUN, multipath and reservations.
//!
//! [`image`] builds a kernel and an initramfs from Debian's packages, [`guest`] boots them in QEMU, and [`scenarios`] contains
//! the tests. The guest is emulated, so these tests show correctness, not speed. The guest's side of each test is a script in
//! `tests/interop/guest`.

mod cpio;
pub mod guest;
pub mod image;
pub mod lio;
pub mod relay;
mod scenarios;
pub mod shell;

use anyhow::Result;
use testkit::suite::{Suite, logs};

use crate::round::{LONG_TIMEOUT, Round};
use crate::target::{Kind, Programs};

/// Registers the cases.
pub fn register(suite: &mut Suite<'_>, target: Kind) {
    let mut round = Round::new(suite, "kernel", &[]);
    let mut add = |name, scenario: fn(&scenarios::Round) -> Result<()>| {
        let case = move || {
            let (image, dir) = (image::prepare()?, tempfile::tempdir()?);
            let programs = Programs::locate(target, dir.path())?;
            scenario(&scenarios::Round { image, programs, scratch: dir.path().to_owned(), logs: logs()? })
        };
        round.add(name, case).timeout(LONG_TIMEOUT);
    };
    add("qemu_ext4_survives_a_target_restart", scenarios::Round::recovery);
    add("qemu_multipath_survives_the_loss_of_each_portal", scenarios::Round::multipath);
    // Stock tgt does not keep reservations across a restart, and cannot attach devices.
    if target == Kind::Ours {
        add("qemu_reservations_survive_a_target_restart", scenarios::Round::reservations);
        add("qemu_attached_devices_survive_a_daemon_restart", scenarios::Round::attach);
        add("qemu_watchdog_resets_a_frozen_node", scenarios::Round::watchdog);
    }
}
