//! Runs the command on image files.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use base::Root;
use replicator_formats::ondisk::{LogStripes, MetadataLayout, MetadataLocation, Superblock, SuperblockFlags};
use tool::Terminal;

struct ImageFixture {
    dir: tempfile::TempDir,
    disk: PathBuf,
}

impl ImageFixture {
    fn new(bytes: u64) -> ImageFixture {
        let dir = tempfile::tempdir().unwrap();
        let disk = dir.path().join("disk");
        File::create(&disk).unwrap().set_len(bytes).unwrap();
        ImageFixture { dir, disk }
    }

    /// Runs `drbdmeta 0 v08 DISK internal LINE` with `input` on stdin.
    fn run_with_input(&self, line: &str, input: &str) -> (i32, String, String) {
        let disk = self.disk.to_str().unwrap();
        let words = ["drbdmeta", "0", "v08", disk, "internal"].into_iter().chain(line.split(' '));
        let args: Vec<String> = words.map(str::to_owned).collect();
        Terminal::capture(&Root::new(self.dir.path()), input, |t| super::run(&args, t))
    }

    fn run(&self, line: &str) -> (i32, String, String) {
        self.run_with_input(line, "")
    }

    fn stdout_of(&self, line: &str) -> String {
        let (code, out, err) = self.run(line);
        assert_eq!(code, 0, "{line}: {err}");
        out
    }
}

#[test]
fn metadata_is_created_and_destroyed_only_after_confirmation() {
    let fixture = ImageFixture::new(64 << 20);
    assert!(fixture.stdout_of("create-md").ends_with("New drbd meta data block successfully created.\n"));
    assert_eq!(fixture.stdout_of("dstate"), "Inconsistent\n");
    assert_eq!(fixture.run_with_input("set-gi 5:6:7:8:1:1", "yes\n").0, 0);

    let generation = "0000000000000005:0000000000000006:0000000000000007:0000000000000008:1:1:0:0:0:0:0\n";
    for (line, typed) in [("create-md", "no\n"), ("create-md", ""), ("wipe-md", "y\n"), ("set-gi 9", "\n")] {
        assert_eq!(fixture.run_with_input(line, typed).0, 1, "{line}");
        assert_eq!(fixture.stdout_of("get-gi"), generation);
    }

    assert!(
        fixture.stdout_of("show-gi").contains("\nflags: Secondary, StandAlone, UpToDate\nmeta-data: clean\n")
    );
    assert_eq!(fixture.run_with_input("wipe-md", "yes\n").0, 0);

    let (code, out, err) = fixture.run("get-gi");
    assert_eq!((code, out.as_str()), (1, ""));
    assert!(err.contains("no valid metadata"), "{err}");
}

#[test]
fn create_md_preserves_divergence_snapshot_uuids() {
    let fixture = ImageFixture::new(64 << 20);
    fixture.stdout_of("create-md");

    let layout = MetadataLayout::new(MetadataLocation::Internal, 64 << 20, LogStripes::default()).unwrap();
    let named = Superblock { device_uuid: 0xd, snapshot_uuid: 0x5, ..Superblock::default() };
    let file = File::options().read(true).write(true).open(&fixture.disk).unwrap();
    file.write_all_at(&named.encode(&layout), layout.superblock).unwrap();

    let dump = fixture.dir.path().join("dump");
    fs::write(&dump, fixture.stdout_of("dump-md").replace("0x000000000000000D", "0x0000000000000000"))
        .unwrap();

    for line in ["--force create-md", &format!("--force restore-md {}", dump.display())] {
        fixture.stdout_of(line);
        let mut block = [0; 4096];
        file.read_exact_at(&mut block, layout.superblock).unwrap();

        let (found, _) = Superblock::decode(&block, MetadataLocation::Internal, 64 << 20).unwrap();
        assert_eq!((found.device_uuid, found.snapshot_uuid), (0xd, 0x5), "{line}");
    }

    let (_, _, prompt) = fixture.run_with_input("wipe-md", "no\n");
    assert!(prompt.contains("This disk has divergence snapshots"), "{prompt}");
}

#[test]
fn existing_data_is_not_overwritten_without_confirmation() {
    let fixture = ImageFixture::new(64 << 20);
    fs::OpenOptions::new().write(true).open(&fixture.disk).unwrap();

    let mut head = vec![0; 66000];
    head.push(1);

    let write = |head: &[u8]| {
        fs::write(&fixture.disk, head).unwrap();
        File::options().write(true).open(&fixture.disk).unwrap().set_len(64 << 20).unwrap();
    };

    write(&head);
    assert_eq!(fixture.run("create-md").0, 1);
    assert!(fs::read(&fixture.disk).unwrap()[66001..].iter().all(|&b| b == 0));

    head[4086..4096].copy_from_slice(b"SWAPSPACE2");
    write(&head);

    let (code, _, err) = fixture.run("--force create-md");
    assert_eq!(code, 40, "{err}");
    assert!(fs::read(&fixture.disk).unwrap()[66001..].iter().all(|&b| b == 0));
}

#[test]
fn a_device_in_use_is_refused() {
    let fixture = ImageFixture::new(64 << 20);
    fixture.stdout_of("create-md");

    let user = File::open(&fixture.disk).unwrap();
    rustix::fs::flock(&user, rustix::fs::FlockOperation::LockExclusive).unwrap();

    for line in ["--force create-md", "get-gi", "--force apply-al"] {
        let (code, _, err) = fixture.run(line);
        assert_eq!(code, 20);
        assert!(err.contains("in use"), "{err}");
    }
}

#[test]
fn restoring_an_invalid_dump_changes_nothing() {
    let fixture = ImageFixture::new(64 << 20);
    fixture.stdout_of("create-md");
    fixture.run_with_input("set-gi 5", "yes\n");

    let dump = fixture.dir.path().join("dump");
    let text = fixture.stdout_of("dump-md");
    assert!(text.contains("flags 0x00000080;"));

    let line = format!("--force restore-md {}", dump.display());
    for (bad, code) in
        [(text.replace("bm {", "bm "), 10), (text.replace("}\n# bits", "# bits"), 10), (String::new(), 10)]
    {
        fs::write(&dump, bad).unwrap();
        assert_eq!(fixture.run(&line).0, code);
        assert!(fixture.stdout_of("get-gi").starts_with("0000000000000005:"));
    }

    fs::write(&dump, text.replace("0x0000000000000005", "0x00000000000000AA")).unwrap();
    assert_eq!(
        fixture.stdout_of(&line.replace("--force restore", "verify").replace("-md", "-dump")),
        "input file parsed ok\n"
    );
    assert_eq!(fixture.stdout_of(&line), "Successfully restored meta data\n");
    assert!(fixture.stdout_of("get-gi").starts_with("00000000000000AA:"));
}

#[test]
fn metadata_of_a_grown_file_is_found_by_its_previous_size() {
    let fixture = ImageFixture::new(120 << 20);
    fixture.stdout_of("create-md");

    // Write the metadata that a killed node would leave.
    let layout = MetadataLayout::new(MetadataLocation::Internal, 120 << 20, LogStripes::default()).unwrap();
    let superblock = Superblock {
        size_sectors: layout.data_sectors_max(),
        flags: SuperblockFlags::CONSISTENT,
        is_attached: true,
        ..Superblock::default()
    };

    let file = File::options().write(true).open(&fixture.disk).unwrap();
    file.write_all_at(&superblock.encode(&layout), layout.superblock).unwrap();
    file.set_len(2 << 30).unwrap();

    let (code, _, err) = fixture.run("get-gi");
    assert!(code == 1 && err.contains("check-resize"), "{err}");
    assert!(
        fixture.stdout_of("dump-md").contains("### The device has grown from 125829120 to 2147483648 bytes.")
    );
    assert_eq!(fixture.run("create-md").0, 1, "the metadata at the former end would be lost");
    assert_eq!(fixture.stdout_of("check-resize"), "Internal drbd meta data successfully moved.\n");
    assert_eq!(fixture.stdout_of("dstate"), "Outdated\n");
    assert_eq!(fixture.stdout_of("check-resize"), "");
}

#[test]
fn metadata_of_a_grown_file_is_found_by_size_the_daemon_recorded() {
    let fixture = ImageFixture::new(64 << 20);
    fixture.stdout_of("create-md");

    let disk = fixture.disk.to_str().unwrap();
    fs::remove_file(fixture.dir.path().join("var/lib/drbd/drbd-minor-0.lkbd")).unwrap();
    File::options().write(true).open(disk).unwrap().set_len(96 << 20).unwrap();
    assert_eq!(fixture.run("get-gi").0, 1);

    super::Minor::from(0).store_size(&Root::new(fixture.dir.path()), disk, 64 << 20).unwrap();
    assert_eq!(fixture.stdout_of("check-resize"), "Internal drbd meta data successfully moved.\n");
    assert!(fixture.stdout_of("get-gi").contains(':'));
}

#[test]
fn invalid_arguments_are_reported_with_exit_codes() {
    let fixture = ImageFixture::new(64 << 20);
    for (line, code, part) in [
        ("crate-md", 20, "did you mean create-md?"),
        ("set-gi", 10, "needs an argument"),
        ("get-gi --al-stripes 2", 20, "does not accept --al-stripes"),
        ("create-md --al-stripes 2 --al-stripe-size-kB 12", 10, "too small"),
        ("create-md --peer-max-bio-size 2M", 10, "the maximum is 1048576"),
    ] {
        let (exit_code, _, err) = fixture.run(line);
        assert!(exit_code == code && err.contains(part), "{line}: {exit_code} {err}");
    }
}
