use std::sync::Arc;

use block::Buf;
use world::disk::contract::{self, Client, DEVICE_BYTES, Exceptions};

use crate::thin::{Pool, PoolDevice, PoolIoRequest, PoolMessage, PoolOptions, ThinVolume};

#[test]
fn thin_volume_keeps_the_device_contract() {
    contract::check(
        Exceptions { has_fixed_size: true, shares_disks: true, has_own_fence: false, decode: None },
        |disks| {
            let metadata = disks.add(DEVICE_BYTES);
            let data = disks.add(DEVICE_BYTES);
            let client = Client::open(&*metadata);
            let mut io = |request: PoolIoRequest<'_>| match request {
                PoolIoRequest::Read(at, len) => client.read(at, len),
                PoolIoRequest::Write(blocks) => blocks
                    .iter()
                    .try_for_each(|(at, bytes)| client.write(*at, bytes, false))
                    .map(|()| Buf::zeroed(0)),
                PoolIoRequest::Flush(PoolDevice::Metadata) => client.flush().map(|()| Buf::zeroed(0)),
                _ => Ok(Buf::zeroed(0)),
            };

            let pool = Pool::open(metadata, data, PoolOptions::default(), &mut io).unwrap();
            pool.execute_message(PoolMessage::CreateThin(1), &mut io).unwrap();
            Arc::new(ThinVolume::new(pool, 1, DEVICE_BYTES))
        },
    );
}
