//! What the kernel and the calling process say about a write request.

/// Identifies one write system call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteCall {
    /// The calling thread.
    pub thread: u32,
    /// How many write calls that thread had completed before.
    pub serial: u64,
}

/// Where the caller of a write wants its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Placement {
    /// At the offset of the request.
    Offset,
    /// At the end of the file.
    Append,
    /// The host cannot tell, as with io_uring and AIO.
    Unknown,
}

/// The options of a write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteOptions {
    /// Write at the actual end of the file, whatever size the kernel assumes.
    pub appends: bool,
    /// The write goes through the page cache.
    pub is_cached: bool,
    /// The write is the writeback of mapped pages.
    pub is_mapped: bool,
    /// The file was opened with `O_DIRECT`, so the data must reach the device before the reply.
    pub is_direct: bool,
    /// The file loses its set-ID bits.
    pub clears_set_id: bool,
    /// The caller is exempt from quota limits.
    pub is_privileged: bool,
    /// The system call that the request belongs to. It is set if `KernelCache::needs_write_call` returns true.
    pub call: Option<WriteCall>,
}
