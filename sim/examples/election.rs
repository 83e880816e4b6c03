//! Three nodes elect an owner, and a test finds the crash after which there are two.
//!
//! `cargo test -p aidb-sim --example election` runs the tests. `cargo run -p aidb-sim --example election` switches the bug on, and prints
//! the failure.
//!
//! Each node has one vote, and gives it to the first candidate that asks. A node with a majority of the votes is the owner. Messages are
//! lost, duplicated and late, so a candidate repeats its request until every node has answered.

use aidb::env::Env;
use aidb::{Durability, Engine, Options};
use aidb_sim::{Message, SimEnv, SimNode};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

const REQUEST: &str = "vote for me";
const YES: &str = "yes";
const NO: &str = "no";

/// The test's own state: the node that has announced itself as the owner.
type Owner = Cell<Option<u8>>;

/// A node's vote on its disk.
struct Voter {
    node: SimNode,
    db: Engine<SimEnv>,
}

impl Voter {
    fn open(node: &SimNode) -> aidb::Result<Voter> {
        // The bug: a power loss takes back a vote that a candidate has counted.
        let durability = if node.env().planted("vote_not_synced") { Durability::Os } else { Durability::Sync };
        let db = Engine::open_in(node.env(), "/votes", Options { durability, ..Options::default() })?;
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
            // A random pause lets one candidate come first.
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

/// The program of each node.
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

/// The check: every node has voted.
#[cfg(test)]
fn all_have_voted(disks: &[SimEnv], _: &Owner) -> aidb::Result<()> {
    for env in disks {
        let db = Engine::open_in(env.clone(), "/votes", Options::default())?;
        assert!(db.get("vote")?.is_some(), "a vote is lost");
        db.close()?;
    }
    Ok(())
}

fn main() {
    aidb_sim::test(0..1000).plant("vote_not_synced").nodes(3).run(elect, |_, _| Ok(()));
}

#[test]
fn there_is_one_owner_at_most() {
    aidb_sim::test(0..100).nodes(3).run(elect, all_have_voted);
}

#[test]
#[should_panic(expected = "two owners")]
fn a_vote_without_a_sync_is_found() {
    main();
}
