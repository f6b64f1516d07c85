//! Tests crashes at every step, on a disk that loses and tears unflushed writes.

mod changes;
mod disk;
mod dumps;
mod life;
mod machines;
