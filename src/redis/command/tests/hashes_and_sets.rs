//! Tests hashes and sets against reference maps at sizes that trigger splits and rewrites. Also covers random sampling,
//! command costs and RESP3.

use super::*;
use crate::command::model::format::{Header, Zone, element_range};
use std::collections::BTreeMap;

/// The collection that an operation targets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Target {
    Hash,
    Set,
}

/// An operation on the hash or the set. A range selects the members `m<n>` for each `n` in it.
#[derive(Clone, Debug)]
enum Operation {
    Add(Target, std::ops::Range<u16>, bool),
    Remove(Target, std::ops::Range<u16>),
    Expire(std::ops::Range<u16>, u64),
    Pop(u16),
    Copy,
    Fail,
}

fn operation() -> impl Strategy<Value = Operation> {
    let range = || {
        let len = prop_oneof![3 => 1u16..4, 3 => 4u16..70, 2 => 500u16..1500];
        (0u16..1500, len).prop_map(|(from, len)| from..(from + len).min(1500))
    };
    let target = || prop_oneof![Just(Target::Hash), Just(Target::Set)];
    prop_oneof![
        5 => (target(), range(), any::<bool>()).prop_map(|(target, range, long)| Operation::Add(target, range, long)),
        5 => (target(), range()).prop_map(|(target, range)| Operation::Remove(target, range)),
        3 => (range(), 1u64..40).prop_map(|(range, millis)| Operation::Expire(range, millis)),
        2 => prop_oneof![1u16..5, 1u16..1500].prop_map(Operation::Pop),
        1 => Just(Operation::Copy),
        1 => Just(Operation::Fail),
    ]
}

/// The expected state of the hash `h` and the set `s`.
#[derive(Default)]
struct Model {
    now_ms: u64,
    /// Maps each field to its value and expiry time.
    hash: BTreeMap<Vec<u8>, (Vec<u8>, Option<u64>)>,
    set: BTreeSet<Vec<u8>>,
}

fn member(number: u16) -> Vec<u8> {
    format!("m{number}").into_bytes()
}

fn words(first: &[&str], rest: impl IntoIterator<Item = Vec<u8>>) -> Vec<Vec<u8>> {
    first.iter().map(|word| word.as_bytes().to_vec()).chain(rest).collect()
}

fn value(long: bool) -> Vec<u8> {
    if long { vec![b'v'; 70] } else { b"v".to_vec() }
}

impl Operation {
    fn request(&self) -> Vec<Vec<u8>> {
        match self {
            Operation::Add(Target::Hash, range, long) => {
                words(&["HSET", "h"], range.clone().flat_map(|number| [member(number), value(*long)]))
            }
            Operation::Add(Target::Set, range, _) => words(&["SADD", "s"], range.clone().map(member)),
            Operation::Remove(Target::Hash, range) => words(&["HDEL", "h"], range.clone().map(member)),
            Operation::Remove(Target::Set, range) => words(&["SREM", "s"], range.clone().map(member)),
            Operation::Expire(range, millis) => {
                let fields = range.clone().map(member);
                words(&["HPEXPIRE", "h", &millis.to_string(), "FIELDS", &range.len().to_string()], fields)
            }
            Operation::Pop(count) => words(&["SPOP", "s", &count.to_string()], []),
            Operation::Copy => words(&["SUNIONSTORE", "s", "s", "s"], []),
            Operation::Fail => words(&["HINCRBY", "h", "m0", "9223372036854775807"], []),
        }
    }
}

impl Model {
    /// Advances the clock.
    fn advance_clock(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
        self.hash.retain(|_, (_, expiry)| expiry.is_none_or(|expiry| expiry > now_ms));
    }

    /// Applies an operation to the model and returns the expected reply. Pops are random, so they follow the actual
    /// reply in `popped`.
    fn apply(&mut self, operation: &Operation, popped: &Reply) -> Reply {
        let changed = match operation {
            Operation::Add(Target::Hash, range, long) => {
                range.clone().filter(|&number| self.hash.insert(member(number), (value(*long), None)).is_none()).count()
            }
            Operation::Add(Target::Set, range, _) => {
                range.clone().filter(|&number| self.set.insert(member(number))).count()
            }
            Operation::Remove(Target::Hash, range) => {
                range.clone().filter(|&number| self.hash.remove(&member(number)).is_some()).count()
            }
            Operation::Remove(Target::Set, range) => {
                range.clone().filter(|&number| self.set.remove(&member(number))).count()
            }
            Operation::Expire(range, millis) => {
                let expiry = Some(self.now_ms + millis);
                let mut expire = |number| match self.hash.get_mut(&member(number)) {
                    Some(field) => {
                        field.1 = expiry;
                        Reply::Line(":1".into())
                    }
                    None => Reply::Line(":-2".into()),
                };
                return Reply::Array(range.clone().map(&mut expire).collect());
            }
            Operation::Pop(count) => {
                let Reply::Array(members) = popped else { panic!("SPOP must return an array") };
                assert_eq!(members.len(), self.set.len().min(usize::from(*count)));
                let was_member = |reply: &Reply| matches!(reply, Reply::Bulk(member) if self.set.remove(member));
                assert!(members.iter().all(was_member), "{members:?}");
                return popped.clone();
            }
            Operation::Copy => self.set.len(),
            Operation::Fail => {
                let greatest = i64::MAX.to_string().into_bytes();
                return Reply::Line(match self.hash.get(&member(0)) {
                    Some((value, _)) if *value == greatest => "-ERR increment or decrement would overflow".into(),
                    Some(_) => "-ERR hash value is not an integer".into(),
                    None => {
                        self.hash.insert(member(0), (greatest, None));
                        format!(":{}", i64::MAX)
                    }
                });
            }
        };
        Reply::Line(format!(":{changed}"))
    }

    fn compare(&self, client: &mut Client) {
        let pairs = self.hash.iter().map(|(field, (value, _))| vec![field.clone(), value.clone()]).collect::<Vec<_>>();
        let members = self.set.iter().map(|member| vec![member.clone()]).collect::<Vec<_>>();
        for (read_all, scan, expected) in [("HGETALL h", "HSCAN h", &pairs), ("SMEMBERS s", "SSCAN s", &members)] {
            let width = expected.first().map_or(1, Vec::len);
            assert_eq!(&chunks(client.reply(read_all).into_array(), width), expected, "{read_all}");
            let pages = client.scan(scan, "COUNT 100", |_, _| ());
            assert!(pages.iter().all(|page| page.len().is_multiple_of(width)), "{scan}");
            assert_eq!(&chunks(pages.concat(), width), expected, "{scan}");
        }
    }
}

/// Splits a reply into groups of `width` items and sorts the groups.
fn chunks(items: Vec<Reply>, width: usize) -> Vec<Vec<Vec<u8>>> {
    let items: Vec<_> = items.into_iter().map(Reply::into_bulk).collect();
    let mut groups: Vec<_> = items.chunks(width).map(<[_]>::to_vec).collect();
    groups.sort();
    groups
}

impl Client {
    /// Returns the record header, assuming that there is exactly one key.
    fn only_header(&self) -> Header {
        let walk = self.databases.store().walk(&[Zone::Record as u8], &[Zone::Record as u8 + 1], false);
        Header::decode(
            walk.expect("the in-memory store does not fail").value().expect("the in-memory store does not fail"),
        )
        .expect("a record")
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: scaled(12, 32) as u32, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn hashes_and_sets_are_maps(batches in prop::collection::vec(prop::collection::vec(operation(), 1..4), 1..12)) {
        let mut client = memory();
        let mut model = Model::default();
        for batch in &batches {
            model.advance_clock(client.context.now_ms);
            let requests: Vec<_> = batch.iter().map(Operation::request).collect();
            for (operation, reply) in batch.iter().zip(client.batch(&requests)) {
                let reply = Reply::parse(&reply);
                prop_assert_eq!(model.apply(operation, &reply), reply, "{:?}", operation);
            }
            client.check();
            client.context = client.context.next();
            client.context.now_ms += 7;
            if batch.len() == 1 {
                client.remove_expired(50);
            }
        }
        model.advance_clock(client.context.now_ms);
        model.compare(&mut client);
    }
}

/// Active expiry removes fields that are never read, and deletes the hash along with its last field.
#[test]
fn expired_fields_are_removed_in_batches() {
    let mut client = memory();
    client.databases.limits().set(crate::command::model::limits::Limit::HashFields, 64);
    client.batch(&[Operation::Add(Target::Hash, 0..250, false).request(), Operation::Expire(0..250, 10).request()]);
    client.context.now_ms += 10;
    let mut sizes = Vec::new();
    while client.remove_expired(100).more {
        sizes.push(client.only_header().split.map(|(_, size)| size));
        client.check();
    }
    assert_eq!(sizes, [Some(150), Some(50)]);
    assert_eq!(client.databases.size(0), (0, 0));
    client.check();
}

/// A hash whose fields have all expired is removed with one range delete, regardless of its size.
#[test]
fn fully_expired_hash_needs_no_per_field_writes() {
    let store = Arc::new(TestStore::default());
    let mut client = Client::new(store.clone());
    client.batch(&[Operation::Add(Target::Hash, 0..1000, false).request(), Operation::Expire(0..1000, 10).request()]);
    client.context.now_ms += 10;
    store.take_cost();
    assert_eq!(client.run(&["HLEN", "h"]), ":0\n");
    assert_eq!(store.take_cost().writes, 3, "elements, record, the time of the next field");
    assert_eq!(client.run(&["EXISTS", "h"]), ":0\n");
    client.check();
}

#[test]
fn a_set_fragmented_by_removals_is_rewritten() {
    let mut client = memory();
    let ids = |client: &Client| client.only_header().split;
    client.batch(&[Operation::Add(Target::Set, 0..1500, false).request()]);
    let first = ids(&client).expect("split");
    client.batch(&[Operation::Remove(Target::Set, 0..1400).request()]);
    assert_eq!(ids(&client), Some((first.0, 100)), "removing 1,400 of 1,500 must not trigger a rewrite");
    client.batch(&[Operation::Remove(Target::Set, 1400..1425).request()]);
    let second = ids(&client).expect("75 members are too many to be packed");
    assert_eq!(second.1, 75);
    assert_ne!(first.0, second.0);
    let (low, high) = element_range(0, first.0);
    assert!(
        client.databases.store().walk(&low, &high, false).expect("the in-memory store does not fail").key().is_none()
    );
    client.batch(&[
        Operation::Add(Target::Set, 0..1425, false).request(),
        Operation::Remove(Target::Set, 10..1500).request(),
    ]);
    assert_eq!(ids(&client), None, "ten members are packed");
    assert_eq!(client.run(&["SCARD", "s"]), ":10\n");
    client.check();
}

/// Takes 20 samples per member, so each member should appear about 20 times.
#[test]
#[ignore = "long: run with --ignored"]
fn member_sampling_is_uniform() {
    const MEMBERS: u16 = 600;
    let mut client = memory();
    client.batch(&[Operation::Add(Target::Set, 0..MEMBERS, false).request()]);
    for request in
        ["SRANDMEMBER s", "SRANDMEMBER s -500", "SRANDMEMBER s 5", "SRANDMEMBER s 300", "SRANDMEMBER s -3000", "SPOP s"]
    {
        let mut hits = BTreeMap::new();
        let mut sampled = 0;
        while sampled < 20 * usize::from(MEMBERS) {
            let members = match client.reply(request) {
                Reply::Array(members) => members,
                member => vec![member],
            };
            sampled += members.len();
            for member in members {
                *hits.entry(member).or_insert(0) += 1;
            }
            client.context = client.context.next();
            if request == "SPOP s" && sampled.is_multiple_of(usize::from(MEMBERS) / 2) {
                client.batch(&[Operation::Add(Target::Set, 0..MEMBERS, false).request()]);
            }
        }

        let min_hits = hits.values().min().expect("some");
        let max_hits = hits.values().max().expect("some");
        assert!(
            hits.len() == usize::from(MEMBERS) && *min_hits >= 3 && *max_hits <= 50,
            "{request}: {min_hits} to {max_hits}"
        );
    }
}

/// Counts the gets, scans and writes that commands perform on a large hash and a large set.
#[test]
fn store_access_counts_match_the_design() {
    let store = Arc::new(TestStore::default());
    let mut client = Client::new(store.clone());
    client.batch(&[
        Operation::Add(Target::Hash, 0..1000, false).request(),
        Operation::Add(Target::Set, 0..1000, false).request(),
    ]);
    for (request, expected) in [
        ("HGET h m1", [2, 0, 0]),
        ("HSET h m1 w", [2, 0, 1]),
        ("HSET h new w", [2, 0, 2]),
        ("HINCRBY h n 1", [2, 0, 2]),
        ("HDEL h new", [2, 0, 2]),
        ("HLEN h", [1, 0, 0]),
        ("HGETALL h", [1, 1, 0]),
        ("SISMEMBER s m1", [2, 0, 0]),
        ("SADD s m1", [2, 0, 0]),
        ("SADD s new", [2, 0, 2]),
        ("SREM s new", [2, 0, 2]),
        ("SMEMBERS s", [1, 1, 0]),
    ] {
        store.take_cost();
        client.reply(request);
        let cost = store.take_cost();
        assert_eq!([cost.gets, cost.walks, cost.writes], expected, "{request}");
    }

    for _ in 0..100 {
        client.reply("SPOP s");
        client.context = client.context.next();
    }

    let cost = store.take_cost();
    assert_eq!([cost.gets, cost.writes], [100, 200]);
    assert!(cost.walks < 40, "{} walks for 100 members", cost.walks);
    for _ in 0..20 {
        client.reply("SRANDMEMBER s 5");
        client.reply("SPOP s 5");
        client.context = client.context.next();
    }
    let walks = store.take_cost().walks;
    assert!(walks < 20, "{walks} walks for 40 samples of 5 members");
}

#[test]
fn resp3_has_maps_sets_and_pairs() {
    let mut client = memory();
    client.run(&["HSET", "h", "a", "1"]);
    client.run(&["SADD", "s", "a"]);
    for (request, expected) in [
        ("HGETALL h", "%1 $1 a $1 1 "),
        ("HGETALL none", "%0 "),
        ("HKEYS h", "*1 $1 a "),
        ("HGET h none", "_ "),
        ("HRANDFIELD none", "_ "),
        ("HRANDFIELD h 1 WITHVALUES", "*1 *2 $1 a $1 1 "),
        ("HRANDFIELD h -1 WITHVALUES", "*1 *2 $1 a $1 1 "),
        ("HRANDFIELD h -1", "*1 $1 a "),
        ("HSCAN h 0", "*2 $1 0 *2 $1 a $1 1 "),
        ("SMEMBERS s", "~1 $1 a "),
        ("SRANDMEMBER s 5", "*1 $1 a "),
        ("SRANDMEMBER s -1", "*1 $1 a "),
        ("SINTER s", "~1 $1 a "),
        ("SUNION none", "~0 "),
        ("SDIFF s", "~1 $1 a "),
        ("SSCAN s 0", "*2 $1 0 *1 $1 a "),
        ("SPOP none", "_ "),
        ("SPOP none 1", "~0 "),
        ("SPOP s 0", "~0 "),
        ("SPOP s 1", "~1 $1 a "),
    ] {
        let reply = client.databases.reply_to(client.context, 0, Protocol::Resp3, &split(request));
        assert_eq!(String::from_utf8_lossy(&reply).replace("\r\n", " "), expected, "{request:?}");
    }
}
