//! Test fixture: loop devices, an lvm2 that sees only those devices, and direct access to them with Plinth's code.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use clvm_formats::metadata::area::AreaHeader;
use clvm_formats::metadata::assemble::{AssembledGroup, AssembledGroups, targets};
use clvm_formats::metadata::commit::{MetadataCommit, MetadataWrite, text_for};
use clvm_formats::metadata::label::{Label, PvLayout};
use clvm_formats::metadata::scan::{DeviceScan, FoundPv};
use clvm_formats::metadata::text::{LocalTime, TextFormat};
use clvm_formats::metadata::vg::CreationInfo;
use clvm_formats::metadata::{Uuid, VolumeGroup};
use testkit::command::{Output, TestCommand};
use testkit::interrupt;

/// Warnings about the environment that lvm2 prints for any command.
pub const IGNORED_WARNINGS: [&str; 5] = [
    "Activation disabled",
    "not backed up",
    "NOT backed up",
    "not zeroed",
    "kernel assigns major numbers dynamically",
];

/// A set of loop devices with an lvm2 configuration. Everything is removed on drop.
pub struct LvmFixture {
    dir: tempfile::TempDir,
    /// The devices, in the order of the requested sizes.
    pub devices: Vec<Device>,
}

/// A loop device and its backing file.
pub struct Device {
    /// The path of the loop device, or of a symlink to it.
    pub path: String,
    node: String,
    image: File,
    /// The size in bytes.
    pub bytes: u64,
}

impl Drop for Device {
    fn drop(&mut self) {
        if let Err(error) = TestCommand::new("losetup").args(["-d", &self.node]).success() {
            eprintln!("cannot detach {}: {error:#}", self.path);
        }
    }
}

impl Device {
    fn new(image: &Path) -> Result<Device> {
        let file = File::options().read(true).write(true).create(true).truncate(true).open(image)?;
        let bytes = 1 << 20;
        file.set_len(bytes)?;

        let result = TestCommand::new("losetup").args(["--show", "-f"]).arg(image).success()?;
        let node = result.stdout.trim().to_owned();
        Ok(Device { path: node.clone(), node, image: file, bytes })
    }

    fn resize(&mut self, bytes: u64) -> Result<()> {
        self.image.set_len(bytes)?;
        self.bytes = bytes;
        TestCommand::new("losetup").args(["--set-capacity", &self.path]).success().map(drop)
    }

    /// Scans the device for a PV. Reads the backing file, because the loop device's page cache does not reflect lvm2's direct writes.
    fn scan(&self) -> Result<Option<FoundPv>> {
        let mut scan = DeviceScan::default();
        while let Some(wanted) = scan.next_range() {
            let mut bytes = vec![0; (wanted.end - wanted.start) as usize];
            self.image.read_exact_at(&mut bytes, wanted.start)?;
            scan.read(Some(&bytes));
        }

        Ok(scan.finish().ok())
    }

    /// Replaces the contents with zeros.
    pub fn erase(&self) -> Result<()> {
        self.image.set_len(0)?;
        Ok(self.image.set_len(self.bytes)?)
    }

    /// Returns the backing file.
    pub fn image(&self) -> &File {
        &self.image
    }

    /// Reads bytes from the backing file.
    pub fn read(&self, offset: u64, bytes: usize) -> Result<Vec<u8>> {
        let mut read = vec![0; bytes];
        self.image.read_exact_at(&mut read, offset)?;
        Ok(read)
    }
}

impl LvmFixture {
    /// Creates devices of these sizes in MiB. They are in memory if possible, because Plinth's commands skip a device that is
    /// blocked on a busy disk.
    pub fn new(sizes: &[u64]) -> Result<LvmFixture> {
        let mut directory = tempfile::Builder::new();
        let directory = directory.prefix("plinth-lvm-");
        LvmFixture::at(directory.tempdir_in("/dev/shm").or_else(|_| directory.tempdir())?, sizes)
    }

    /// Like `new`, but commands scan only a directory of symlinks to the devices. Scanning /dev takes half of their run time.
    pub fn with_symlinked_devices(sizes: &[u64]) -> Result<LvmFixture> {
        let mut fixture = LvmFixture::new(sizes)?;
        let directory = fixture.path("links");
        std::fs::create_dir(&directory)?;

        for (number, device) in fixture.devices.iter_mut().enumerate() {
            device.path = format!("{}/{number}", directory.display());
            std::os::unix::fs::symlink(&device.node, &device.path)?;
        }

        fixture.configure(&format!("scan=[\"{}\"] sysfs_scan=0", directory.display()))?;
        Ok(fixture)
    }

    fn at(dir: tempfile::TempDir, sizes: &[u64]) -> Result<LvmFixture> {
        // lvm2 lists PVs in order of name, with loop10 before loop9, but reads them in order of number. Use device names of equal
        // length, so that both orders agree even if other processes allocate and free loop devices concurrently.
        let mut by_length: BTreeMap<usize, Vec<Device>> = BTreeMap::new();
        let mut devices = loop {
            let number: usize = by_length.values().map(Vec::len).sum();
            let device = Device::new(&dir.path().join(format!("pv{number}")))?;
            let alike = by_length.entry(device.path.len()).or_default();
            alike.push(device);

            if alike.len() >= sizes.len() {
                break std::mem::take(alike);
            }
        };

        drop(by_length);
        devices.sort_by(|one, other| one.path.cmp(&other.path));
        devices.iter_mut().zip(sizes).try_for_each(|(device, mib)| device.resize(mib << 20))?;

        let filter: String = devices.iter().map(|device| format!("\"a|^{}$|\",", device.path)).collect();
        let fixture = LvmFixture { dir, devices };
        fixture.configure(&format!("scan=[\"/dev\"] global_filter=[{filter}\"r|.*|\"]"))?;
        Ok(fixture)
    }

    /// Writes lvm.conf. `devices` holds the settings that select the devices.
    fn configure(&self, devices: &str) -> Result<()> {
        let locks = self.path("locks");
        std::fs::create_dir_all(&locks)?;

        let conf = format!(
            "devices {{ {devices} use_devicesfile=0 hints=\"none\" \
             obtain_device_list_from_udev=0 external_device_info_source=\"none\" \
             multipath_component_detection=0 md_component_detection=0 }}\n\
             backup {{ backup=0 archive=0 }}\n\
             global {{ locking_dir=\"{}\" use_lvmpolld=0 event_activation=0 notify_dbus=0 use_aio=0 }}\n\
             activation {{ udev_sync=0 udev_rules=0 monitoring=0 }}\n",
            locks.display()
        );

        Ok(std::fs::write(self.path("lvm.conf"), conf)?)
    }

    /// Runs an lvm2 command line.
    pub fn lvm(&self, line: &str) -> Result<Output> {
        self.run(&line.split_whitespace().map(str::to_owned).collect::<Vec<_>>())
    }

    /// Runs an lvm2 command whose arguments may contain spaces.
    pub fn run(&self, words: &[String]) -> Result<Output> {
        ensure!(!interrupt::is_requested(), "interrupted");
        let (command, words) = words.split_first().context("empty command line")?;
        let run = TestCommand::new("lvm").args([command, "--driverloaded", "n"]).args(words);
        let run = run.env("LVM_SYSTEM_DIR", self.dir.path()).env("TZ", "UTC");

        run.env("LVM_SUPPRESS_FD_WARNINGS", "1").env("DM_DISABLE_UDEV", "1").output()
    }

    /// Runs an lvm2 command line, which must succeed without unexpected warnings.
    pub fn run_without_warnings(&self, line: &str) -> Result<String> {
        let result = self.lvm(line)?;
        let warnings: Vec<&str> = result
            .stderr
            .lines()
            .filter(|line| !IGNORED_WARNINGS.iter().any(|usual| line.contains(usual)))
            .collect();

        ensure!(
            result.ok() && warnings.is_empty(),
            "{line}: {:?}\n{}{}",
            result.code,
            warnings.join("\n"),
            result.stdout
        );

        Ok(result.stdout)
    }

    /// Returns the directory of the fixture's configuration.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the path of a file that is removed with the fixture.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Scans all devices for PVs.
    pub fn scan(&self) -> Result<Vec<Option<FoundPv>>> {
        self.devices.iter().map(Device::scan).collect()
    }

    /// Returns the only volume group. Checks that it has no faults and that Plinth re-encodes its metadata identically.
    pub fn group(&self) -> Result<AssembledGroup> {
        let found = self.scan()?;
        for (device, pv) in self.devices.iter().zip(&found) {
            let Some(pv) = pv else { continue };
            let sector = device.read(pv.label.sector * 512, 512)?;
            ensure!(
                pv.label.encode()[..] == sector[..],
                "the label of {} changes when it is re-encoded",
                device.path
            );

            for area in &pv.areas {
                let header =
                    area.header.clone().map_err(|error| anyhow::anyhow!("{}: {error}", device.path))?;
                let sector = device.read(area.area.offset, 512)?;
                ensure!(
                    header.encode(&area.area)[..] == sector[..],
                    "the header of {} changes when it is re-encoded",
                    device.path
                );
            }
        }

        let mut survey = AssembledGroups::of(&found);
        ensure!(survey.orphan_findings.is_empty(), "{:?}", survey.orphan_findings);

        let (Some(group), true) = (survey.groups.pop(), survey.groups.is_empty()) else {
            bail!("expected exactly one volume group")
        };

        ensure!(group.findings.is_empty(), "{:?}", group.findings);
        let again = group.group.print(&group.creation_info, TextFormat::Disk);
        if again != *group.text {
            let differs = |(one, other): &(&str, &str)| one != other;
            bail!(
                "the metadata text changes when it is re-encoded: {:?}",
                group.text.lines().zip(again.lines()).find(differs)
            );
        }

        Ok(group)
    }

    /// Creates a PV, as `pvcreate` does.
    pub fn create_pv(&self, device: usize, uuid: Uuid, plan: &PvLayout) -> Result<Label> {
        let device = &self.devices[device];
        let label = Label::plan(uuid, device.bytes, plan)?;
        for area in &label.metadata {
            device.image.write_all_at(&AreaHeader::default().encode(area), area.offset)?;
        }

        device.image.write_all_at(&label.encode(), 512)?;
        Ok(label)
    }

    /// Starts a commit to all PVs of a group.
    pub fn begin_commit(&self, group: &VolumeGroup) -> Result<MetadataCommit> {
        let targets = targets(group, &self.scan()?);
        let made =
            CreationInfo { by: "Plinth".to_owned(), host: "node1".to_owned(), ..CreationInfo::default() };
        let made = made.at(1_800_000_000, LocalTime::default());

        Ok(MetadataCommit::new(&text_for(group, &made, &targets), targets)?)
    }

    /// Performs one write of a commit.
    pub fn write(&self, MetadataWrite { device, offset, bytes }: &MetadataWrite) -> Result<()> {
        Ok(self.devices[*device].image.write_all_at(bytes, *offset)?)
    }

    /// Commits a group, and updates the labels of PVs that joined or left it.
    pub fn commit(&self, group: &VolumeGroup) -> Result<()> {
        let found = self.scan()?;
        let mut commit = self.begin_commit(group)?;

        loop {
            let writes = commit.next_step();
            if writes.is_empty() {
                break;
            }

            writes.iter().try_for_each(|write| self.write(write))?;
        }

        for (device, pv) in self.devices.iter().zip(found) {
            let Some(pv) = pv else { continue };
            let is_used = group.pvs.iter().any(|other| other.uuid == pv.label.uuid);
            for found in pv.areas.iter().filter(|found| !is_used && found.committed.is_some()) {
                device.image.write_all_at(&AreaHeader::default().encode(&found.area), found.area.offset)?;
            }

            if pv.label.is_used() != Some(is_used) {
                device.image.write_all_at(&pv.label.used(is_used).encode(), 512)?;
            }
        }

        Ok(())
    }

    /// Checks that lvm2 reports no problem with the group.
    pub fn check(&self, name: &str) -> Result<()> {
        for device in &self.devices {
            self.run_without_warnings(&format!("pvck --dump headers {}", device.path))?;
            self.run_without_warnings(&format!("pvck --dump metadata_all {}", device.path))?;
        }

        for line in ["vgck", "vgs", "lvs -a", "pvs --segments"] {
            self.run_without_warnings(&if line.starts_with("pvs") {
                line.to_owned()
            } else {
                format!("{line} {name}")
            })?;
        }

        Ok(())
    }
}
