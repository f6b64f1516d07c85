//! Tests of commits under power cuts, of metadata text, and of sectors with arbitrary contents.

mod disk;
mod power_cuts;
mod samples;
mod sectors;
mod texts;
