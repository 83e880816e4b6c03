//! The invariants of the links between cluster nodes, whatever the network does. Three nodes run, each with only its links:
//!
//! - a message arrives whole, at the node to which it was sent, at most once, and in order on each connection;
//! - no message arrives from a stranger, and none is sent to one;
//! - a node detects a silent peer; a node that does not read blocks no other node and costs little memory;
//! - once the network works again, all nodes are connected within [`HEALED_IN`](stage::HEALED_IN), and new messages arrive.
//!
//! The first two are checked with each message, see `stage`. Each scenario runs with up to [`SEEDS`] seeds, and each seed runs twice with the
//! same result.

mod stage;
mod stranger;
mod wire;

use stage::{As, NODES, Stage};

/// Seeds of each scenario.
const SEEDS: u64 = 10;

/// Runs a scenario with each seed, twice.
fn hold(name: &'static str, play: fn(&mut Stage)) {
    for seed in 0..crate::test_scale::scaled(3, SEEDS) {
        let story = || {
            let mut stage = Stage::new(name, seed);
            stage.heals();
            play(&mut stage);
            stage.heals();
            stage.story()
        };
        let first = story();
        assert!(first == story(), "{name} with seed {seed} ends otherwise when it is repeated");
    }
}

macro_rules! scenarios {
    ($($name:ident,)*) => {
        $(#[test]
        fn $name() {
            hold(stringify!($name), play::$name);
        })*
    };
}

scenarios! {
    connections_are_reset,
    what_was_held_comes_late,
    a_node_is_cut_off,
    a_node_is_not_heard,
    who_lost_power_is_noticed,
    who_reads_slowly_is_alone_with_it,
    a_node_restarts,
    who_has_other_data_is_a_stranger,
    who_has_another_list_is_a_stranger,
    strangers_are_not_listened_to,
    all_of_it_at_random,
}

mod play {
    use super::*;

    pub(super) fn connections_are_reset(stage: &mut Stage) {
        for _ in 0..5 {
            stage.run(0, 700);
            let node = stage.draw_node();
            stage.reset(node);
        }
    }

    pub(super) fn what_was_held_comes_late(stage: &mut Stage) {
        let (node, other) = stage.draw_two();
        stage.hold(node, other);
        stage.run(0, 8_000);
        stage.mend();
    }

    pub(super) fn a_node_is_cut_off(stage: &mut Stage) {
        let node = stage.draw_node();
        let others = NODES.filter(|other| *other != node);
        others.clone().for_each(|other| stage.cut(node, other));
        stage.run(0, 10_000);
        let others: Vec<u64> = others.collect();
        stage.talk(&others);
        stage.mend();
    }

    pub(super) fn a_node_is_not_heard(stage: &mut Stage) {
        let (node, other) = stage.draw_two();
        stage.cut_one_way(node, other);
        stage.until_apart(node, other);
        stage.run(0, 5_000);
        stage.mend();
    }

    pub(super) fn who_lost_power_is_noticed(stage: &mut Stage) {
        let (node, other) = stage.draw_two();
        stage.lose_power(node);
        stage.until_apart(other, node);
        stage.start(node, As::Itself);
    }

    pub(super) fn who_reads_slowly_is_alone_with_it(stage: &mut Stage) {
        let node = stage.draw_node();
        let others: Vec<u64> = NODES.filter(|other| *other != node).collect();
        stage.read_slowly(node);
        stage.flood(node);
        for _ in 0..3 {
            stage.run(500, 1_000);
            stage.talk(&others);
        }
        stage.mend();
        // The connection is lost with its queued messages.
        stage.reset(node);
    }

    pub(super) fn a_node_restarts(stage: &mut Stage) {
        for _ in 0..3 {
            let node = stage.draw_node();
            stage.stop(node);
            stage.run(0, 1_500);
            stage.start(node, As::Itself);
            stage.run(0, 500);
        }
    }

    pub(super) fn who_has_other_data_is_a_stranger(stage: &mut Stage) {
        comes_back_as_a_stranger(stage, As::WithOtherData);
    }

    pub(super) fn who_has_another_list_is_a_stranger(stage: &mut Stage) {
        comes_back_as_a_stranger(stage, As::OfAnotherList);
    }

    fn comes_back_as_a_stranger(stage: &mut Stage, stranger: As) {
        let node = stage.draw_node();
        let others: Vec<u64> = NODES.filter(|other| *other != node).collect();
        stage.stop(node);
        stage.run(0, 300);
        stage.start(node, stranger);
        stage.run(2_000, 4_000);
        stage.talk(&others);
        stage.stop(node);
        stage.start(node, As::Itself);
    }

    pub(super) fn strangers_are_not_listened_to(stage: &mut Stage) {
        let node = stage.draw_node();
        stage.send_strangers(node);
    }

    pub(super) fn all_of_it_at_random(stage: &mut Stage) {
        for _ in 0..8 {
            let (node, other) = stage.draw_two();
            match stage.draw(6) {
                0 => stage.reset(node),
                1 => stage.cut(node, other),
                2 => stage.cut_one_way(node, other),
                3 => stage.hold(node, other),
                4 => stage.read_slowly(node),
                _ => {
                    stage.stop(node);
                    stage.run(0, 500);
                    stage.start(node, As::Itself);
                }
            }
            stage.run(0, 1_500);
            if stage.draw(2) == 0 {
                stage.mend();
            }
        }
        stage.mend();
    }
}
