//! Tests the lock that a pool takes on a Ceph image, and the log of `fence_ceph`, with clients in this process.

use std::io::ErrorKind;
use std::sync::Arc;

use anyhow::{Result, ensure};
use reactor::BlockingDevice;
use remote::rbd;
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

    step("a client that may not blocklist is recognized", || {
        ceph.network().namespace.run_inside(|| blocklist_permission(&ceph.name("bare")))
    })?;

    step("a fenced node cannot fence its peer", || {
        ceph.network().namespace.run_inside(|| mutual_fence(&ceph.name("bare")))
    })
}

fn blocklist_permission(name: &str) -> Result<()> {
    rbd::probe_blocklisting(&name.parse()?, WAIT_TIMEOUT)?;

    let refused = rbd::probe_blocklisting(&name.replace("id=san", "id=reader").parse()?, WAIT_TIMEOUT);
    ensure!(refused.as_ref().is_err_and(|error| error.kind() == ErrorKind::PermissionDenied), "{refused:?}");
    Ok(())
}

fn mutual_fence(name: &str) -> Result<()> {
    let log = rbd::FenceLog { address: name.parse()?, object: "fences".into() };
    let fence = |by: &str, victim: &str| {
        let parse = |text: &str| text.parse().map_err(|_| anyhow::anyhow!("invalid incarnation {text}"));
        anyhow::Ok(log.fence(parse(by)?, parse(victim)?, WAIT_TIMEOUT)?)
    };

    ensure!(fence("san/1/5/1", "san/2/5/2")?, "the first fence was refused");
    ensure!(!fence("san/2/5/1", "san/1/5/2")?, "both nodes have won the race");
    ensure!(fence("san/2/5/4", "san/1/5/5")?, "the node is still fenced after it has rejoined");

    rbd::probe(&log.address, 0, WAIT_TIMEOUT)?;
    ensure!(rbd::probe(&name.replace("bare", "missing").parse()?, 0, WAIT_TIMEOUT).is_err());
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
