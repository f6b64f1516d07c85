//! Performs steps on this host.
use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::{FileExt, OpenOptionsExt};

use anyhow::{Context as _, Result, bail};
use base::Root;
use ha_admin::quorum_disk::OpenQuorumDisk;
use ha_admin::{daemon, files, units};
use ha_engine::services::operations::Administer;
use ha_services::manager::api::AdminRequest;
use linux::disks::DiskIdentity;
use pool_api::operations::ManageDisk;
use replicator_cli::admin;
use rustix::fs::OFlags;

use crate::cluster::erasure::check_identity;
use crate::cluster::facts::EMPTY_CHECK_BYTES;
use crate::cluster::steps::Step;
use crate::cluster::wait;

pub fn apply(root: &Root, step: Step) -> Result<()> {
    match step {
        Step::WriteFile { path, text, mode } => files::write(&root.join(path), text.as_bytes(), mode)?,
        Step::RemoveFile(path) => files::remove(&root.join(path))?,
        Step::InstallCluster(installation) => files::install(root, &installation)?,
        Step::AddWitnessKey { cluster, key } => files::add_witness_key(root, &cluster, &key)?,
        Step::EnableDaemon => units::systemctl(root, &["enable", "plinthd.socket", "plinthd"])?,
        Step::StartDaemon { engines, .. } => {
            if !daemon::start(root)? {
                daemon::reload(root)?;
            }
            for engine in engines {
                daemon::start_engine(root, &engine)?;
            }
        }
        Step::FormatQuorumDisk { path, label } => {
            OpenQuorumDisk::open_to_format(path.as_ref(), &label)?.format(&label, &mut |_| ())?;
        }
        Step::WipeDisk { path, identity, .. } => {
            wipe(&path, identity.as_ref()).with_context(|| format!("cannot erase {path}"))?;
        }
        Step::Erase(erasure) => bail!("erasing {} takes several requests", erasure.path()),
        Step::RetireDisk(path) => admin::retire(&path)?,
        Step::InvalidateDisk(path) => admin::invalidate(&path)?,
        Step::CreateBlankVolume { path, identity, generation, disk_bytes } => {
            wipe(&path, identity.as_ref()).with_context(|| format!("cannot erase {path}"))?;
            admin::create_blank_volume(&path, generation, disk_bytes, EMPTY_CHECK_BYTES)?;
        }
        Step::ForgetDisks(resource) => admin::forget_disks(root, &resource)?,
        Step::Replica(replica, change) => change.apply(root, &replica.name, replica.volume, replica.minor)?,
        Step::PoolDisk(request) => {
            _ = tool::request::<ManageDisk>(root, &request, tool::LONG_REQUEST_TIMEOUT)??;
        }
        Step::UpdateCluster(text) => _ = daemon::activate(root, text)?,
        Step::CleanUp(resource) => {
            let request = AdminRequest::Cleanup { resource: Some(resource), node: None };
            tool::request::<Administer>(root, &request, daemon::DEFAULT_WAIT_TIMEOUT)?;
        }
        Step::WaitForQuorum => wait::for_quorum(root)?,
        Step::WaitForPeer(replica) => wait::for_peer(root, &replica.name)?,
        Step::WaitForService(name) => wait::for_service(root, &name)?,
    }
    Ok(())
}

fn wipe(path: &str, checked: Option<&DiskIdentity>) -> Result<()> {
    // The kernel refuses an exclusive open of a device that is mounted or is part of another device.
    let mut file = File::options().write(true).custom_flags(OFlags::EXCL.bits().cast_signed()).open(path)?;
    check_identity(path, checked)?;

    // Erase the replica's metadata first, so that it never describes erased data.
    for offset in [file.seek(SeekFrom::End(-EMPTY_CHECK_BYTES.cast_signed()))?, 0] {
        file.write_all_at(&vec![0; EMPTY_CHECK_BYTES as usize], offset)?;
        file.sync_all()?;
    }
    Ok(())
}
