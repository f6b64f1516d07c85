//! Test hosts, whose methods panic on failure.

use testkit::command::TestCommand;
use testkit::netns::Namespace;
use testkit::wait::{DEFAULT_TIMEOUT, wait_for};

/// A host, simulated by a network namespace.
pub struct TestHost(Namespace);

impl TestHost {
    pub fn new() -> TestHost {
        let net = TestHost(Namespace::new("bpf").unwrap());
        net.sh("cd /proc/sys/net; for f in ipv6/conf/*/accept_dad ipv4/ip_forward; do echo 0 > $f; done");
        net
    }

    /// The namespace's name, for `ip link set netns`.
    pub fn name(&self) -> &str {
        self.0.name()
    }

    /// Runs `work` inside the namespace. Sockets that it opens stay in the namespace.
    pub fn in_namespace<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        self.0.run_inside(|| Ok(work())).unwrap()
    }

    /// Waits until the host's IPv6 addresses are usable.
    pub fn wait_for_addresses(&self) {
        wait_for("no tentative address", || self.sh("ip -6 address show tentative").trim().is_empty());
    }

    /// Runs a script that must succeed, and returns its output.
    pub fn sh(&self, script: &str) -> String {
        let run = TestCommand::new("sh").args(["-ec", script]).limit(DEFAULT_TIMEOUT);
        self.0.run_inside(|| run.success()).unwrap().stdout
    }
}
