//! Our volume groups and the device-mapper of a stock kernel, which have the same disks in turns: [`rig`] has both machines, [`kinds`] what
//! each does with the volumes of the other one, [`deaths`] what is left of a group whose machine lost its power.

mod deaths;
mod kinds;
mod rig;

use anyhow::Result;
use testkit::suite::{Suite, logs};

use crate::kernel::image;
use crate::round::{LONG_TIMEOUT, Round};
use crate::target::{Kind, Programs};

/// Registers the cases.
pub fn register(suite: &mut Suite<'_>) {
    Round::new(suite, "lvm_kernel", &[])
        .add("qemu_shares_volumes_with_device_mapper", run)
        .timeout(LONG_TIMEOUT);
}

fn run() -> Result<()> {
    let (image, scratch) = (image::prepare()?, tempfile::tempdir()?);
    let programs = Programs::locate(Kind::Ours, scratch.path())?;
    let rig = rig::Rig::start(&programs, image, scratch.path(), &logs()?, kinds::SPECS)?;
    let result = kinds::run(&rig).and_then(|()| deaths::run(&rig));
    // This saves the daemon's log, which is needed most after a failure.
    result.and(rig.finish())
}
