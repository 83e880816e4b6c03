//! Three nodes elect an owner, and a test finds a crash that results in two owners.
//!
//! `cargo test -p aidb-sim --example election` runs the tests. `cargo run -p aidb-sim --example election` enables the
//! bug and prints the failure.
//!
//! Each node votes for the first candidate that asks, and the node with a majority becomes the owner. Messages can be
//! lost, duplicated or delayed, so a candidate repeats its request until every node has replied.

use aidb::env::planted;
use aidb::{DB, Durability, Options};
use aidb_sim::{Message, SimNode, Simulated};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

const REQUEST: &str = "vote for me";
const YES: &str = "yes";
const NO: &str = "no";

/// The node that has declared itself the owner. This is test state, so it survives crashes.
type Owner = Cell<Option<u8>>;

/// A node and the database that stores its vote.
struct Voter {
    node: SimNode,
    db: DB,
}

impl Voter {
    fn open(node: &SimNode) -> aidb::Result<Voter> {
        // Bug: without a sync, a power loss can erase a vote that a candidate has already counted.
        let durability = if planted("vote_not_synced") { Durability::Os } else { Durability::Sync };
        let db = DB::open("/votes", Options { durability, ..Options::default() })?;
        Ok(Voter { node: node.clone(), db })
    }

    /// Answers a request for this node's vote, and ignores other messages.
    fn answer(&self, Message { from, bytes }: Message) -> aidb::Result<()> {
        if bytes != REQUEST {
            return Ok(());
        }
        if self.db.get("vote")?.is_none() {
            self.db.put("vote", [from])?;
            self.node.env().tell(|| format!("votes for node {from}"));
        }
        let is_chosen = self.db.get("vote")?.is_some_and(|vote| *vote == [from]);
        self.node.net().send(from, if is_chosen { YES } else { NO });
        Ok(())
    }

    /// Asks all nodes for their votes. Returns whether this node has a majority.
    fn campaign(&self) -> aidb::Result<bool> {
        let net = self.node.net();
        let count = self.node.count();
        let mut answers = BTreeMap::new();
        while answers.len() < count.into() {
            // The timeout is randomized so that one candidate usually starts before the others.
            match net.receive(Duration::from_millis(self.node.env().rand_u64() % 500)) {
                Some(request) if request.bytes == REQUEST => self.answer(request)?,
                Some(answer) => {
                    answers.insert(answer.from, answer.bytes == YES);
                }
                None => {
                    for to in (1..=count).filter(|to| !answers.contains_key(to)) {
                        net.send(to, REQUEST);
                    }
                }
            }
        }
        Ok(answers.values().filter(|is_yes| **is_yes).count() > usize::from(count / 2))
    }
}

/// The main function that each node runs.
fn elect(node: &SimNode, owner: &Owner) -> aidb::Result<()> {
    let voter = Voter::open(node)?;
    if voter.campaign()? {
        node.env().tell(|| "is the owner".to_owned());
        let other = owner.replace(Some(node.number())).filter(|other| *other != node.number());
        assert_eq!(other, None, "two owners");
    }
    node.serve(|message| voter.answer(message))?;
    voter.db.close()
}

/// Checks that every node has a vote on disk at the end of the run.
#[cfg(test)]
fn all_have_voted(disks: &[aidb::env::Env], _: &Owner) -> aidb::Result<()> {
    for env in disks {
        let db = DB::open_in(env.clone(), "/votes", Options::default())?;
        assert!(db.get("vote")?.is_some(), "a vote is lost");
        db.close()?;
    }
    Ok(())
}

fn main() {
    aidb_sim::test(0..1000).plant("vote_not_synced").nodes(3).run(elect, |_, _| Ok(()));
}

#[test]
fn elects_at_most_one_owner() {
    aidb_sim::test(0..100).nodes(3).run(elect, all_have_voted);
}

#[test]
#[should_panic(expected = "two owners")]
fn detects_unsynced_vote() {
    main();
}
