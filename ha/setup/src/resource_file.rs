//! The file in /etc/drbd.d that describes a service's replica.
use std::fmt::Write;
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result, anyhow};
use replicator_conf::{HostSection, MetaDisk, ResourceSection, SourceFile};

use crate::steps::{ReplicaId, Step};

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
    let parsed = replicator_conf::read(source, &mut |_, _| Ok(Vec::new()));

    Ok(parsed
        .map_err(|all| anyhow!(all.first().map(ToString::to_string).unwrap_or_default()))?
        .configuration
        .resources)
}

/// Generates the DRBD resource. It identifies both hosts by address, so host names do not matter.
fn generate(name: &str, minor: u16, hosts: [(IpAddr, &str); 2]) -> String {
    let mut text = format!(
        "resource {name} {{\n    device minor {minor};\n    meta-disk internal;\n    \
         options {{ on-no-data-accessible suspend-io; }}\n    disk {{ fencing resource-and-stonith; c-min-rate 4M; resync-rate 40M; }}\n    \
         net {{ protocol C; connect-int 1; ping-int 1; verify-alg sha256; }}\n"
    );
    for (ip, disk) in hosts {
        let (family, at) = (if ip.is_ipv4() { "" } else { "ipv6 " }, SocketAddr::new(ip, FIRST_PORT + minor));
        let _ = writeln!(text, "    floating {family}{at} {{ disk {disk}; }}");
    }
    text + "}\n"
}

/// One node of a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaSide {
    /// Its address.
    pub address: SocketAddr,
    /// Its disk.
    pub disk: String,
    minor: u32,
}

impl ReplicaSide {
    fn of(host: &HostSection) -> Option<ReplicaSide> {
        let [volume] = &host.volumes[..] else { return None };
        let address = SocketAddr::new(host.address.ip.parse().ok()?, host.address.port);

        (volume.meta_disk == MetaDisk::Internal).then(|| ReplicaSide {
            address,
            disk: volume.disk.clone(),
            minor: volume.device.minor,
        })
    }
}

/// A resource with two nodes and one volume.
#[derive(Clone, Debug)]
pub struct ResourceFile {
    /// The resource.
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
        let sides = resource.and_then(|resource| {
            resource.hosts.iter().map(ReplicaSide::of).collect::<Option<Vec<_>>>()?.try_into().ok()
        });
        let sides: [ReplicaSide; 2] = sides.with_context(|| {
            format!(
                "{}: expected a resource {name} with two hosts, one volume and internal metadata",
                path(name)
            )
        })?;

        Ok(ResourceFile {
            replica: ReplicaId { name: name.to_owned(), minor: sides[0].minor },
            sides,
            text: text.to_owned(),
        })
    }

    /// Describes a new resource, with a minor number and a port that none of `existing` has.
    pub fn create(
        name: &str,
        mut sides: [(IpAddr, &str); 2],
        existing: &[ResourceSection],
    ) -> Result<ResourceFile> {
        let uses = |host: &HostSection, minor: u16| {
            host.address.port == FIRST_PORT + minor
                || host.volumes.iter().any(|volume| volume.device.minor == u32::from(minor))
        };
        let is_free = |minor: &u16| {
            !existing.iter().flat_map(|resource| &resource.hosts).any(|host| uses(host, *minor))
        };
        let minor = (0..MINORS).find(is_free).context("no free DRBD minor number")?;

        // Sort, so that running the command on either host generates the same file.
        sides.sort_unstable();
        ResourceFile::parse(name, &generate(name, minor, sides))
    }

    /// Gives one side another disk. Comments and other settings are kept, and the parser confirms that nothing else has changed.
    pub fn set_disk(&mut self, side: usize, disk: &str) -> Result<()> {
        let mut expected = self.sides.clone();
        let old = std::mem::replace(&mut expected[side].disk, disk.to_owned());

        let edit = |(start, _)| {
            let mut text = self.text.clone();
            text.replace_range(start..start + old.len(), disk);
            ResourceFile::parse(&self.replica.name, &text).ok().filter(|edited| edited.sides == expected)
        };
        let edited = self.text.match_indices(&old).find_map(edit);

        *self = edited.with_context(|| {
            format!("{}: expected a `disk` statement in each host's section", path(&self.replica.name))
        })?;
        Ok(())
    }

    /// The step that writes the file.
    pub fn write_step(&self) -> Step {
        Step::WriteFile { path: path(&self.replica.name), text: self.text.clone(), mode: 0o644 }
    }
}
