//! Tests of mkqdisk on regular files.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;

use ha_conf::qdisk::{Layout, SlotState, StatusBlock};
use rustix::fs::{FlockOperation, flock};
use tool::time;

use super::*;
use crate::mkqdisk;

const DISK: &str = "/dev/sdb";

impl TestHost {
    /// Creates a host with a blank device and its sysfs entry.
    fn with_disk(bytes: u64) -> TestHost {
        let host = TestHost::without_daemon();
        host.write_file(DISK, "");
        host.write_file("/sys/class/block/sdb/size", "");
        OpenOptions::new().write(true).open(host.path(DISK)).unwrap().set_len(bytes).unwrap();
        host
    }

    /// Runs mkqdisk and returns its output without the version banner.
    fn mkqdisk(&self, line: &str, input: &str) -> CommandOutput {
        let (code, out, err) =
            self.run_with(|args, t| mkqdisk::run(args, |_, _| Ok(()), t), &format!("mkqdisk {line}"), input);
        let head = format!("mkqdisk v{} (plinth)\n\n", env!("CARGO_PKG_VERSION"));
        (code, out.strip_prefix(&head).unwrap_or(&out).to_owned(), err)
    }

    fn create_quorum_disk(&self, label: &str, input: &str) -> CommandOutput {
        self.mkqdisk(&format!("-c {} -l {label}", self.path(DISK).display()), input)
    }

    /// Writes a node's status slot.
    fn write_slot(&self, node: u32, state: SlotState, written_s: u64) {
        let layout = Layout::new(512).unwrap();
        let status =
            StatusBlock { state, updated_by: NodeId(node), ..StatusBlock::unused(NodeId(node), written_s) };
        let file = OpenOptions::new().write(true).open(self.path(DISK)).unwrap();

        file.write_all_at(&status.encode(layout), layout.slot(NodeId(node)).unwrap()).unwrap();
    }
}

const SIZE: u64 = 10 << 20;

#[test]
fn mkqdisk_creates_and_lists_quorum_disk() {
    let host = TestHost::with_disk(SIZE);
    let device = host.path(DISK).display().to_string();
    let none = failure_output(255, "mkqdisk: no quorum disk found (devices scanned: 1)\n");
    assert_eq!(host.mkqdisk("-L", ""), none);
    let (code, text, err) = host.create_quorum_disk("mycluster-qdisk", "y\n");
    let begin = format!(
        "Writing new quorum disk label 'mycluster-qdisk' to {device}.
WARNING: About to destroy all data on {device}; proceed [N/y] ? Initializing status block for node 1...\n"
    );
    assert!(code == 0 && text.starts_with(&begin) && text.ends_with("node 16...\n"), "{text}{err}");

    let (code, text, _) = host.mkqdisk("-L", "");
    let begin = format!(
        "{device}:\n\tMagic:                eb7a62c2\n\tLabel:                mycluster-qdisk\n\tCreated: "
    );
    let end = "\tKernel Sector Size:   512\n\tRecorded Sector Size: 512\n\n";
    assert!(code == 0 && text.starts_with(&begin) && text.ends_with(end), "{text}");
    assert_eq!(host.mkqdisk("-f mycluster-qdisk", "").1, text);
    let other = "mkqdisk: no quorum disk with the label 'other' found (devices scanned: 1)\n";
    assert_eq!(host.mkqdisk("-f other", ""), failure_output(255, other));

    host.write_slot(2, SlotState::Master, 1_234_567_890);
    let (_, text, _) = host.mkqdisk("-L -d", "");
    let written = format!(
        "Status block for node 2\n\tLast updated by node 2\n\tLast updated on {}",
        time::ctime(1_234_567_890)
    );
    assert!(
        text.contains(&written) && text.contains("\tState: Master\n") && !text.contains("node 1\n"),
        "{text}"
    );
    let (_, json, _) = host.mkqdisk("-L --json", "");
    let found: Value = serde_json::from_str(&json).unwrap();
    assert_eq!((&found[0]["label"], &found[0]["nodes"][0]["node"]), (&json!("mycluster-qdisk"), &json!(2)));

    // Devices that have holders are not scanned.
    host.write_file("/sys/class/block/sdb/holders/dm-0", "");
    let none = failure_output(255, "mkqdisk: no quorum disk found (devices scanned: 0)\n");
    assert_eq!(host.mkqdisk("-L", ""), none);
    assert_eq!(host.mkqdisk(&format!("-L {device}"), "").0, 0);
}

#[test]
fn mkqdisk_overwrites_data_only_after_confirmation() {
    let host = TestHost::with_disk(SIZE);
    let file = OpenOptions::new().read(true).write(true).open(host.path(DISK)).unwrap();
    file.write_all_at(&[0x5a; 4096], 0).unwrap();

    let assert_unchanged = || {
        let mut block = [0; 4096];
        file.read_exact_at(&mut block, 0).unwrap();
        assert_eq!(block, [0x5a; 4096]);
    };

    for input in ["", "n\n", "N\n", "\n"] {
        let (code, text, _) = host.create_quorum_disk("q", input);
        assert!(code == 0 && text.ends_with("proceed [N/y] ? Good thinking.\n"), "{text}");
        assert_unchanged();
    }

    // A target that exports the file holds this lock.
    let user = File::open(host.path(DISK)).unwrap();
    flock(&user, FlockOperation::LockExclusive).unwrap();

    let expected = format!("mkqdisk: {}: in use by another process\n", host.path(DISK).display());
    assert_eq!(host.create_quorum_disk("q", "y\n"), failure_output(255, &expected));
    assert_unchanged();
}

#[test]
fn mkqdisk_refuses_disk_of_running_cluster() {
    let host = TestHost::with_disk(SIZE);
    assert_eq!(host.create_quorum_disk("q", "y\n").0, 0);

    host.write_slot(3, SlotState::Running, time::now());
    let expected = format!(
        "mkqdisk: {} is in use as quorum disk 'q' of a running cluster: node 3 is writing to it\n",
        host.path(DISK).display()
    );

    assert_eq!(host.create_quorum_disk("new", "y\n"), failure_output(255, &expected));

    // A slot that has not been written for years belongs to a dead cluster. A node that left cleanly records that in its slot.
    host.write_slot(3, SlotState::Running, 1_234_567_890);
    host.write_slot(4, SlotState::None, time::now());
    assert_eq!(host.create_quorum_disk("new", "y\n").0, 0);
    assert_eq!(host.mkqdisk("-f new -d", "").0, 0);
}

#[test]
fn mkqdisk_rejects_small_device_and_invalid_arguments() {
    let host = TestHost::with_disk(4096 * 17);
    let device = host.path(DISK).display().to_string();
    let expected =
        format!("mkqdisk: {device} is too small: it has 69632 bytes, but a quorum disk needs 73728\n");

    assert_eq!(host.create_quorum_disk("q", "y\n"), failure_output(255, &expected));
    assert_eq!(host.create_quorum_disk(&"l".repeat(119), "y\n").0, 255);

    let both = "Both a device and a label are required\n";
    assert_eq!(host.mkqdisk(&format!("-c {device}"), "y\n"), (1, both.into(), String::new()));
    assert_eq!(host.mkqdisk("-c /dev/zork -l q", "y\n").0, 255);
}
