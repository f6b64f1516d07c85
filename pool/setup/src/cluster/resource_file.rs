//! The file in /etc/drbd.d that describes a service's replica.
use std::fmt::Write;
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result, anyhow};
use replicator_formats::conf::{HostSection, MetaDisk, ResourceSection, SourceFile};

use crate::cluster::steps::{ReplicaId, Step};

/// The line in drbd.conf that includes the resource's file.
pub const INCLUDE: &str = "include \"drbd.d/*.res\";\n";
/// The port of the resource with minor 0.
pub const FIRST_PORT: u16 = 7789;
/// The number of DRBD minors to search for a free one.
const MINORS: u16 = 1000;

/// The path of the file of resource `name`.
pub fn path(name: &str) -> String {
    format!("/etc/drbd.d/{name}.res")
}

/// Parses a text without includes.
pub fn parse(path: &str, text: &str) -> Result<Vec<ResourceSection>> {
    let source = SourceFile { name: path.to_owned(), text: text.to_owned() };
    let parsed = replicator_formats::conf::read(source, &mut |_, _| Ok(Vec::new()));

    Ok(parsed
        .map_err(|all| anyhow!(all.first().map(ToString::to_string).unwrap_or_default()))?
        .configuration
        .resources)
}

/// Generates the DRBD resource. It identifies both hosts by address, so host names do not matter.
fn generate(name: &str, minor: u16, hosts: [(IpAddr, &str); 2], is_first: bool) -> String {
    // The first resource shares a thread with the target, which saves wakeups. Each further one gets a thread on any core.
    let cpu_mask = if is_first { "" } else { " cpu-mask ffffffff;" };
    let mut text = format!(
        "resource {name} {{\n    device minor {minor};\n    meta-disk internal;\n    \
         options {{ on-no-data-accessible suspend-io;{cpu_mask} }}\n    disk {{ fencing resource-and-stonith; c-min-rate 4M; resync-rate 40M; al-updates no; }}\n    \
         net {{ protocol C; connect-int 1; ping-int 1; verify-alg sha256; }}\n"
    );

    for (ip, disk) in hosts {
        let family = if ip.is_ipv4() { "" } else { "ipv6 " };
        let at = SocketAddr::new(ip, FIRST_PORT + minor);
        let _ = writeln!(text, "    floating {family}{at} {{ disk {disk}; }}");
    }
    text + "}\n"
}

/// One node of a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaSide {
    /// Its address.
    pub address: SocketAddr,
    /// Its disks, in the order of their volumes.
    pub disks: Vec<String>,
    minors: Vec<u32>,
    /// The volumes' numbers, which have gaps where disks were removed.
    numbers: Vec<u16>,
}

impl ReplicaSide {
    fn of(host: &HostSection) -> Option<ReplicaSide> {
        let address = SocketAddr::new(host.address.ip.parse().ok()?, host.address.port);
        let is_usual = host.volumes.is_sorted_by_key(|volume| volume.number)
            && host.volumes.iter().all(|volume| volume.meta_disk == MetaDisk::Internal);

        (is_usual && !host.volumes.is_empty()).then(|| ReplicaSide {
            address,
            disks: host.volumes.iter().map(|volume| volume.disk.clone()).collect(),
            minors: host.volumes.iter().map(|volume| volume.device.minor).collect(),
            numbers: host.volumes.iter().map(|volume| volume.number).collect(),
        })
    }
}

/// A minor number that none of `existing` has, nor the port that goes with it.
fn free_minor(existing: &[ResourceSection], own: &[u32]) -> Result<u16> {
    let uses = |host: &HostSection, minor: u16| {
        host.address.port == FIRST_PORT + minor
            || host.volumes.iter().any(|volume| volume.device.minor == u32::from(minor))
    };
    let is_free = |minor: &u16| {
        !own.contains(&u32::from(*minor))
            && !existing.iter().flat_map(|resource| &resource.hosts).any(|host| uses(host, *minor))
    };

    (0..MINORS).find(is_free).context("no free DRBD minor number")
}

fn volume_section(number: u16, minor: u32, disk: &str) -> String {
    format!("\n        volume {number} {{ device minor {minor}; disk {disk}; meta-disk internal; }}")
}

/// A resource with two nodes.
#[derive(Clone, Debug)]
pub struct ResourceFile {
    /// The resource's first volume.
    pub replica: ReplicaId,
    /// Its nodes, in the order of the file.
    pub sides: [ReplicaSide; 2],
    /// The file's contents.
    pub text: String,
}

impl ResourceFile {
    /// Parses the file of resource `name`.
    pub fn parse(name: &str, text: &str) -> Result<ResourceFile> {
        let resource = parse(&path(name), text)?.into_iter().find(|resource| resource.name == name);
        let sides: Option<[ReplicaSide; 2]> = resource.and_then(|resource| {
            resource.hosts.iter().map(ReplicaSide::of).collect::<Option<Vec<_>>>()?.try_into().ok()
        });
        let sides = sides.filter(|[first, second]| first.numbers == second.numbers).with_context(|| {
            format!("{}: expected a resource {name} with two hosts, the same volumes in ascending order, and internal metadata", path(name))
        })?;

        let replica = ReplicaId {
            name: name.to_owned(),
            minor: sides[0].minors[0],
            volume: (sides[0].numbers != [0]).then_some(sides[0].numbers[0]),
        };
        Ok(ResourceFile { replica, sides, text: text.to_owned() })
    }

    /// Describes a new resource with one volume, and with a minor number and a port that none of `existing` has.
    pub fn create(
        name: &str,
        mut sides: [(IpAddr, &str); 2],
        existing: &[ResourceSection],
    ) -> Result<ResourceFile> {
        // Sort, so that running the command on either host generates the same file.
        sides.sort_unstable();

        ResourceFile::parse(name, &generate(name, free_minor(existing, &[])?, sides, existing.is_empty()))
    }

    /// The number of volumes.
    pub fn volume_count(&self) -> usize {
        self.sides[0].disks.len()
    }

    /// The volumes' numbers in the file. Everything else here refers to a volume by its position.
    pub fn numbers(&self) -> impl Iterator<Item = u16> {
        self.sides[0].numbers.iter().copied()
    }

    /// One of the volumes.
    pub fn volume(&self, position: usize) -> ReplicaId {
        ReplicaId {
            minor: self.sides[0].minors[position],
            volume: self.replica.volume.map(|_| self.sides[0].numbers[position]),
            ..self.replica.clone()
        }
    }

    fn next_number(&self) -> u16 {
        self.numbers().last().map_or(0, |last| last.saturating_add(1))
    }

    /// Whether the only volume has no section of its own.
    fn has_implicit_volume(&self) -> bool {
        self.replica.volume.is_none() && !self.text.contains("volume 0")
    }

    /// Adopts the first of these texts that describes `expected`, so the parser confirms that an edit has changed nothing else.
    fn adopt(&mut self, texts: impl IntoIterator<Item = String>, expected: &[ReplicaSide; 2]) -> Result<()> {
        let name = &self.replica.name;
        let edited = texts.into_iter().find_map(|text| {
            ResourceFile::parse(name, &text).ok().filter(|edited| edited.sides == *expected)
        });

        *self = edited.with_context(|| {
            format!(
                "{}: expected a `disk` statement for each host, as `plinth pool create` writes it",
                path(name)
            )
        })?;
        Ok(())
    }

    /// Gives a volume another disk on one side. Comments and other settings are kept.
    pub fn set_disk(&mut self, side: usize, volume: usize, disk: &str) -> Result<()> {
        let mut expected = self.sides.clone();
        let old = std::mem::replace(&mut expected[side].disks[volume], disk.to_owned());
        let edit =
            |(start, _): (usize, &str)| [&self.text[..start], disk, &self.text[start + old.len()..]].concat();

        self.adopt(Vec::from_iter(self.text.match_indices(&old).map(edit)), &expected)
    }

    /// Like [`ResourceFile::set_disk`] for each side, volume and disk. Volumes may exchange their disks.
    pub fn set_disks(&mut self, changes: &[(usize, usize, &str)]) -> Result<()> {
        // A file that names one disk twice is invalid.
        for (side, volume, _) in changes {
            self.set_disk(*side, *volume, &format!("/dev/unused-{side}-{volume}"))?;
        }
        for (side, volume, disk) in changes {
            self.set_disk(*side, *volume, disk)?;
        }

        Ok(())
    }

    /// The texts that have one more volume after an occurrence of a side's last disk.
    fn with_volume(&self, text: &str, side: usize, minor: u32, disk: &str) -> Vec<String> {
        let count = self.volume_count();
        let ReplicaSide { disks, minors, .. } = &self.sides[side];
        let added = volume_section(self.next_number(), minor, disk);

        let edit = |(start, _): (usize, &str)| {
            let (before, after) = text.split_at(start);
            if !self.has_implicit_volume() {
                let end = start + after.find('}')? + 1;
                return Some([&text[..end], &added, &text[end..]].concat());
            }

            let before = before[..before.rfind("disk")?].trim_end();
            Some(format!(
                "{before}{}{added}\n   {}",
                volume_section(0, minors[0], &disks[0]),
                &after[after.find(';')? + 1..]
            ))
        };

        text.match_indices(&disks[count - 1]).filter_map(edit).collect()
    }

    /// Adds a volume with a disk for each side, and a minor number that none of `existing` has.
    pub fn add_volume(&mut self, disks: [&str; 2], existing: &[ResourceSection]) -> Result<()> {
        let minor = u32::from(free_minor(existing, &self.sides[0].minors)?);
        let mut expected = self.sides.clone();
        for (side, disk) in expected.iter_mut().zip(disks) {
            side.disks.push(disk.to_owned());
            side.minors.push(minor);
            side.numbers.push(self.next_number());
        }

        let mut text = self.text.clone();
        if self.has_implicit_volume() {
            let is_implicit = |line: &&str| {
                ["device ", "meta-disk "].iter().any(|keyword| line.trim_start().starts_with(keyword))
            };
            text = self.text.split_inclusive('\n').filter(|line| !is_implicit(line)).collect();
        }

        let halves = self.with_volume(&text, 0, minor, disks[0]);
        let texts = Vec::from_iter(halves.iter().flat_map(|text| self.with_volume(text, 1, minor, disks[1])));
        self.adopt(texts, &expected)
    }

    /// Removes a volume's sections. The others keep their numbers.
    pub fn remove_volume(&mut self, position: usize) -> Result<()> {
        let mut expected = self.sides.clone();
        for side in &mut expected {
            side.disks.remove(position);
            side.minors.remove(position);
            side.numbers.remove(position);
        }

        let start = format!("volume {} ", self.sides[0].numbers[position]);
        let mut text = self.text.clone();
        while let Some((before, after)) =
            text.split_once(&start).and_then(|(before, rest)| Some((before, rest.split_once('}')?.1)))
        {
            text = [before.trim_end(), after].concat();
        }

        self.adopt([text], &expected)
    }

    /// The step that writes the file.
    pub fn write_step(&self) -> Step {
        Step::WriteFile { path: path(&self.replica.name), text: self.text.clone(), mode: 0o644 }
    }
}
