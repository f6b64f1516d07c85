//! Manages the demo hosts, their power and their connections to the switch.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};

use crate::demo_host::{self, DemoHostHandle};
use crate::directory::DemoDir;
use crate::network::{self, Switch};
use crate::plan::{ClusterParams, METRICS_PORT, WEB_UI_PORT};
use crate::process::ChildGuard;
use crate::protocol::{self, DemoHostInfo};

/// The demo hosts and their switch.
#[derive(Debug)]
pub struct Rack {
    directory: DemoDir,
    program: PathBuf,
    pub switch: Switch,
    hosts: Vec<(DemoHostInfo, Option<ChildGuard>)>,
}

impl Rack {
    /// Creates the switch. All demo hosts are initially off.
    pub fn new(directory: &DemoDir, params: ClusterParams) -> Result<Rack> {
        let program = std::env::current_exe().context("cannot find the path of the running executable")?;
        let switch = Switch::start()?;
        let new_host = |(name, last_octet)| {
            let address = switch.subnet.address(last_octet);
            let (page, metrics) =
                (format!("https://{address}:{WEB_UI_PORT}/"), (Ipv4Addr::LOCALHOST, METRICS_PORT).into());
            (DemoHostInfo { name, address, pid: None, is_unplugged: false, page, metrics }, None)
        };

        let hosts = params.hosts().into_iter().map(new_host).collect();
        Ok(Rack { directory: directory.clone(), program, switch, hosts })
    }

    pub fn hosts(&mut self) -> Vec<DemoHostInfo> {
        for (host, power) in &mut self.hosts {
            // If the demo host's init was killed externally, mark the host as off.
            if power.take_if(|power| !power.is_running()).is_some() {
                host.pid = None;
            }
        }
        self.hosts.iter().map(|(host, _)| host.clone()).collect()
    }

    fn find(&mut self, name: &str) -> Result<usize> {
        protocol::find(self.hosts().iter(), name)
    }

    pub fn host(&mut self, name: &str) -> Result<DemoHostInfo> {
        self.find(name).map(|index| self.hosts[index].0.clone())
    }

    /// Boots a demo host and brings up its network.
    pub fn power_on(&mut self, name: &str) -> Result<DemoHostHandle> {
        let index = self.find(name)?;
        ensure!(self.hosts[index].1.is_none(), "{name} is already on");

        let (power, handle) = demo_host::boot(&self.directory, name, &self.program)?;
        let hosts: String =
            self.hosts.iter().map(|(host, _)| format!("{} {}\n", host.address, host.name)).collect();
        let file = self.directory.root(name).join("etc/hosts");
        if !file.is_symlink() && !file.exists() {
            std::fs::write(&file, format!("127.0.0.1 localhost\n{hosts}"))?;
        }

        let (host, powered) = &mut self.hosts[index];
        self.switch.connect(name, host.address, handle.0)?;

        let mut ip = handle.command();
        ip.arg("ip");
        network::ip(
            ip,
            &format!("link set lo up\naddress add {}/24 dev eth0\nlink set eth0 up", host.address),
        )?;

        self.switch.plug(name, !host.is_unplugged)?;
        host.pid = Some(handle.0);
        *powered = Some(power);
        Ok(handle)
    }

    pub fn power_off(&mut self, name: &str) -> Result<()> {
        let index = self.find(name)?;
        let (host, power) = &mut self.hosts[index];
        let power = power.take().with_context(|| format!("{name} is already off"))?;
        host.pid = None;

        // Disconnect first. Otherwise, the demo host's network stack would tell its peers that its connections have closed.
        let disconnected = self.switch.disconnect(name);
        disconnected.and(self.shut_down_host(name, power))
    }

    fn shut_down_host(&self, name: &str, power: ChildGuard) -> Result<()> {
        let console_output = || std::fs::read_to_string(self.directory.console(name)).unwrap_or_default();
        power
            .shut_down()
            .with_context(|| format!("{name} did not power off cleanly: {}", console_output().trim_end()))
    }

    pub fn plug(&mut self, name: &str, is_plugged_in: bool) -> Result<()> {
        let index = self.find(name)?;
        let (host, power) = &mut self.hosts[index];
        ensure!(
            host.is_unplugged == is_plugged_in,
            "{name}'s network cable is already {}",
            if is_plugged_in { "plugged in" } else { "unplugged" }
        );

        if power.is_some() {
            self.switch.plug(name, is_plugged_in)?;
        }

        host.is_unplugged = !is_plugged_in;
        Ok(())
    }

    /// Powers off all demo hosts concurrently.
    pub fn shut_down(mut self) -> Result<()> {
        self.hosts.iter_mut().filter_map(|(_, power)| power.as_mut()).for_each(ChildGuard::close_stdin);
        let hosts = std::mem::take(&mut self.hosts).into_iter();
        let results = hosts.filter_map(|(host, power)| Some(self.shut_down_host(&host.name, power?)));
        results.fold(Ok(()), Result::and).and(self.switch.shut_down())
    }
}
