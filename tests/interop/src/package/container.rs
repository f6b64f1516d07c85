//! Tests the image in packaging/container. buildah builds and runs it in a chroot, on a locally built Debian, so no container
//! engine or registry is needed. Capabilities and seccomp match those of Podman's containers.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use testkit::command::{ChildGuard, TestCommand};
use testkit::wait::until;

use super::STEP_TIMEOUT;
use crate::apt;
use crate::node::{Node, terminate};
use crate::star_network::{Host, NON_MEMBER, STORAGE, StarNetwork};
use crate::target::{Implementation, Programs, our_binary, sparse_file, tail};

const CONTAINERFILE: &str = include_str!("../../../../packaging/container/Containerfile");
const DEFAULT_PROFILE: &str = "/usr/share/containers/seccomp.json";
const IQN: &str = "iqn.2026-11.org.plinth.package:container";
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// The image, its storage, and the network namespace that it runs in.
struct Container {
    dir: PathBuf,
    namespace: String,
    entrypoint: Vec<String>,
}

impl Container {
    fn buildah(&self) -> TestCommand {
        let entered = TestCommand::new("nsenter").arg(format!("--net=/run/netns/{}", self.namespace));
        let buildah =
            entered.args(["buildah", "--storage-driver", "vfs", "--root"]).arg(self.dir.join("storage"));
        buildah
            .arg("--runroot")
            .arg(self.dir.join("run"))
            .env("BUILDAH_ISOLATION", "chroot")
            .limit(STEP_TIMEOUT)
    }

    fn build(&mut self, base: &Path, job: &Path) -> Result<()> {
        self.buildah().args(["from", "--name", "base", "scratch"]).success()?;
        self.buildah().args(["copy", "base"]).arg(base).arg("/").success()?;
        self.buildah().args(["commit", "--rm", "base", "base"]).success()?;

        let context = self.dir.join("context");
        fs::create_dir(&context)?;
        fs::write(context.join("Containerfile"), CONTAINERFILE)?;
        fs::hard_link(job.join("first.deb"), context.join("plinth_1.deb"))?;

        let args =
            ["build", "--pull-never", "--format=docker", "--build-arg=BASE=localhost/base", "--tag=plinth"];
        self.buildah().args(args).arg(context).success()?;

        let image = self.buildah().args(["inspect", "--type=image", "plinth"]).success()?.stdout;
        let image: Value = serde_json::from_str(&image)?;
        self.entrypoint = serde_json::from_value(image["OCIv1"]["config"]["Entrypoint"].clone())?;

        let mut profile: Value = serde_json::from_slice(&fs::read(DEFAULT_PROFILE)?)?;
        let calls = ["io_uring_setup", "io_uring_enter", "io_uring_register"];
        let rules = profile["syscalls"].as_array_mut().context("the seccomp profile has no rules")?;
        rules.push(json!({ "names": calls, "action": "SCMP_ACT_ALLOW" }));

        let allowing = self.dir.join("seccomp.json");
        fs::write(&allowing, profile.to_string())?;

        for (name, profile) in [("default", Path::new(DEFAULT_PROFILE)), ("allowing", &allowing)] {
            let option = format!("--security-opt=seccomp={}", profile.display());
            self.buildah()
                .args(["from", "--pull-never", &option, "--name", name, "localhost/plinth"])
                .success()?;

            // Remove the image's volume, or buildah would mount its own directory over the test's.
            self.buildah().args(["config", "--volume=/var/lib/plinth-", name]).success()?;
        }

        Ok(())
    }

    /// Builds a command that runs in the container `name`, with the volumes from docs/start/install.md#run-in-a-container and no
    /// capabilities.
    fn command(&self, name: &str) -> TestCommand {
        let volumes = [
            ("state", "/var/lib/plinth"),
            ("disks", "/srv"),
            ("tgt", "/etc/tgt:ro"),
            ("keys", "/etc/cluster/keys:ro"),
        ];

        let volumes = volumes.map(|(from, to)| format!("--volume={}:{to}", self.dir.join(from).display()));
        self.buildah().args(["run", "--cap-drop=all"]).args(volumes).args([name, "--"])
    }

    fn start(&self) -> Result<RunningContainer> {
        let log = self.dir.join("container.log");
        let running = RunningContainer(self.command("allowing").args(&self.entrypoint).background(&log)?);
        let served =
            || Ok(self.command("allowing").args(["tgtadm", "-m", "target", "-o", "show"]).output()?.stdout);

        until(WAIT_TIMEOUT, "the container serves its LUN", || {
            served().map(|text: String| text.contains("/srv/disk.img").then_some(()))
        })
        .with_context(|| tail(&log, 20))?;
        Ok(running)
    }
}

/// A running container. It is stopped with SIGTERM, which buildah forwards. Killing buildah would leave the daemon running.
struct RunningContainer(ChildGuard);

impl Drop for RunningContainer {
    fn drop(&mut self) {
        if terminate(&self.0).is_ok() {
            let _ = self.0.wait(WAIT_TIMEOUT);
        }
    }
}

/// Runs the case on the Debian system in `base`, with the package in `job`.
pub fn run(base: &Path, job: &Path, scratch: &Path) -> Result<()> {
    apt::require(&[("buildah", "buildah"), ("golang-github-containers-common", DEFAULT_PROFILE)])?;
    let star = StarNetwork::create(2)?;
    let dir = scratch.join("container");
    for subdirectory in ["state", "disks", "tgt", "keys"] {
        fs::create_dir_all(dir.join(subdirectory))?;
    }
    sparse_file(&dir.join("disks/disk.img"), 4 << 20)?;
    let targets = format!("<target {IQN}>\nbacking-store /srv/disk.img\n</target>\n");
    fs::write(dir.join("tgt/targets.conf"), targets)?;
    let programs = Programs::locate(Implementation::Ours, &dir)?;
    let nodes = cluster(&star, &programs, &dir)?;
    let mut container =
        Container { dir: dir.clone(), namespace: star.namespace(STORAGE), entrypoint: Vec::new() };
    container.build(base, job)?;

    let refused = container.command("default").args(&container.entrypoint).limit(WAIT_TIMEOUT).output()?;
    ensure!(
        !refused.ok() && refused.text().contains("seccomp filter"),
        "with the default profile: {}",
        refused.text()
    );

    let _running = container.start()?;
    let data = dir.join("data");
    let sent = "from outside".repeat(1 << 16);
    fs::write(&data, &sent)?;
    let outside = TestCommand::new("nsenter")
        .arg(format!("--net=/run/netns/{}", star.namespace(NON_MEMBER)))
        .arg(our_binary()?);
    let copy = outside
        .args(["iscsi", "copy", "--verify", "--initiator", "iqn.2026-11.org.plinth.package:outside"])
        .arg(&data);
    copy.arg(format!("iscsi://{}/{IQN}/1", STORAGE.address()))
        .env("PLINTH_ROOT", &dir)
        .limit(WAIT_TIMEOUT)
        .success()?;
    ensure!(
        fs::read(dir.join("disks/disk.img"))?.starts_with(sent.as_bytes()),
        "the volume does not contain the data written"
    );

    ensure!(dir.join("state/instance-id").exists(), "the target did not store its state in its volume");

    // One of two nodes has quorum only with the witness's vote.
    let [survivor, mut victim] = nodes;
    let has_votes = |votes: u32| {
        let status = || survivor.command("cman_tool").arg("status").output().map(|result| result.text());
        let has =
            |text: String| text.contains(&format!("Total votes: {votes}\n")) && !text.contains("blocked");
        until(WAIT_TIMEOUT, &format!("{votes} votes"), || Ok(has(status()?).then_some(())))
            .with_context(|| tail(survivor.log(), 20))
    };
    has_votes(3)?;
    victim.kill()?;
    has_votes(2)
}

/// Starts two nodes that use the container as their witness, and gives the container their cluster key.
fn cluster(star: &StarNetwork, programs: &Programs, dir: &Path) -> Result<[Node; 2]> {
    let [one, two, witness] = [Host(1), Host(2), STORAGE].map(|host| host.address().to_string());
    let made = dir.join("made");
    let init =
        TestCommand::new(our_binary()?).args(["cluster", "init", "pair", &one, &two, "--witness", &witness]);

    init.env("PLINTH_ROOT", &made).success()?;
    fs::copy(made.join("etc/cluster/key"), dir.join("keys/pair"))?;

    let start = |number: u8| {
        let node_dir = dir.join(format!("node{number}"));
        fs::create_dir_all(&node_dir)?;
        TestCommand::new("cp").arg("-a").arg(&made).arg(node_dir.join("root")).success()?;
        Node::start(programs, &node_dir, Some(&star.namespace(Host(number))))
    };

    Ok([start(1)?, start(2)?])
}
