//! Test fixture: a daemon under its own root directory, and commands that talk to it.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use serde_json::Value;
use testkit::ports::reserve_port;
use testkit::wait::wait_for_value;
use world::TestDir;

/// Path of the binary under test.
pub const PLINTH: &str = env!("CARGO_BIN_EXE_plinth");

/// A directory that acts as `/`, and the daemon that runs in it.
pub struct Rig {
    pub root: TestDir,
    pub port: u16,
    /// The node's host name in drbd.conf.
    pub host: &'static str,
    daemon: Option<Child>,
}

pub fn text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}

/// Runs a program installed on the host, asserts that it succeeds and returns its standard output.
pub fn tool(name: &str, args: &[&str]) -> String {
    let output = Command::new(name).args(args).output().unwrap_or_else(|e| panic!("{name}: {e}"));
    assert!(output.status.success(), "{name} {args:?}: {}", text(&output));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Unmounts `mount_point`, retrying while it is busy. A child process of another test can keep the mount busy, because the child holds
/// a copy of every open file until it execs.
pub fn unmount(mount_point: &str) {
    wait_for_value("umount", || {
        let output = Command::new("umount").arg(mount_point).env("LC_ALL", "C").output().unwrap();
        assert!(output.status.success() || text(&output).contains("busy"), "{}", text(&output));
        output.status.success().then_some(())
    });
}

impl Rig {
    /// Creates an empty root directory and reserves a port for the target.
    pub fn new() -> Rig {
        let port = reserve_port();
        Rig { root: TestDir::new(), port, host: "alice", daemon: None }
    }

    /// Writes a file under the root directory.
    pub fn write(&self, path: &str, text: &str) {
        self.root.write_file(path, text);
    }

    /// Resolves a path under the root directory.
    pub fn path(&self, path: &str) -> PathBuf {
        self.root.path(path)
    }

    /// Creates a sparse file of `mib` MiB and returns its path.
    pub fn image(&self, name: &str, mib: u64) -> String {
        let path = self.path(name);
        std::fs::File::create(&path).unwrap().set_len(mib << 20).unwrap();
        path.to_str().unwrap().to_owned()
    }

    /// Builds a Plinth command without running it.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(PLINTH);
        command.args(args).env("PLINTH_ROOT", self.root.dir()).env_remove("TGT_IPC_SOCKET");
        command.env("__DRBD_NODE__", self.host);
        command
    }

    /// Runs a Plinth command, which may fail.
    pub fn try_run(&self, args: &[&str]) -> Output {
        self.command(args).output().unwrap()
    }

    /// Runs a Plinth command, asserts that it succeeds and returns its standard output.
    pub fn run(&self, args: &[&str]) -> String {
        let output = self.try_run(args);
        assert!(output.status.success(), "{args:?}: {} {}\n{}", output.status, text(&output), self.log());
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Runs a command with `--json` and parses its output.
    pub fn json(&self, args: &[&str]) -> Value {
        let args: Vec<&str> = args.iter().copied().chain(["--json"]).collect();
        // Ignore the exit code, because `status` uses it to report a degraded state.
        let output = self.try_run(&args);
        serde_json::from_slice(&output.stdout).unwrap_or_else(|e| panic!("{args:?}: {e}: {}", text(&output)))
    }

    /// Creates the pool tank in one of the formats, and returns it as JSON.
    pub fn create_pool(&self, disk: &str, format: u32) -> Value {
        let mut command = self.command(&["pool", "create", "tank", "--disk", disk, "--json"]);
        let output = command.envs((format == 1).then_some(("PLINTH_TEST_FORMAT_1", "1"))).output().unwrap();
        assert!(output.status.success(), "{}\n{}", text(&output), self.log());

        let pool: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(pool["format"], format);
        pool
    }

    /// Waits for `text` in the log, which a separate thread of the daemon writes.
    pub fn wait_for_log(&self, text: &str) {
        testkit::wait::wait_for_state(text, || self.log(), |log| log.contains(text));
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(self.path("log")).unwrap_or_default()
    }

    /// Starts the daemon and waits until it responds.
    pub fn start(&mut self, extra_args: &[&str]) {
        let log = std::fs::File::options().create(true).append(true).open(self.path("log")).unwrap();
        let portal = format!("portal=127.0.0.1:{}", self.port);
        let mut command = self.command(&["plinthd", "--foreground", "--iscsi", &portal]);
        let daemon = command.args(extra_args).stdin(Stdio::null()).stderr(log).spawn().unwrap();

        self.adopt(daemon);
    }

    /// Takes ownership of a running daemon and waits until it responds.
    pub fn adopt(&mut self, daemon: Child) {
        self.daemon = Some(daemon);
        wait_for_value("the daemon to respond", || {
            let status = self.try_run(&["status"]);
            matches!(status.status.code(), Some(0 | 3)).then_some(())
        });
    }

    /// Stops the daemon with a signal (`TERM`, `KILL`) and returns its exit code.
    pub fn stop_with_signal(&mut self, signal: &str) -> Option<i32> {
        let mut daemon = self.daemon.take().unwrap();
        tool("kill", &[&format!("-{signal}"), &daemon.id().to_string()]);
        daemon.wait().unwrap().code()
    }

    /// Sends a signal to the daemon without waiting.
    pub fn signal(&self, signal: &str) {
        let pid = self.daemon.as_ref().unwrap().id().to_string();
        tool("kill", &[&format!("-{signal}"), &pid]);
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        // Only a failed test can have left mounts behind.
        let mounts = std::fs::read_to_string("/proc/mounts").unwrap_or_default();
        let root = self.root.dir().to_str().unwrap();
        for mount in mounts.lines().filter_map(|l| l.split(' ').nth(1)).filter(|m| m.starts_with(root)) {
            let _ = Command::new("umount").args(["-l", mount]).output();
        }

        let Some(mut daemon) = self.daemon.take() else { return };

        // Nothing here may panic, because the test may already be panicking.
        let status = self.try_run(&["status", "--json"]).stdout;
        let status: Value = serde_json::from_slice(&status).unwrap_or_default();
        let attached = status["attachments"].as_array().map(Vec::as_slice).unwrap_or_default();
        for name in attached.iter().filter_map(|a| a["name"].as_str()) {
            let _ = self.try_run(&["detach", name, "--force"]);
        }

        let _ = Command::new("kill").arg(daemon.id().to_string()).output();
        let _ = daemon.wait();
    }
}

/// The address of node `id` in the cluster that uses the reserved `port`. Clusters cannot share addresses, because the lock
/// manager always listens on the same port.
pub fn node_address(port: u16, id: u8) -> Ipv4Addr {
    let [high, low] = port.to_be_bytes();
    Ipv4Addr::new(127, high, low, id)
}

/// Creates a directory to use as a mount point.
pub fn mount_point(rig: &Rig) -> PathBuf {
    let path = rig.path("mnt");
    std::fs::create_dir_all(&path).unwrap();
    path
}

pub fn exists(path: &Path) -> bool {
    std::fs::symlink_metadata(path).is_ok()
}
