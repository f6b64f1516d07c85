//! Saves cluster.conf and the cluster key in an archive, and restores them on stopped nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};

use ha_admin::error::diagnostics_to_error;
use ha_conf::draft::Draft;

use super::create::{already_in_cluster, check_hosts};
use super::node_names;
use super::sync::existing_key;
use crate::error::{Result, refuse, refuse_all};
use crate::host::files::{self, Installation};
use crate::host::{NodeFacts, NodeRequest, cluster_name};
use crate::session::Session;

/// The archive's members. The version's name differs from that in the original pcs, so each tool rejects the other's archives.
const VERSION_FILE: &str = "plinth-version.txt";
const CONF_FILE: &str = "cluster.conf";
const KEY_FILE: &str = "key";
const VERSION: &[u8] = b"1\n";
/// The limit for an archive after decompression.
const ARCHIVE_BYTES_MAX: u64 = 2 * ha_conf::BYTES_MAX as u64;

struct Backup {
    conf: String,
    key: Option<Vec<u8>>,
}

impl Backup {
    fn pack(&self) -> io::Result<Vec<u8>> {
        let mut archive =
            tar::Builder::new(bzip2::write::BzEncoder::new(Vec::new(), bzip2::Compression::default()));
        let key = self.key.as_deref().map(|key| (KEY_FILE, key));

        for (name, bytes) in
            [(VERSION_FILE, VERSION), (CONF_FILE, self.conf.as_bytes())].into_iter().chain(key)
        {
            let mut header = tar::Header::new_gnu();
            header.set_size(bytes.len() as u64);
            header.set_mode(0o600);
            header.set_mtime(tool::time::now());
            archive.append_data(&mut header, name, bytes)?;
        }

        archive.into_inner()?.finish()
    }

    fn unpack(input: &mut dyn Read) -> Result<Backup> {
        let mut members =
            read_members(input).map_err(|error| format!("unable to read the tarball: {error}"))?;
        let mut take = |name: &str| members.remove(name.as_bytes());

        match (take(VERSION_FILE), take(CONF_FILE)) {
            (Some(version), _) if version != VERSION => {
                refuse("the backup is from a newer release of Plinth")
            }
            (Some(_), Some(conf)) => {
                let conf = ha_conf::text(&conf)
                    .map_err(|problem| format!("{CONF_FILE} in the backup: {problem}"))?;
                Ok(Backup { conf, key: take(KEY_FILE) })
            }
            _ => refuse(
                "the tarball is not a backup of Plinth; unpack one of Pacemaker, and convert it with `plinth import`",
            ),
        }
    }
}

fn read_members(input: &mut dyn Read) -> io::Result<BTreeMap<Vec<u8>, Vec<u8>>> {
    let mut bytes = Vec::new();

    // bzip2 verifies its checksum only at the end, which tar would not read.
    bzip2::read::BzDecoder::new(input).take(ARCHIVE_BYTES_MAX).read_to_end(&mut bytes)?;
    if bytes.len() as u64 == ARCHIVE_BYTES_MAX {
        return Err(io::Error::other(format!("it unpacks to {ARCHIVE_BYTES_MAX} bytes or more")));
    }

    let mut members = BTreeMap::new();
    for entry in tar::Archive::new(&bytes[..]).entries()? {
        let mut entry = entry?;
        if entry.header().entry_type().is_file() {
            let mut content = Vec::new();
            entry.read_to_end(&mut content)?;
            members.insert(entry.path_bytes().into_owned(), content);
        }
    }

    Ok(members)
}

/// Why the host `name` must not receive the cluster.conf `text`.
fn objection(name: &str, host: &NodeFacts, text: &str) -> Option<String> {
    if host.cluster.is_some() {
        return Some(format!(
            "Cluster is currently running on node {name}. You need to stop the cluster in order to restore the configuration."
        ));
    }

    let current = host.conf.as_deref()?;
    if cluster_name(current) != cluster_name(text) {
        return Some(already_in_cluster(name, host));
    }

    // A node that the backup lacks could form a second cluster. A corrupt file is replaced, because it lists no nodes.
    let nodes = |text: &str| node_names(text).ok().map(BTreeSet::from_iter);
    (nodes(current)? != nodes(text)?).then(|| {
        format!("{name}: nodes were added or removed since the backup; run `pcs cluster destroy --all` before you restore it")
    })
}

/// Returns the backup's `text` as the successor of the hosts' files, so that no node replaces it when it joins.
fn successor(text: &str, hosts: &[NodeFacts]) -> Result<String> {
    let current = hosts.iter().filter_map(|host| Draft::open(host.conf.as_deref()?).ok());
    let Some(newest) = current.max_by_key(Draft::version) else { return Ok(text.into()) };

    let mut restored = Draft::open(text).map_err(|problem| problem.to_string())?;
    restored.set_version(restored.version().max(newest.version()).saturating_add(1));

    // An old backup must not bring back a removed user of the web UI.
    restored.cluster_mut().remove_children(|child| child.tag() == "webusers");
    for section in newest.cluster().children_named("webusers") {
        restored.cluster_mut().push(section.clone());
    }

    Ok(restored.text()?)
}

impl Session<'_, '_> {
    /// Returns a backup, as a tar archive that is compressed with bzip2.
    pub fn backup(&self) -> Result<Vec<u8>> {
        let backup = Backup { conf: self.text()?, key: files::read_key(&self.t.root)? };

        Ok(backup.pack().map_err(|error| format!("unable to create tarball: {error}"))?)
    }

    /// Restores the backup in the file `path`, or on standard input, on all of its nodes or only on this one.
    pub fn restore(&mut self, path: Option<&str>, is_local: bool) -> Result {
        let backup = match path {
            Some(path) => {
                Backup::unpack(&mut std::fs::File::open(path).map_err(files::io_error(path.as_ref()))?)?
            }
            None => Backup::unpack(&mut self.t.input)?,
        };
        ha_conf::parse(&backup.conf).map_err(diagnostics_to_error)?;
        ha_conf::rm::read(&backup.conf).map_err(diagnostics_to_error)?;

        let hosts = self.hosts();
        let names = if is_local { vec![hosts.local_name()] } else { node_names(&backup.conf)? };
        let facts = hosts.inspect_all(&names)?;
        check_hosts(&names, &facts)?;
        refuse_all(
            names.iter().zip(&facts).filter_map(|(name, host)| objection(name, host, &backup.conf)).collect(),
        )?;

        // The key may have been rotated since the backup. Without any key, the first start generates one.
        let key = existing_key(facts.iter())?.or(backup.key);
        let conf = successor(&backup.conf, &facts)?;

        for (name, host) in names.iter().zip(facts) {
            let node = (!is_local).then(|| name.clone());
            let files = Installation { conf: conf.clone(), replaces: host.conf, key: key.clone(), node };
            hosts.call::<()>(name, &NodeRequest::Install(files))?;
        }

        self.report_nodes(&names, "Succeeded");
        Ok(())
    }
}
