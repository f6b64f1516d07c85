//! The baseline for provisioning: lvm2's commands on a group with as many inactive linear volumes. Its disk is in memory and is not
//! replicated, which favors lvm2.

use std::collections::BTreeMap;

use anyhow::Result;
use interop::lvm::Twin;
use testkit::command::TestCommand;

use super::cost::{Cost, RUNS, Shell};

/// A command of lvm2.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lvm2 {
    Create,
    Change,
    Show,
    List,
    Summary,
    Remove,
}

/// Each command's name in the table, and its arguments.
const COMMANDS: [(Lvm2, &str, &str); 6] = [
    (Lvm2::Create, "lvcreate", "lvcreate -an -Zn -l 1 -n new$n vg"),
    (Lvm2::Change, "lvchange", "lvchange --addtag changed vg/new$n"),
    (Lvm2::Show, "lvs of one", "lvs vg/new$n"),
    (Lvm2::List, "lvs", "lvs vg"),
    (Lvm2::Summary, "vgs", "vgs vg"),
    (Lvm2::Remove, "lvremove", "lvremove -y vg/new$n"),
];

/// The name and the cost of every command.
pub struct Lvm2Costs(BTreeMap<Lvm2, (&'static str, Cost)>);

impl Lvm2Costs {
    pub fn measure(volumes: u32) -> Result<Lvm2Costs> {
        let devices = Twin::new(&[2048])?;
        crate::volumes::fill_group(&devices, volumes)?;

        let shell = Shell::new(|| {
            TestCommand::new("bash").env("LVM_SYSTEM_DIR", devices.rig.dir()).env("DM_DISABLE_UDEV", "1")
        });

        let mut costs = BTreeMap::new();
        for (command, name, arguments) in COMMANDS {
            let cost = shell.measure(&format!("lvm {arguments} --driverloaded n"), RUNS)?;
            costs.insert(command, (name, cost));
        }

        Ok(Lvm2Costs(costs))
    }

    pub fn of(&self, command: Lvm2) -> (&'static str, Cost) {
        self.0[&command]
    }
}
