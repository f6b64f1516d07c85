//! A thin volume as a block device.

use std::rc::Rc;
use std::sync::{Arc, Weak};

use block::{
    BlockDevice, Channel, ChannelContext, FastRead, Features, Geometry, IoError, IoErrorKind, Op, Request,
    ResizeWatcher, ShareId, check_range,
};

use crate::thin::channel::{ChannelState, ExternalOrigin};
use crate::thin::pool::Pool;
use crate::thin::state::sharing::ShareSource;

/// The block device of one thin volume in a pool.
#[derive(Debug)]
pub struct ThinVolume {
    pool: Arc<Pool>,
    volume: u32,
    size_bytes: u64,
    origin: Option<ExternalOrigin>,
    has_durable_mappings: bool,
    has_zero_holes: bool,
}

impl ThinVolume {
    /// Creates the device of the volume with this ID. The caller supplies the size, because the pool does not record it.
    pub fn new(pool: Arc<Pool>, volume: u32, size_bytes: u64) -> ThinVolume {
        ThinVolume {
            pool,
            volume,
            size_bytes,
            origin: None,
            has_durable_mappings: false,
            has_zero_holes: false,
        }
    }

    /// Makes writes complete only once their mappings are committed. Users that outlive this process need that, such as a mounted file
    /// system, because they would not notice the loss of a mapping.
    #[must_use]
    pub fn with_durable_mappings(self) -> ThinVolume {
        ThinVolume { has_durable_mappings: true, ..self }
    }

    /// Makes the volume report that its holes read as zeroes, which the kernel's volumes do not. The pool must zero new blocks, or a write
    /// would change the unmapped sectors next to it. With an external origin, the volume then ignores discards.
    #[must_use]
    pub fn with_zero_holes(self) -> ThinVolume {
        debug_assert!(self.pool.options.zero_new_blocks);

        ThinVolume { has_zero_holes: true, ..self }
    }

    /// Sets the volume's external origin.
    #[must_use]
    pub fn with_origin(self, origin: Option<ExternalOrigin>) -> ThinVolume {
        ThinVolume { origin, ..self }
    }
}

impl BlockDevice for ThinVolume {
    fn geometry(&self) -> Geometry {
        let data_device = self.pool.data.geometry();

        // The cast is safe, because a block is at most 1 GiB.
        let chunk = self.pool.chunk_bytes as u32;
        let origin = self.origin.as_ref().map_or(data_device, |origin| origin.device.geometry());
        Geometry {
            size_bytes: self.size_bytes,
            logical_block_bytes: data_device.logical_block_bytes.max(origin.logical_block_bytes),
            physical_block_bytes: data_device.physical_block_bytes.max(origin.physical_block_bytes),
            optimal_io_bytes: chunk,
            discard_granularity_bytes: chunk,
        }
    }

    fn features(&self) -> Features {
        let data_device = self.pool.data.features();
        Features {
            read_only: data_device.read_only,
            discard: self.pool.options.discard,
            discard_zeroes: false,
            zero_holes: self.has_zero_holes,
            volatile_cache: true,
            maps: true,
            rotational: data_device.rotational,
        }
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        let geometry = self.geometry();
        let features = self.features();
        Ok(Rc::new(ThinChannel {
            inner: ChannelState::open(
                &self.pool,
                self.volume,
                self.origin.as_ref(),
                self.has_durable_mappings,
                context,
            )?,
            geometry,
            features,
        }))
    }

    fn share_id(&self) -> Option<ShareId> {
        let can_share = self.origin.is_none() && self.pool.has_partial_blocks();
        let source = ShareSource { volume: self.volume, epoch: self.pool.read().sharing_epoch };

        can_share.then(|| ShareId { store: Arc::as_ptr(&self.pool).addr(), volume: source.pack() })
    }

    /// Does nothing, because this device never changes size.
    fn watch_size(&self, _: Weak<dyn ResizeWatcher>) {}

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        vec![Arc::clone(&self.pool.data), Arc::clone(&self.pool.metadata)]
    }

    /// The loss may concern any volume of the pool, so one volume's user cannot accept it.
    fn accept_loss(&self) {}
}

struct ThinChannel {
    inner: Rc<ChannelState>,
    geometry: Geometry,
    features: Features,
}

impl Channel for ThinChannel {
    /// Pages are never lent, because their block may belong to another volume by the time they are sent.
    fn read_now(&self, offset: u64, len: u32, _: bool) -> Option<FastRead> {
        let ChannelState { pool, volume, in_flight_counts, data, .. } = &*self.inner;
        let bytes = self.geometry.has(offset, len.into()).then(|| offset..offset + u64::from(len))?;
        let (at, phase) = pool.route(*volume, bytes, (false, false), in_flight_counts)?;
        let read = data.read_now(at, len, false);

        pool.complete_in_flight(in_flight_counts, phase);
        read
    }

    fn submit(&self, request: Request) {
        if let Err(error) = check_range(&request, &self.geometry, self.features) {
            return self.inner.completions.push(request, Err(error));
        }
        match request.op {
            Op::Read | Op::Write { .. } => self.inner.dispatch(request),
            Op::Share { offset, .. }
                if self.inner.origin.is_some()
                    || [offset, request.offset, request.len]
                        .iter()
                        .any(|bytes| bytes % self.inner.pool.chunk_bytes != 0) =>
            {
                self.inner.completions.push(request, Err(IoErrorKind::Unsupported.into()));
            }
            Op::Discard if !self.features.discard => {
                self.inner.completions.push(request, Err(IoErrorKind::Unsupported.into()));
            }
            // The range would show the origin's data again.
            Op::Discard if self.features.zero_holes && self.inner.origin.is_some() => {
                self.inner.completions.push(request, Ok(()));
            }
            _ => self.inner.split(request),
        }
    }
}

impl Drop for ThinChannel {
    fn drop(&mut self) {
        self.inner.close();
    }
}
