//! Manages the demo machines, their power and their connections to the switch.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};

use crate::folder::Folder;
use crate::machine::{self, Door};
use crate::network::{self, Switch};
use crate::overview::{self, Machine};
use crate::plan::{METRICS_PORT, PAGE_PORT, Shape};
use crate::process::Powered;

/// All machines of a demo and their switch.
#[derive(Debug)]
pub struct Room {
    folder: Folder,
    program: PathBuf,
    pub switch: Switch,
    machines: Vec<(Machine, Option<Powered>)>,
}

impl Room {
    /// Creates the switch. All machines are initially off.
    pub fn new(folder: &Folder, shape: Shape) -> Result<Room> {
        let program = std::env::current_exe().context("cannot find the program's own file")?;
        let switch = Switch::start()?;
        let machine = |(name, last)| {
            let address = switch.subnet.address(last);
            let (page, metrics) = (format!("https://{address}:{PAGE_PORT}/"), (address, METRICS_PORT).into());
            (Machine { name, address, pid: None, cut: false, page, metrics }, None)
        };
        let machines = shape.machines().into_iter().map(machine).collect();
        Ok(Room { folder: folder.clone(), program, switch, machines })
    }

    pub fn machines(&mut self) -> Vec<Machine> {
        for (machine, power) in &mut self.machines {
            // The machine's init was killed externally.
            if power.take_if(|power| !power.runs()).is_some() {
                machine.pid = None;
            }
        }
        self.machines.iter().map(|(machine, _)| machine.clone()).collect()
    }

    fn find(&mut self, name: &str) -> Result<usize> {
        overview::find(self.machines().iter(), name)
    }

    pub fn machine(&mut self, name: &str) -> Result<Machine> {
        self.find(name).map(|at| self.machines[at].0.clone())
    }

    /// Boots a machine and brings up its network.
    pub fn power_on(&mut self, name: &str) -> Result<Door> {
        let at = self.find(name)?;
        ensure!(self.machines[at].1.is_none(), "{name} is on already");
        let (power, door) = machine::boot(&self.folder, name, &self.program)?;
        let hosts: String =
            self.machines.iter().map(|(m, _)| format!("{} {}\n", m.address, m.name)).collect();
        let file = self.folder.root(name).join("etc/hosts");
        if !file.is_symlink() && !file.exists() {
            std::fs::write(&file, format!("127.0.0.1 localhost\n{hosts}"))?;
        }
        let (machine, powered) = &mut self.machines[at];
        self.switch.connect(name, machine.address, door.0)?;
        let mut ip = door.command();
        ip.arg("ip");
        network::ip(
            ip,
            &format!("link set lo up\naddress add {}/24 dev eth0\nlink set eth0 up", machine.address),
        )?;
        self.switch.plug(name, !machine.cut)?;
        (machine.pid, *powered) = (Some(door.0), Some(power));
        Ok(door)
    }

    pub fn power_off(&mut self, name: &str) -> Result<()> {
        let at = self.find(name)?;
        let (machine, power) = &mut self.machines[at];
        let power = power.take().with_context(|| format!("{name} is off already"))?;
        machine.pid = None;
        // Disconnect first. Otherwise, the machine's network stack would tell its peers that its connections have closed.
        let silent = self.switch.disconnect(name);
        silent.and(self.end_of(name, power))
    }

    fn end_of(&self, name: &str, power: Powered) -> Result<()> {
        let said = || std::fs::read_to_string(self.folder.console(name)).unwrap_or_default();
        power.end().with_context(|| format!("{name} did not go off in order: {}", said().trim_end()))
    }

    pub fn plug(&mut self, name: &str, is_in: bool) -> Result<()> {
        let at = self.find(name)?;
        let (machine, power) = &mut self.machines[at];
        ensure!(machine.cut == is_in, "the cable of {name} is {} already", if is_in { "in" } else { "out" });
        if power.is_some() {
            self.switch.plug(name, is_in)?;
        }
        machine.cut = !is_in;
        Ok(())
    }

    /// Powers off all machines concurrently.
    pub fn end(mut self) -> Result<()> {
        self.machines.iter_mut().filter_map(|(_, power)| power.as_mut()).for_each(Powered::unplug);
        let on = std::mem::take(&mut self.machines).into_iter();
        let ends = on.filter_map(|(machine, power)| Some(self.end_of(&machine.name, power?)));
        ends.fold(Ok(()), Result::and).and(self.switch.end())
    }
}
