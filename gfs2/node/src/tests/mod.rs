//! Simulation tests. Nodes, each with a kernel and users, share a disk that loses and tears writes, and a lock manager with
//! random latency.
//!
//! `SEED=7 TRACE=1 cargo test -p plinth-gfs2-node worlds -- --nocapture` traces one simulation, and `SEEDS=10000` runs many.

mod cases;
mod cluster;
mod coherence;
mod content;
mod image;
mod kernel;
mod life;
mod manager;
mod oracle;
mod promises;
mod stories;
mod users;

use stories::story;

use crate::rules::{BROKEN, Rule};

#[test]
fn worlds_are_one_file_system() {
    world::each_seed(200, |seed| _ = story(seed));
}

#[test]
fn a_seed_is_the_same_world_each_time() {
    (0..3).for_each(|seed| assert_eq!(story(seed), story(seed)));
}

/// Returns a scenario and a seed that fail if `rule` is disabled.
fn witness(rule: Rule) -> (fn(u64), u64) {
    let story = |seed| _ = story(seed);
    match rule {
        Rule::AwaitFence => (cases::two_are_lost, 0),
        Rule::KeepWish => (cases::wishes_cross, 0),
        Rule::AwaitOwner => (promises::a_file_is_given_away, 0),
        Rule::MoveLeases => (promises::a_lent_name_is_moved, 0),
        Rule::PushSize => (coherence::records_are_written_at_the_end, 0),
        Rule::SizeBeforePages => (coherence::a_mapped_file_is_extended, 0),
        Rule::WatchSize => (coherence::an_open_file_is_resized, 0),
        Rule::HoldAppend | Rule::AskPlacement => (coherence::appends_arrive_in_pieces, 0),
        Rule::RecheckAccess => (coherence::a_file_is_made_private, 0),
        Rule::MaskWriteback => (coherence::a_page_is_mapped_and_written, 0),
        Rule::PassHeldPages => (story, 40),
        Rule::Barrier => (story, 33),
        Rule::ContentFirst => (cases::content_is_late, 0),
        Rule::FlushFirst => (story, 33),
        Rule::Lease => (story, 11),
        Rule::SayOpen => (story, 24),
        Rule::SayFreed => (story, 154),
        Rule::FoldSums | Rule::FreezeAll => (story, 2),
        Rule::RollCall => (story, 56),
        Rule::Publish => (story, 2),
        Rule::WriteBack | Rule::MoveTail | Rule::ForgetBlocks | Rule::ForgetPages => (story, 0),
    }
}

#[test]
fn each_rule_is_missed_where_it_is_broken() {
    use Rule::*;
    let rules = [
        WriteBack,
        MoveTail,
        ForgetBlocks,
        ForgetPages,
        PassHeldPages,
        Barrier,
        AwaitFence,
        ContentFirst,
        FlushFirst,
        Lease,
        SayOpen,
        SayFreed,
        FoldSums,
        RollCall,
        FreezeAll,
        KeepWish,
        Publish,
        AwaitOwner,
        MoveLeases,
        PushSize,
        SizeBeforePages,
        WatchSize,
        HoldAppend,
        AskPlacement,
        RecheckAccess,
        MaskWriteback,
    ];
    for rule in rules {
        let (world, first) = witness(rule);
        BROKEN.set(Some(rule));
        // Any change to the node's code changes what a seed produces, so try the following seeds too.
        let seed = (first..first + 300).find(|seed| world::caught(|| world(*seed)).is_err());
        BROKEN.set(None);
        world(seed.unwrap_or_else(|| panic!("no world misses {rule:?}")));
    }
}
