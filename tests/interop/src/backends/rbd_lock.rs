//! Tests the lock that a pool takes on a Ceph image, with clients in this process.

use std::sync::Arc;

use anyhow::{Result, ensure};
use reactor::BlockingDevice;
use testkit::wait::until;

use super::ceph::{Ceph, POOL};
use super::store::{RemoteStore, WAIT_TIMEOUT};
use crate::case_group::step;

pub fn run(ceph: &Ceph) -> Result<()> {
    for (image, features) in [("bare", "layering"), ("managed", "layering,exclusive-lock,object-map")] {
        let arguments = ["create", "--pool", POOL, image, "--size", "64", "--image-feature", features];
        ceph.tool("rbd")?.args(arguments).success()?;

        let name = ceph.name(image);
        step(&format!("a takeover cuts off the lock's holder, with {features}"), || {
            ceph.network().namespace.run_inside(|| takeover(&name))
        })?;
    }

    Ok(())
}

fn takeover(name: &str) -> Result<()> {
    let connect = || anyhow::Ok(Arc::new(rbd::Device::connect(name, &name.parse()?, Box::new(()))?));
    let io = |device: &Arc<rbd::Device>| BlockingDevice::open(Arc::clone(device) as _);

    let first = connect()?;
    first.take_lock()?;
    io(&first)?.write(0, &[1; 4096], false)?;

    let second = connect()?;
    let others = second.other_clients()?;
    ensure!(second.is_locked() && others.holder.is_some() && others.watchers.len() == 1, "{others:?}");

    second.take_lock()?;
    io(&second)?.write(0, &[2; 4096], false)?;
    ensure!(io(&first)?.write(0, &[1; 4096], false).is_err(), "the previous holder can still write");

    // The blocklist has one client, not its host.
    let third = connect()?;
    ensure!(io(&third)?.read(0, 4096)?[..] == [2; 4096], "the new holder's write is lost");

    drop(second);
    until(WAIT_TIMEOUT, "a close releases the lock", || {
        Ok(third.other_clients()?.holder.is_none().then_some(()))
    })
}
