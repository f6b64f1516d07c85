//! A device that encrypts its sectors, like dm-crypt with `allow_discards`.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::{Arc, Weak};

use block::{
    BlockDevice, Buf, Bufs, Channel, ChannelContext, CompletionHandler, FastRead, Features, Geometry,
    IoError, Op, Request, ResizeWatcher,
};
use pool_crypto::{DataKey, SECTOR_BYTES, SectorCipher};

/// Zeroes are encrypted and written in parts of this size.
const ZEROING_BYTES: u64 = 1 << 20;

#[derive(Clone, Debug)]
pub(super) struct EncryptedDevice {
    pub lower: Arc<dyn BlockDevice>,
    pub key: Arc<DataKey>,
    /// What is added to an offset to get its tweak's position.
    pub base: u64,
}

impl BlockDevice for EncryptedDevice {
    fn geometry(&self) -> Geometry {
        self.lower.geometry()
    }

    /// Zeroes on the disk decrypt to noise.
    fn features(&self) -> Features {
        Features { discard_zeroes: false, zero_holes: false, maps: false, ..self.lower.features() }
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        let state = ChannelState {
            lower: self.lower.open(context)?,
            device: self.clone(),
            cipher: self.key.cipher().into(),
            context: context.clone(),
        };

        Ok(Rc::new(EncryptedChannel(Rc::new(state))))
    }

    /// A pool that grows replaces this device.
    fn watch_size(&self, _: Weak<dyn ResizeWatcher>) {}

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        vec![Arc::clone(&self.lower)]
    }
}

struct ChannelState {
    device: EncryptedDevice,
    cipher: RefCell<SectorCipher>,
    lower: Rc<dyn Channel>,
    context: ChannelContext,
}

fn has_whole_sectors(request: &Request) -> bool {
    request.bufs.iter().all(|buf| buf.len().is_multiple_of(SECTOR_BYTES))
}

impl ChannelState {
    fn concatenate(&self, request: &Request) -> Buf {
        let mut all = self.context.pool.get(request.len as usize);
        let mut at = 0;

        for buf in &request.bufs {
            all[at..][..buf.len()].copy_from_slice(buf);
            at += buf.len();
        }
        all
    }

    /// The caller's buffers must stay unchanged.
    fn encrypt(&self, request: &Request) -> Buf {
        let cipher = &mut *self.cipher.borrow_mut();
        let position = self.device.base + request.offset;

        if !has_whole_sectors(request) {
            let mut all = self.concatenate(request);
            cipher.encrypt(position, &mut all);
            return all;
        }

        let mut all = self.context.pool.get(request.len as usize);
        let mut at = 0;
        for buf in &request.bufs {
            cipher.encrypt_into(position + at as u64, buf, &mut all[at..][..buf.len()]);
            at += buf.len();
        }
        all
    }

    /// Writes encrypted `data` on behalf of a request, which completes once all of its range is written.
    fn write(self: &Rc<Self>, original: Request, offset: u64, data: Buf) {
        let mut write =
            Request::write(offset, Bufs::from_iter([data]), original.op == Op::Write { fua: true });
        let end = offset + write.len;
        write.push_frame(
            Rc::new(PendingWrite { channel: Rc::clone(self), original: Some(original).into() }),
            end,
        );
        self.lower.submit(write);
    }

    fn write_zeroes(self: &Rc<Self>, original: Request, offset: u64) {
        let len = (original.offset + original.len - offset).min(ZEROING_BYTES);
        let mut data = self.context.pool.get_zeroed(len as usize);

        self.cipher.borrow_mut().encrypt(self.device.base + offset, &mut data);
        self.write(original, offset, data);
    }

    fn decrypt(&self, request: &mut Request) {
        let mut position = self.device.base + request.offset;

        if has_whole_sectors(request) {
            for buf in &mut request.bufs {
                self.cipher.borrow_mut().decrypt(position, buf);
                position += buf.len() as u64;
            }
            return;
        }

        let mut all = self.concatenate(request);
        self.cipher.borrow_mut().decrypt(position, &mut all);
        for buf in &mut request.bufs {
            let len = buf.len();
            buf.copy_from_slice(&all[..len]);
            all.advance(len);
        }
    }
}

/// Completes a read. The token is its offset, which lower devices change.
impl CompletionHandler for ChannelState {
    fn complete(&self, offset: u64, mut request: Request) {
        let result = request.result;
        request.offset = offset;

        if result.is_ok() {
            self.decrypt(&mut request);
        }
        request.complete(result);
    }
}

/// Holds the caller's request, whose buffers must stay unchanged. The token is the end of what has been written.
struct PendingWrite {
    channel: Rc<ChannelState>,
    original: RefCell<Option<Request>>,
}

impl CompletionHandler for PendingWrite {
    fn complete(&self, end: u64, write: Request) {
        let Some(original) = self.original.take() else { return };

        if write.result.is_ok() && end < original.offset + original.len {
            self.channel.write_zeroes(original, end);
        } else {
            original.complete(write.result);
        }
    }
}

impl Drop for PendingWrite {
    fn drop(&mut self) {
        if let Some(request) = self.original.take() {
            request.abandon();
        }
    }
}

struct EncryptedChannel(Rc<ChannelState>);

impl Channel for EncryptedChannel {
    fn submit(&self, mut request: Request) {
        let ChannelState { device, lower, context, .. } = &*self.0;
        if let Err(error) = block::check(&request, &device.geometry(), Features::default()) {
            return context.completions.push(request, Err(error));
        }

        let offset = request.offset;
        match request.op {
            Op::Read => {
                request.push_frame(Rc::clone(&self.0) as _, offset);
                lower.submit(request);
            }
            Op::Write { .. } => {
                let data = self.0.encrypt(&request);
                self.0.write(request, offset, data);
            }
            Op::WriteZeroes { .. } => self.0.write_zeroes(request, offset),
            Op::Map => {
                request.extents =
                    vec![block::Extent { offset, len: request.len, state: block::ExtentState::Mapped }];
                context.completions.push(request, Ok(()));
            }
            Op::Flush | Op::Discard | Op::Share { .. } => lower.submit(request),
        }
    }

    fn read_now(&self, offset: u64, len: u32, _: bool) -> Option<FastRead> {
        let FastRead::Bytes(mut data) = self.0.lower.read_now(offset, len, false)? else { return None };
        self.0.cipher.borrow_mut().decrypt(self.0.device.base + offset, &mut data);

        Some(FastRead::Bytes(data))
    }
}

#[cfg(test)]
mod tests {
    use base::random::SeededRandom;
    use world::disk::contract::{self, DEVICE_BYTES, Exceptions};

    use super::*;

    #[test]
    fn encrypted_device_keeps_the_device_contract() {
        fn key() -> DataKey {
            DataKey::generate(&mut SeededRandom::new(1))
        }

        contract::check(
            Exceptions {
                decode: Some(|disk| key().cipher().decrypt(1 << 62, disk)),
                ..Exceptions::default()
            },
            |disks| {
                Arc::new(EncryptedDevice {
                    lower: disks.add(DEVICE_BYTES),
                    key: Arc::new(key()),
                    base: 1 << 62,
                })
            },
        );
    }
}
