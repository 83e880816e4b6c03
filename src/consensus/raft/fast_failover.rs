//! [`FastFailover`]: fast failover, which holds an election without waiting for a timeout when the leader's process
//! exits.
//!
//! A follower that learns of the exit forgets its leader so that it can grant pre-votes. The voters then take turns
//! requesting pre-votes, one per tick, because simultaneous candidates would split the vote. The first voter asks
//! immediately and again on the next tick, in case the others learned of the exit slightly later.
//!
//! A false report only costs messages: followers that still reach the leader ignore pre-votes, and its next heartbeat
//! cancels the failover. A new term also cancels it, after which the normal election timeout applies.
//!
//! Source: Ongaro, "Consensus: Bridging Theory and Practice", 9.6.

/// Number of ticks before falling back to the normal election timeout.
const TICKS_MAX: usize = 8;
/// Number of ticks that a voter waits for another candidate that may win.
const YIELD_TICKS: usize = 2;

/// Tracks when it is one voter's turn to campaign.
#[derive(Debug)]
pub(super) struct FastFailover {
    /// The term of the leader that exited.
    pub(super) term: u64,
    /// This voter's position among the remaining `voters`.
    rank: usize,
    voters: usize,
    ticks: usize,
    yields_until: usize,
}

impl FastFailover {
    pub(super) fn new(term: u64, rank: usize, voters: usize) -> FastFailover {
        assert!(rank < voters, "each voter has a turn");
        FastFailover { term, rank, voters, ticks: 0, yields_until: 0 }
    }

    /// Returns whether this voter should request pre-votes now.
    pub(super) fn has_turn(&self) -> bool {
        // The first voter gets both tick 0 and tick 1.
        let turn = self.ticks.saturating_sub(1) % self.voters;
        turn == self.rank && self.ticks >= self.yields_until
    }

    /// Advances by one tick. Returns false once the failover is over.
    pub(super) fn tick(&mut self) -> bool {
        self.ticks += 1;
        self.ticks <= TICKS_MAX
    }

    /// Skips the next turn, since this voter has granted a pre-vote.
    pub(super) fn skip_turn(&mut self) {
        self.yields_until = self.ticks + 1 + YIELD_TICKS;
    }
}
