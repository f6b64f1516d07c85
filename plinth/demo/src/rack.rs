//! Manages the demo machines, their power and their connections to the switch.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};

use crate::directory::DemoDir;
use crate::machine::{self, MachineHandle};
use crate::network::{self, Switch};
use crate::plan::{ClusterParams, METRICS_PORT, WEB_UI_PORT};
use crate::process::ChildGuard;
use crate::protocol::{self, MachineInfo};

/// All machines of a demo and their switch.
#[derive(Debug)]
pub struct Rack {
    folder: DemoDir,
    program: PathBuf,
    pub switch: Switch,
    machines: Vec<(MachineInfo, Option<ChildGuard>)>,
}

impl Rack {
    /// Creates the switch. All machines are initially off.
    pub fn new(folder: &DemoDir, shape: ClusterParams) -> Result<Rack> {
        let program = std::env::current_exe().context("cannot find the program's own file")?;
        let switch = Switch::start()?;
        let machine = |(name, last)| {
            let address = switch.subnet.address(last);
            let (page, metrics) =
                (format!("https://{address}:{WEB_UI_PORT}/"), (address, METRICS_PORT).into());
            (MachineInfo { name, address, pid: None, cut: false, page, metrics }, None)
        };
        let machines = shape.machines().into_iter().map(machine).collect();
        Ok(Rack { folder: folder.clone(), program, switch, machines })
    }

    pub fn machines(&mut self) -> Vec<MachineInfo> {
        for (machine, power) in &mut self.machines {
            // The machine's init was killed externally.
            if power.take_if(|power| !power.runs()).is_some() {
                machine.pid = None;
            }
        }
        self.machines.iter().map(|(machine, _)| machine.clone()).collect()
    }

    fn find(&mut self, name: &str) -> Result<usize> {
        protocol::find(self.machines().iter(), name)
    }

    pub fn machine(&mut self, name: &str) -> Result<MachineInfo> {
        self.find(name).map(|at| self.machines[at].0.clone())
    }

    /// Boots a machine and brings up its network.
    pub fn power_on(&mut self, name: &str) -> Result<MachineHandle> {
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

    fn end_of(&self, name: &str, power: ChildGuard) -> Result<()> {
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
        self.machines.iter_mut().filter_map(|(_, power)| power.as_mut()).for_each(ChildGuard::unplug);
        let on = std::mem::take(&mut self.machines).into_iter();
        let ends = on.filter_map(|(machine, power)| Some(self.end_of(&machine.name, power?)));
        ends.fold(Ok(()), Result::and).and(self.switch.end())
    }
}
