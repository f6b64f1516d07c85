//! Tests that the README's first command serves its disk.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

use std::fs;
use std::os::unix::fs::FileExt;

use anyhow::{Result, ensure};
use linux::disks;
use testkit::command::TestCommand;
use testkit::wait::{DEFAULT_TIMEOUT, until};

const PROGRAM: &str = env!("CARGO_BIN_EXE_plinth-quickstart");

#[test]
fn serves_its_disk_and_keeps_data_and_edits_across_a_restart_and_a_move() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let port = testkit::ports::reserve_port().to_string();

    for (round, size) in ["8", "16"].into_iter().enumerate() {
        let dir = scratch.path().join(format!("demo{round}"));
        let log = scratch.path().join(format!("log{round}"));
        let mut demo = TestCommand::new(PROGRAM)
            .args(["--size", size, "--port", &port, "--dir"])
            .arg(&dir)
            .background(&log)?;
        let portal = until(DEFAULT_TIMEOUT, "the demo's welcome text", || {
            let output = fs::read_to_string(&log)?;
            ensure!(demo.is_running(), "the demo exited:\n{output}");

            let complete = output.contains("Ctrl-C");
            Ok(output
                .lines()
                .find_map(|line| line.strip_prefix("  portal   "))
                .filter(|_| complete)
                .map(str::to_owned))
        })?;
        std::net::TcpStream::connect(&portal)?;
        let show = TestCommand::new(PROGRAM).args(["tgtadm", "--mode", "target", "--op", "show"]);
        let targets = show.env("PLINTH_ROOT", &dir).success()?.stdout;
        assert!(targets.contains("Target 1: iqn.2026-01.com.example:disk1"), "{targets}");
        assert!(targets.contains("Size: 8 MB"), "an existing disk keeps its size:\n{targets}");

        let output = fs::read_to_string(&log)?;
        assert!(output.contains("wrote 8 MiB") && output.contains("IOPS"), "{output}");
        assert!(output.contains("The full demo: cargo run --release demo "), "{output}");
        assert!(
            !targets.contains("self-test") && !dir.join(format!("self-test-{}.img", demo.pid())).exists(),
            "{targets}"
        );
        assert!(!output.contains("WARN Connection"), "{output}");
        assert_eq!(targets.contains("someuser"), round == 1, "{targets}");

        let disk = fs::File::options().read(true).write(true).open(dir.join("disk1.img"))?;
        let mut marker = [0];
        disk.read_exact_at(&mut marker, 0)?;
        assert_eq!(usize::from(marker[0]), round);
        disk.write_all_at(&[1], 0)?;

        TestCommand::new("sh").args(["-c", &format!("kill -INT {}", demo.pid())]).success()?;
        assert!(demo.wait(DEFAULT_TIMEOUT)?.0.success());

        let conf = dir.join("etc/tgt/targets.conf");
        fs::write(&conf, fs::read_to_string(&conf)?.replace("# incominguser", "incominguser"))?;
        fs::rename(&dir, scratch.path().join(format!("demo{}", round + 1)))?;
    }

    Ok(())
}

#[test]
fn directory_hides_the_block_devices_of_the_host() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let (dir, log) = (scratch.path().join("demo"), scratch.path().join("log"));
    let port = testkit::ports::reserve_port().to_string();
    let _demo = TestCommand::new(PROGRAM)
        .args(["--size", "8", "--port", &port, "--dir"])
        .arg(&dir)
        .background(&log)?;
    until(DEFAULT_TIMEOUT, "the welcome text", || {
        Ok(fs::read_to_string(&log)?.contains("Ctrl-C").then_some(()))
    })?;

    assert_eq!(disks::scan(&base::Root::new(&dir)), []);
    assert!(fs::read_to_string(dir.join("etc/lvm/lvm.conf"))?.contains("scan = []"));
    Ok(())
}

#[test]
fn options_of_the_full_demo_name_its_command() -> Result<()> {
    for option in ["--pool", "--cluster"] {
        let output = std::process::Command::new(PROGRAM).arg(option).output()?;

        assert_eq!(output.status.code(), Some(2));
        assert!(String::from_utf8(output.stderr)?.contains(&format!("cargo run --release demo {option}")));
    }
    Ok(())
}
