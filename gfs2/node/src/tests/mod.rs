//! Simulated worlds: nodes on one disk that forgets and tears, each with a kernel and users, under a lock manager that takes its time.
//!
//! `SEED=7 TRACE=1 cargo test -p plinth-gfs2-node worlds -- --nocapture` tells one of them; `SEEDS=10000` runs many.

mod cases;
mod cluster;
mod content;
mod image;
mod kernel;
mod life;
mod manager;
mod oracle;
mod stories;
mod users;

use stories::story;

#[test]
fn worlds_are_one_file_system() {
    world::each_seed(150, |seed| _ = story(seed));
}

#[test]
fn a_seed_is_the_same_world_each_time() {
    (0..3).for_each(|seed| assert_eq!(story(seed), story(seed)));
}
