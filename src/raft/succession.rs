//! [`Succession`]: the election after the leader's process has ended, which need not wait for a timeout.
//!
//! Each follower that learns of the end forgets its leader, so that it grants pre-votes. The voters then ask for pre-votes in turns, one
//! each tick, since two candidates at once would split the vote. The first one asks at once, and again at the next tick: the others may
//! have learned of the end a moment later.
//!
//! A false report costs only messages. Followers that still reach the leader ignore pre-votes, and its next heartbeat ends the succession.
//! So does a new term: from then on the election timeout counts again.
//!
//! Source: Ongaro, "Consensus: Bridging Theory and Practice", 9.6.

/// The ticks after which the election timeout takes over.
const TICKS_MAX: usize = 8;
/// The ticks that a voter leaves to another one which may win.
const YIELD_TICKS: usize = 2;

/// The turns of one voter, see the module.
#[derive(Debug)]
pub(super) struct Succession {
    /// The term of the leader that has ended.
    pub(super) term: u64,
    /// The position of this voter among the `voters` that are left.
    rank: usize,
    voters: usize,
    ticks: usize,
    yields_until: usize,
}

impl Succession {
    pub(super) fn new(term: u64, rank: usize, voters: usize) -> Succession {
        assert!(rank < voters, "each voter has a turn");
        Succession { term, rank, voters, ticks: 0, yields_until: 0 }
    }

    /// Returns whether this voter asks for pre-votes now.
    pub(super) fn has_turn(&self) -> bool {
        // The first voter has the turn both before the first tick and at it.
        let turn = self.ticks.saturating_sub(1) % self.voters;
        turn == self.rank && self.ticks >= self.yields_until
    }

    /// Advances by one tick. Returns false once the succession is over.
    pub(super) fn tick(&mut self) -> bool {
        self.ticks += 1;
        self.ticks <= TICKS_MAX
    }

    /// Skips the next turn, since this voter has granted a pre-vote.
    pub(super) fn give_way(&mut self) {
        self.yields_until = self.ticks + 1 + YIELD_TICKS;
    }
}
