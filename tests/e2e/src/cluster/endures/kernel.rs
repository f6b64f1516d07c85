//! The initiator of a stock kernel, in a guest with its own switch port.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use interop::kernel::guest::Machine;
use interop::kernel::image;
use interop::kernel::shell::Shell;
use interop::pair::{IQN, PATIENCE};
use interop::star::Host;

use super::service::{FILE_SYSTEM, Service};
use super::{Initiator, KEY, LOAD, World};

const GUEST: Host = Host(9);
/// The time allowed for the guest to boot and shut down, and for each pair of a crash and a move.
const LIFE: (Duration, Duration) = (Duration::from_secs(600), Duration::from_secs(120));

struct Kernel(Shell);

/// Starts the guest's initiator, as a [`super::Start`] function.
pub fn start(world: &World, service: &Service<'_>, dir: &Path) -> Result<Box<dyn Initiator>> {
    let (image, tap) = (image::prepare()?, format!("guest-{}", service.mode.word()));
    world.star.tap(&tap)?;
    let machine = Machine { tap: Some(tap), ..Machine::new(LIFE.0 + LIFE.1 * world.options.runs) };
    let portals: Vec<String> = service.portals(&[1, 2]).iter().map(ToString::to_string).collect();
    let values = [
        ("iqn", IQN.to_owned()),
        ("address", GUEST.address().to_string()),
        ("portals", portals.join(" ")),
        ("key", format!("{KEY:x}")),
        ("size", FILE_SYSTEM.to_owned()),
    ];
    let script = format!("{LOAD}\n{}", include_str!("kernel.sh"));
    let logs = testkit::suite::logs()?.join(dir.file_name().unwrap_or_default());
    let shell = world.star.at_switch(|| Shell::boot(&image, &logs, &values, &script, &machine))?;
    Ok(Box::new(Kernel(shell)))
}

impl Initiator for Kernel {
    fn run(&mut self, line: &str) -> Result<String> {
        self.0.run_for(line, PATIENCE)
    }

    fn has_all_paths(&mut self, _: &Service<'_>) -> Result<()> {
        self.run("has_all_paths").map(drop)
    }

    fn load_ends(&mut self) -> Result<()> {
        self.run("wait $fio || { cat /tmp/fio.err /tmp/fio.out; false; }").map(drop)
    }

    fn remount(&mut self) -> Result<()> {
        self.run("remount").map(drop)
    }

    fn leave(mut self: Box<Self>, _: &Service<'_>) -> Result<()> {
        self.run("umount /mnt && has_no_errors && iscsiadm -m node --logout").map(drop)
    }
}
