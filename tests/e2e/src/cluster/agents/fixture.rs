//! A fixture of two nodes that share disks and run services.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use base::Root;
use ha_conf::rm::Role;
use ha_services::manager::api::ManagerStatus;
use interop::target::tail;
use runtime::control;
use testkit::command::TestCommand;
use testkit::wait::until;

use crate::cluster::ClusterEnv;
use crate::cluster::fixture::{ClusterSpec, Member, TestCluster, WAIT_TIMEOUT};

pub const NODES: [u8; 2] = [1, 2];
/// Each volume group has a volume `data`, which is mounted on a directory named after the group.
const VOLUME_GROUPS: [&str; 4] = ["tagged", "owned", "shared", "web"];

pub struct AgentCluster<'a> {
    pub cluster: TestCluster<'a>,
    pub dir: PathBuf,
}

impl<'a> AgentCluster<'a> {
    /// Starts the cluster without services. Both nodes see the files in `disks`, and node N also sees those in `N/disks`.
    pub fn start(env: &'a ClusterEnv, name: &str) -> Result<AgentCluster<'a>> {
        let dir = env.scratch.at().join(name);
        for id in NODES {
            let etc = dir.join(format!("{id}/root/etc/lvm"));
            let shared_disks = dir.join("disks");
            let private_disks = dir.join(format!("{id}/disks"));
            [&etc, &shared_disks, &private_disks].into_iter().try_for_each(fs::create_dir_all)?;

            let conf = format!(
                "devices {{ scan = [ {shared_disks:?}, {private_disks:?} ] }}\nglobal {{ system_id_source = \"lvmlocal\" }}\nlocal {{ system_id = \"web{id}\" }}\n"
            );
            fs::write(etc.join("lvm.conf"), conf)?;

            // The daemon starts its target only if targets.conf exists.
            fs::create_dir_all(etc.with_file_name("tgt"))?;
            fs::write(etc.with_file_name("tgt").join("targets.conf"), "")?;
        }

        let extra_config = "<cman two_node=\"1\" expected_votes=\"1\"/>".to_owned();
        let cluster = env.cluster(name, &ClusterSpec { extra_config, ..ClusterSpec::nodes(2) })?;
        cluster.wait_until_settled(&NODES)?;

        Ok(AgentCluster { cluster, dir })
    }

    pub fn on(&self, id: u8) -> &Member {
        self.cluster.member(id)
    }

    /// Creates an empty disk at the path `name` in the cluster's directory.
    pub fn create_disk(&self, name: &str, mib: u64) -> Result<String> {
        fs::File::create(self.dir.join(name))?.set_len(mib << 20)?;
        Ok(self.dir.join(name).display().to_string())
    }

    /// Creates an inactive volume group whose volume `data` holds an ext4 file system with the files of `content`.
    pub fn create_volume_group(&self, name: &str, options: &str, content: &Path) -> Result<()> {
        let one = self.on(1);
        one.ok(&format!("vgcreate {options} {name} {}", self.create_disk(&format!("disks/{name}"), 24)?))?;
        one.ok(&format!("lvcreate -y -L16M -n data {name}"))?;

        let device = one.ok(&format!("plinth attach /dev/{name}/data"))?;
        TestCommand::new("mkfs.ext4").args(["-q", "-d"]).arg(content).arg(device.trim()).success()?;
        one.ok(&format!("vgchange -an {name}")).map(drop)
    }

    /// Adds the cluster's first services to its configuration.
    pub fn configure(&self, rm: &str) -> Result<()> {
        let text = fs::read_to_string(self.on(1).node.root().join("etc/cluster/cluster.conf"))?;
        let text = text.replace("config_version=\"1\"", "config_version=\"2\"");
        let next = self.dir.join("next.conf");
        fs::write(&next, text.replace("</cluster>", &format!("<rm>{rm}</rm></cluster>")))?;

        self.on(1).ok(&format!("ccs_tool update {}", next.display())).map(drop)
    }

    pub fn status(&self) -> Result<ManagerStatus> {
        let mut daemon = control::ControlClient::connect(&Root::new(self.on(1).node.root()))?;
        Ok(daemon.call("services.status", &serde_json::json!({}), WAIT_TIMEOUT)?)
    }

    fn logs(&self) -> String {
        NODES.map(|id| format!("web{id}:\n{}", tail(self.on(id).node.log(), 30))).join("\n")
    }

    /// Waits until the cluster has settled and the selected resources have `role` on exactly `nodes`. A resource is selected if its
    /// name starts with `name`.
    pub fn wait_for_role(&self, name: &str, role: Role, nodes: &[&str]) -> Result<ManagerStatus> {
        let mut last = ManagerStatus::default();
        let result = until(WAIT_TIMEOUT, &format!("{name} is {role:?} on {nodes:?}"), || {
            last = self.status()?;
            let all =
                last.instances.iter().filter(|one| one.resource.starts_with(name) && one.role >= Some(role));
            let found: std::collections::BTreeSet<&str> = all.map(|one| one.node.as_str()).collect();

            Ok((last.settled && last.config_version == 2 && found.iter().eq(nodes)).then_some(()))
        });

        result.with_context(|| format!("{last:?}\n{}", self.logs()))?;
        Ok(last)
    }

    pub fn assert_no_failures(&self) -> Result<()> {
        let failures = self.status()?.failures;
        ensure!(failures.is_empty(), "{failures:#?}\n{}", self.logs());
        Ok(())
    }

    /// Returns `path` as seen in the mount namespace of a node's daemon.
    pub fn resolved_for_host(&self, id: u8, path: &str) -> Result<PathBuf> {
        Ok(format!("/proc/{}/root{}", self.on(id).node.pid()?, self.dir.join(path).display()).into())
    }
}

impl Drop for AgentCluster<'_> {
    /// Unmounts leftover file systems, which would otherwise wait forever for their daemon. A successful test leaves none.
    fn drop(&mut self) {
        for member in &mut self.cluster.members {
            let (true, Ok(daemon)) = (member.node.is_running(), member.node.pid()) else { continue };
            let unmount = TestCommand::new("nsenter").args([
                "--mount",
                "--target",
                &daemon.to_string(),
                "umount",
                "-cilq",
            ]);

            let _ = unmount.args(VOLUME_GROUPS.map(|name| self.dir.join(name))).output();
        }
    }
}
