//! Tests sorted sets against a model, with pages so small that they are often split, copied and dropped.

use super::*;
use std::collections::BTreeMap;
use std::ops::Range;

/// A simple model of a sorted set.
#[derive(Clone, Debug, Default)]
struct Model(BTreeMap<String, i32>);

impl Model {
    fn sorted(&self) -> Vec<(i32, String)> {
        let mut sorted: Vec<(i32, String)> = self.0.iter().map(|(name, score)| (*score, name.clone())).collect();
        sorted.sort();
        sorted
    }

    /// Removes the entries for which `keep(rank, score)` is false, and returns them in order.
    fn remove(&mut self, keep: impl Fn(usize, i32) -> bool) -> Vec<(i32, String)> {
        let (kept, dropped): (Vec<_>, Vec<_>) =
            self.sorted().into_iter().enumerate().partition(|(rank, (score, _))| keep(*rank, *score));
        self.0 = kept.into_iter().map(|(_, (score, name))| (name, score)).collect();
        dropped.into_iter().map(|(_, entry)| entry).collect()
    }
}

#[derive(Clone, Debug)]
enum Operation {
    Add(Vec<(u16, i32)>),
    /// Adds members with strictly increasing or strictly decreasing scores.
    Append(Range<u16>, bool),
    Increase(u16, i32),
    Remove(Vec<u16>),
    /// Pops several entries from one end.
    Pop(bool, usize),
    RemoveRanks(usize, usize),
    RemoveScores(i32, i32),
}

fn operation() -> impl Strategy<Value = Operation> {
    let member = 0u16..300;
    let score = prop_oneof![3 => -20i32..20, 1 => Just(0)];
    prop_oneof![
        4 => prop::collection::vec((member.clone(), score.clone()), 1..40).prop_map(Operation::Add),
        2 => (member.clone(), 1u16..60, any::<bool>()).prop_map(|(from, len, ascending)| Operation::Append(from..from + len, ascending)),
        1 => (member.clone(), score).prop_map(|(member, by)| Operation::Increase(member, by)),
        3 => prop::collection::vec(member, 1..40).prop_map(Operation::Remove),
        2 => (any::<bool>(), 1usize..30).prop_map(|(from_end, count)| Operation::Pop(from_end, count)),
        1 => (0usize..200, 0usize..60).prop_map(|(first, count)| Operation::RemoveRanks(first, first + count)),
        1 => (-20i32..20, 0i32..5).prop_map(|(low, width)| Operation::RemoveScores(low, low + width)),
    ]
}

fn name(member: u16) -> String {
    format!("m{member}")
}

fn array(items: impl IntoIterator<Item = String>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| format!("  \"{item}\"\n")).collect();
    format!("*{}\n{}", items.len(), items.concat())
}

fn with_scores(entries: &[(i32, String)]) -> String {
    array(entries.iter().flat_map(|(score, name)| [name.clone(), score.to_string()]))
}

/// Applies an operation to the model. Returns the equivalent request and its expected reply.
fn apply(model: &mut Model, operation: &Operation) -> (Vec<String>, String) {
    let request = |command: &str, rest: Vec<String>| [vec![command.to_owned(), "z".to_owned()], rest].concat();
    match operation {
        Operation::Add(pairs) => {
            let added = pairs.iter().filter(|(member, score)| model.0.insert(name(*member), *score).is_none()).count();
            let pairs = pairs.iter().flat_map(|(member, score)| [score.to_string(), name(*member)]).collect();
            (request("ZADD", pairs), format!(":{added}\n"))
        }
        Operation::Append(members, ascending) => {
            let score = |member: u16| if *ascending { i32::from(member) + 1000 } else { -i32::from(member) - 1000 };
            apply(model, &Operation::Add(members.clone().map(|member| (member, score(member))).collect()))
        }
        Operation::Increase(member, by) => {
            let score = model.0.entry(name(*member)).or_default();
            *score += by;
            (request("ZINCRBY", vec![by.to_string(), name(*member)]), format!("\"{score}\"\n"))
        }
        Operation::Remove(members) => {
            let removed = members.iter().filter(|member| model.0.remove(&name(**member)).is_some()).count();
            (request("ZREM", members.iter().map(|member| name(*member)).collect()), format!(":{removed}\n"))
        }
        Operation::Pop(from_end, count) => {
            let len = model.0.len();
            let mut popped = model.remove(|rank, _| if *from_end { rank + count < len } else { rank >= *count });
            if *from_end {
                popped.reverse();
            }
            let command = if *from_end { "ZPOPMAX" } else { "ZPOPMIN" };
            (request(command, vec![count.to_string()]), with_scores(&popped))
        }
        Operation::RemoveRanks(first, last) => {
            let removed = model.remove(|rank, _| !(*first..=*last).contains(&rank)).len();
            (request("ZREMRANGEBYRANK", vec![first.to_string(), last.to_string()]), format!(":{removed}\n"))
        }
        Operation::RemoveScores(low, high) => {
            let removed = model.remove(|_, score| !(*low..=*high).contains(&score)).len();
            (request("ZREMRANGEBYSCORE", vec![low.to_string(), high.to_string()]), format!(":{removed}\n"))
        }
    }
}

/// Checks rank, count and range queries against the model.
fn check_queries(client: &mut Client, model: &Model, (a, b): (i32, i32), member: u16) {
    let all = model.sorted();
    let mut assert_reply = |request: &str, expected: String| assert_eq!(client.run_all(request), expected, "{request}");
    assert_reply("ZRANGE z 0 -1 WITHSCORES", with_scores(&all));
    let rank = all.iter().position(|(_, other)| *other == name(member));
    let reply = |rank: Option<usize>| rank.map_or("nil\n".to_owned(), |rank| format!(":{rank}\n"));
    assert_reply(&format!("ZRANK z m{member}"), reply(rank));
    assert_reply(&format!("ZREVRANK z m{member}"), reply(rank.map(|rank| all.len() - 1 - rank)));
    let (low, high) = (a.min(b), a.max(b));
    let between: Vec<_> = all.iter().filter(|(score, _)| (low..=high).contains(score)).cloned().collect();
    let backward: Vec<_> = between.iter().rev().cloned().collect();
    assert_reply(&format!("ZCOUNT z {low} {high}"), format!(":{}\n", between.len()));
    assert_reply(&format!("ZRANGEBYSCORE z {low} {high} WITHSCORES"), with_scores(&between));
    assert_reply(&format!("ZREVRANGEBYSCORE z {high} {low} WITHSCORES"), with_scores(&backward));
    let apply_limit = |entries: &[(i32, String)]| entries.iter().skip(7).take(9).cloned().collect::<Vec<_>>();
    assert_reply(&format!("ZRANGEBYSCORE z {low} {high} WITHSCORES LIMIT 7 9"), with_scores(&apply_limit(&between)));
    assert_reply(
        &format!("ZREVRANGEBYSCORE z {high} {low} WITHSCORES LIMIT 7 9"),
        with_scores(&apply_limit(&backward)),
    );
    let first = usize::from(member);
    let last = usize::from(member) + 20;
    let ranks = all.iter().skip(first).take(21).cloned().collect::<Vec<_>>();
    assert_reply(&format!("ZRANGE z {first} {last} WITHSCORES"), with_scores(&ranks));
    let ranks = all.iter().rev().skip(first).take(21).cloned().collect::<Vec<_>>();
    assert_reply(&format!("ZREVRANGE z {first} {last} WITHSCORES"), with_scores(&ranks));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: scaled(4, 32) as u32, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn sorted_sets_match_a_model(batches in prop::collection::vec((prop::collection::vec(operation(), 1..6), (-30i32..30, -30i32..30), 0u16..300), 1..25)) {
        // The first store uses the in-memory ranked layout, and the second uses the on-disk layout.
        let mut clients = [memory(), Client::new(TestStore::as_on_disk(""))];
        let mut model = Model::default();
        for (operations, bounds, member) in batches {
            let (requests, expected): (Vec<Vec<String>>, Vec<String>) = operations.iter().map(|operation| apply(&mut model, operation)).unzip();
            for client in &mut clients {
                let replies = client.batch(&requests);
                let found: Vec<String> = replies.iter().map(|reply| Reply::parse(reply).render(0)).collect();
                prop_assert_eq!(&found, &expected);
                client.check();
                check_queries(client, &model, bounds, member);
            }
        }
    }
}

#[test]
fn a_failed_commit_drops_the_cached_directory() {
    let store = TestStore::as_on_disk("");
    let mut client = Client::new(store.clone());
    let mut model = Model::default();
    let (request, _) = apply(&mut model, &Operation::Append(0..200, true));
    client.reply_to(&request);
    store.refuses.store(true, Ordering::Relaxed);
    client.begin("ZPOPMIN z 50").0.commit().expect_err("the store refuses");
    store.refuses.store(false, Ordering::Relaxed);
    check_queries(&mut client, &model, (1000, 1100), 120);
    client.check();
}
