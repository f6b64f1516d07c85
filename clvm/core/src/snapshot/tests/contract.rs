use std::sync::Arc;

use block::Buf;
use world::disk::contract::{self, Client, DEVICE_BYTES, Disks, Exceptions};

use crate::snapshot::{CowStore, MergingOrigin, OriginDevice, SnapshotDevice, StoreRequest};

const FIXED_SIZE: Exceptions =
    Exceptions { has_fixed_size: true, shares_disks: false, has_own_fence: false, decode: None };

fn store(disks: &mut Disks) -> Arc<CowStore> {
    let device = disks.add(DEVICE_BYTES);
    let client = Client::open(&*device);
    let mut io = |request: StoreRequest<'_>| match request {
        StoreRequest::Read(at, len) => client.read(at, len),
        StoreRequest::Write(at, bytes) => client.write(at, bytes, true).map(|()| Buf::zeroed(0)),
    };

    CowStore::open(device, DEVICE_BYTES, 8, &mut io).unwrap()
}

#[test]
fn origin_keeps_the_device_contract() {
    contract::check(Exceptions::default(), |disks| {
        Arc::new(OriginDevice::new(disks.add(DEVICE_BYTES), vec![store(disks)]))
    });
}

#[test]
fn snapshot_keeps_the_device_contract() {
    contract::check(FIXED_SIZE, |disks| Arc::new(SnapshotDevice::new(disks.add(DEVICE_BYTES), store(disks))));
}

#[test]
fn merging_origin_keeps_the_device_contract() {
    contract::check(Exceptions::default(), |disks| {
        Arc::new(MergingOrigin::new(disks.add(DEVICE_BYTES), store(disks)).unwrap())
    });
}
