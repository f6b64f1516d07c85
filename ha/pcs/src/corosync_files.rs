//! Starts a new cluster from Corosync's own files: corosync.conf, and the key from `corosync-keygen`.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use base::{Root, shell_command};
use ha_admin::{daemon, files};
use ha_engine::cluster::corosync_conf::{self, PATH as CONF_PATH};
use sha2::{Digest, Sha256};
use tool::getopt::OptionSpec;
use tool::{ParsedArgs, Terminal};

use crate::error::{Result, refuse};

const AUTHKEY_PATH: &str = "/etc/corosync/authkey";
const CIB_PATH: &str = "/var/lib/pacemaker/cib/cib.xml";
/// The sizes that Corosync accepts.
const AUTHKEY_BYTES: std::ops::RangeInclusive<usize> = 128..=4096;
const DEFAULT_AUTHKEY_BYTES: usize = 256;

const KEYGEN_USAGE: &str = "Usage: corosync-keygen [-k FILE] [-s BYTES] [-l]

Generate /etc/corosync/authkey, to be copied to every node. A node that starts from corosync.conf derives its cluster key from it.

Options:
  -k FILE   Write this file instead
  -s BYTES  The key's size, from 128 to 4096 (default 256)
  -l        Accepted for compatibility; the key is always random
  -h        Print this help
";

/// Runs `join`. On a node without a cluster.conf, first creates that and the cluster key from Corosync's files.
pub fn adopt(root: &Root, warnings: &mut Vec<String>, join: impl FnOnce() -> Result) -> Result {
    let source = root.join(CONF_PATH);
    let conf = root.join(ha_engine::cluster::CONF_PATH);
    // A rename counts as a change too.
    let changed = |path: &Path| path.metadata().ok().map(|file| (file.ctime(), file.ctime_nsec()));

    if !ha_admin::conf_file::has_settings(root, &source) {
        return join();
    }

    // A generated file lacks the fence devices and the services, so a cluster must never be created from it.
    if corosync_conf::is_generated(&source) {
        if changed(&conf) < changed(&source) && is_edited(root, &source)? {
            warnings.push(format!(
                "the changes to {CONF_PATH} have no effect and will be overwritten; change the cluster with pcs, or edit {}",
                ha_engine::cluster::CONF_PATH
            ));
        }
        return join();
    }

    if conf.exists() {
        if changed(&conf) < changed(&source) {
            warnings.push(format!(
                "{CONF_PATH} has no effect, because {} exists; change the cluster with pcs, or stop it and run `{}` on each node", ha_engine::cluster::CONF_PATH, shell_command!("plinth import {}", CONF_PATH)));
        }
        return join();
    }
    if changed(&conf.with_extension("conf.old")) > changed(&source) {
        return refuse(format!(
            "this node's cluster was destroyed; to create it again from {CONF_PATH}, touch that file"
        ));
    }

    import(root, &source)?;
    let result = install_key(root).and_then(|()| join());

    // Otherwise a corrected corosync.conf would have no effect.
    if result.is_err() && daemon::cluster(root)?.is_none() {
        std::fs::remove_file(&conf).map_err(|error| format!("cannot remove {}: {error}", conf.display()))?;
    }
    result
}

/// Whether the generated file at `path` differs from what this node's cluster.conf yields.
fn is_edited(root: &Root, path: &Path) -> Result<bool> {
    let Some(Ok(conf)) = files::read_conf(root)?.map(|text| ha_conf::parse(&text)) else { return Ok(false) };

    Ok(files::read(path)? != Some(corosync_conf::text(&conf).into_bytes()))
}

/// A key without a cluster.conf is only a leftover, so this replaces it.
fn install_key(root: &Root) -> Result {
    let Some(authkey) = files::read(&root.join(AUTHKEY_PATH))? else { return Ok(()) };

    files::write(&root.join(ha_engine::cluster::KEY_PATH), &derive_key(&authkey)?, 0o600)
}

fn import(root: &Root, source: &Path) -> Result {
    if root.join(CIB_PATH).exists() {
        return refuse(format!(
            "this host has Pacemaker's resources as well as {CONF_PATH}; convert both with `plinth import`"
        ));
    }

    let output = daemon::output_of(
        root,
        Path::new("/proc/self/exe"),
        &["import", "--yes", &source.to_string_lossy()],
    )?;
    if output.status.success() {
        return Ok(());
    }

    refuse(format!("cannot convert {CONF_PATH}: {}", output.first(4096).trim()))
}

fn derive_key(authkey: &[u8]) -> Result<[u8; 32]> {
    if !AUTHKEY_BYTES.contains(&authkey.len()) {
        return refuse(format!(
            "{AUTHKEY_PATH} has {} bytes; expected 128 to 4096, as from corosync-keygen",
            authkey.len()
        ));
    }

    Ok(Sha256::new().chain_update("plinth cluster key 1").chain_update(authkey).finalize().into())
}

fn write_authkey(path: &Path, size: Option<&str>) -> Result {
    let size = match size.map(str::parse) {
        None => DEFAULT_AUTHKEY_BYTES,
        Some(Ok(size)) if AUTHKEY_BYTES.contains(&size) => size,
        Some(_) => return refuse("invalid key size: expected 128 to 4096"),
    };

    let mut key = Vec::new();
    while key.len() < size {
        key.extend(files::new_key()?);
    }

    files::write(path, &key[..size], 0o400)
}

/// `corosync-keygen`
pub fn keygen(args: &[String], t: &mut Terminal<'_>) -> i32 {
    if args.iter().any(|argument| argument == "-h" || argument == "--help") {
        t.print(KEYGEN_USAGE);
        return 0;
    }
    let Some(parsed) =
        ParsedArgs::read(args, &OptionSpec::short("k:s:l"), t).filter(|parsed| parsed.operands.is_empty())
    else {
        t.print_stderr(KEYGEN_USAGE);
        return 1;
    };

    let path = parsed.option('k').map_or_else(|| t.root.join(AUTHKEY_PATH), Into::into);
    let result = write_authkey(&path, parsed.option('s')).map(|()| {
        t.print(&format!(
            "Corosync Cluster Engine Authentication key generator.\nWriting corosync key to {}.\n",
            path.display()
        ));
        0
    });
    t.finish("corosync-keygen", result.map_err(|error| error.to_string().into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_derived_from_a_valid_authkey() {
        let dir = world::TestDir::new();
        dir.write_file("etc/cluster/key", "leftover");

        dir.write_file("etc/corosync/authkey", "secret");
        assert!(install_key(dir.root()).unwrap_err().to_string().contains("has 6 bytes"));

        dir.write_file("etc/corosync/authkey", "a".repeat(128));
        install_key(dir.root()).unwrap();
        assert_eq!(files::read_key(dir.root()).unwrap().unwrap(), derive_key(&[b'a'; 128]).unwrap());
    }

    #[test]
    fn corosync_files_affect_neither_an_existing_cluster_nor_a_destroyed_one() {
        let dir = world::TestDir::new();
        for path in ["etc/corosync/corosync.conf", "usr/share/plinth/etc/corosync/corosync.conf"] {
            dir.write_file(path, include_str!("../../../packaging/etc/corosync/corosync.conf"));
        }

        adopt(dir.root(), &mut Vec::new(), || Ok(())).unwrap();
        assert!(!dir.path("etc/cluster/cluster.conf").exists());

        dir.write_file("etc/corosync/corosync.conf", "totem {\n}\n");
        write_authkey(&dir.path("etc/corosync/authkey"), None).unwrap();
        std::thread::sleep(std::time::Duration::from_millis(20));
        let conf = dir.write_file("etc/cluster/cluster.conf", "");

        adopt(dir.root(), &mut Vec::new(), || Ok(())).unwrap();
        assert_eq!(files::read_key(dir.root()).unwrap(), None);

        std::fs::rename(&conf, conf.with_extension("conf.old")).unwrap();
        assert!(adopt(dir.root(), &mut Vec::new(), || Ok(())).unwrap_err().to_string().contains("destroyed"));
    }
}
