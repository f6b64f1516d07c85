//! Inserts the checksum layer below a disk that is in use, and removes it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use block::{AbortableChannel, BlockDevice, Channel, ChannelContext, IoError, Request};
use checksums::{Access, ChecksumDevice, PeerCopy};
use reactor::FileDevice;
use scrub::{Scrubber, Settings};

use super::backing::BackingDisk;
use super::offload::OffloadingChannel;

/// The kinds of access that the state machine uses.
const ACCESSES: [Access; 10] = [
    Access::Normal,
    Access::Preserve,
    Access::Strict,
    Access::Verified,
    Access::Check,
    Access::Accept,
    Access::Repair(PeerCopy::Authoritative),
    Access::Repair(PeerCopy::Verified),
    Access::Repair(PeerCopy::Unverified),
    Access::Repair(PeerCopy::Stale),
];

struct SwitchChannel(RefCell<Rc<dyn Channel>>);

impl Channel for SwitchChannel {
    fn submit(&self, request: Request) {
        self.0.borrow().submit(request);
    }
}

/// A device with its scrubber, which stops when this is dropped.
pub(crate) struct OpenChecksums {
    pub device: ChecksumDevice,
    pub scrubber: Arc<Scrubber>,
    pub stamp: u64,
}

impl Drop for OpenChecksums {
    fn drop(&mut self) {
        self.scrubber.stop();
    }
}

type CheckedChannel = (Rc<AbortableChannel>, Rc<dyn Channel>);

/// The checksum layer of an attached disk, which may be off.
pub(crate) struct DiskChecksums {
    pub disk: Arc<dyn BlockDevice>,
    pub uncached: Option<FileDevice>,
    plain: Rc<dyn Channel>,
    switch: Rc<SwitchChannel>,
    pub open: Option<OpenChecksums>,
    channels: BTreeMap<Access, CheckedChannel>,
    /// Former channels, which may still have requests.
    retired: Vec<CheckedChannel>,
    /// The round of the last switch, until all requests from before it have completed.
    switched_round: Option<u64>,
}

impl DiskChecksums {
    pub fn new(backing: &BackingDisk, plain: Rc<dyn Channel>) -> DiskChecksums {
        DiskChecksums {
            disk: Arc::clone(&backing.disk),
            uncached: backing.uncached.clone(),
            switch: Rc::new(SwitchChannel(RefCell::new(Rc::clone(&plain)))),
            plain,
            open: None,
            channels: BTreeMap::new(),
            retired: Vec::new(),
            switched_round: None,
        }
    }

    /// The channel for all other requests.
    pub fn data_channel(&self) -> Rc<dyn Channel> {
        Rc::clone(&self.switch) as _
    }

    pub fn channel(&self, access: Access) -> Option<Rc<AbortableChannel>> {
        self.channels.get(&access).map(|(channel, _)| Rc::clone(channel))
    }

    pub fn fast_path_disk(&self) -> Arc<dyn BlockDevice> {
        self.open
            .as_ref()
            .map_or_else(|| Arc::clone(&self.disk), |open| open.device.with_access(Access::Strict))
    }

    pub fn stamp(&self) -> u64 {
        self.open.as_ref().map_or(0, |open| open.stamp)
    }

    pub fn scrubber(&self) -> Option<&Arc<Scrubber>> {
        self.open.as_ref().map(|open| &open.scrubber)
    }

    pub fn abort(&self) {
        for (channel, _) in self.channels.values().chain(&self.retired) {
            channel.abort();
        }
    }

    pub fn lower_channels(&self) -> impl Iterator<Item = Weak<dyn Channel>> {
        self.channels.values().chain(&self.retired).map(|(_, channel)| Rc::downgrade(channel))
    }

    pub fn switch(
        &mut self,
        open: Option<OpenChecksums>,
        round: u64,
        context: &ChannelContext,
    ) -> Result<(), IoError> {
        let mut channels = BTreeMap::new();
        if let Some(open) = &open {
            open.device.set_other_writers(true);
            for access in ACCESSES {
                let device = open.device.with_access(access);
                let mut channel = device.open(context)?;
                if access == Access::Normal {
                    let cores = std::thread::available_parallelism().map_or(1, usize::from);
                    channel = OffloadingChannel::new(device, channel, cores, context);
                }

                channels.insert(
                    access,
                    (AbortableChannel::new(Rc::clone(&channel), context.completions.clone()), channel),
                );
            }
        }

        self.switch
            .0
            .replace(Rc::clone(channels.get(&Access::Normal).map_or(&self.plain, |(_, channel)| channel)));
        self.retired.extend(std::mem::replace(&mut self.channels, channels).into_values());
        self.open = open;
        self.switched_round = Some(round);
        Ok(())
    }

    pub fn set_schedule(&self, settings: Settings) {
        self.scrubber()
            .filter(|_| self.switched_round.is_none())
            .inspect(|scrubber| scrubber.schedule(settings));
    }

    pub fn finish_switch(&mut self, oldest_round: u64, settings: Settings) {
        if self.switched_round.take_if(|round| *round < oldest_round).is_some() {
            self.retired.clear();
            for open in self.open.iter() {
                open.device.set_other_writers(false);
            }

            self.set_schedule(settings);
        }
    }
}
