//! Tests Plinth's volume groups against a stock kernel's device-mapper, with the two taking turns on the same disks. [`rig`] sets
//! up both hosts, [`kinds`] tests each with the other's volumes, and [`deaths`] tests recovery after a power loss.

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
