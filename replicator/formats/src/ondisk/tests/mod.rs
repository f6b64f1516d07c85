//! Tests crashes at every step, on a disk that loses and tears unflushed writes.

mod changes;
mod crash_simulation;
mod disk;
mod dumps;
mod log_and_bitmap;
mod v09;
