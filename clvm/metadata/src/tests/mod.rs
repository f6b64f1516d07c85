//! Tests of commits under power cuts, of metadata text, and of sectors with arbitrary contents.

mod cuts;
mod disk;
mod samples;
mod sectors;
mod texts;
