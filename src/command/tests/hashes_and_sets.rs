//! Tests hashes and sets against reference maps at sizes that trigger splits and rewrites. Also covers random sampling,
//! command costs and RESP3.

use super::*;
use crate::command::model::format::{Header, Zone, element_range};
use std::collections::BTreeMap;

/// The type of the key that a step changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Of {
    Hash,
    Set,
}

/// Changes of the members `m<from>` to below `m<to>`.
#[derive(Clone, Debug)]
enum Act {
    Add(Of, std::ops::Range<u16>, bool),
    Remove(Of, std::ops::Range<u16>),
    Expire(std::ops::Range<u16>, u64),
    Pop(u16),
    Copy,
    Fail,
}

fn act() -> impl Strategy<Value = Act> {
    let range = || {
        let len = prop_oneof![3 => 1u16..4, 3 => 4u16..70, 2 => 500u16..1500];
        (0u16..1500, len).prop_map(|(from, len)| from..(from + len).min(1500))
    };
    let of = || prop_oneof![Just(Of::Hash), Just(Of::Set)];
    prop_oneof![
        5 => (of(), range(), any::<bool>()).prop_map(|(of, range, long)| Act::Add(of, range, long)),
        5 => (of(), range()).prop_map(|(of, range)| Act::Remove(of, range)),
        3 => (range(), 1u64..40).prop_map(|(range, millis)| Act::Expire(range, millis)),
        2 => prop_oneof![1u16..5, 1u16..1500].prop_map(Act::Pop),
        1 => Just(Act::Copy),
        1 => Just(Act::Fail),
    ]
}

/// The expected state of the hash `h` and the set `s`.
#[derive(Default)]
struct Model {
    now_ms: u64,
    /// Values with their expiry.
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

impl Act {
    fn request(&self) -> Vec<Vec<u8>> {
        match self {
            Act::Add(Of::Hash, range, long) => {
                words(&["HSET", "h"], range.clone().flat_map(|number| [member(number), value(*long)]))
            }
            Act::Add(Of::Set, range, _) => words(&["SADD", "s"], range.clone().map(member)),
            Act::Remove(Of::Hash, range) => words(&["HDEL", "h"], range.clone().map(member)),
            Act::Remove(Of::Set, range) => words(&["SREM", "s"], range.clone().map(member)),
            Act::Expire(range, millis) => {
                let fields = range.clone().map(member);
                words(&["HPEXPIRE", "h", &millis.to_string(), "FIELDS", &range.len().to_string()], fields)
            }
            Act::Pop(count) => words(&["SPOP", "s", &count.to_string()], []),
            Act::Copy => words(&["SUNIONSTORE", "s", "s", "s"], []),
            Act::Fail => words(&["HINCRBY", "h", "m0", "9223372036854775807"], []),
        }
    }
}

impl Model {
    /// Advances the clock.
    fn pass(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
        self.hash.retain(|_, (_, expiry)| expiry.is_none_or(|expiry| expiry > now_ms));
    }

    /// Applies a change to the model, and returns the expected reply; `popped` is the actual reply of a pop.
    fn apply(&mut self, act: &Act, popped: &Reply) -> Reply {
        let changed = match act {
            Act::Add(Of::Hash, range, long) => {
                range.clone().filter(|&number| self.hash.insert(member(number), (value(*long), None)).is_none()).count()
            }
            Act::Add(Of::Set, range, _) => range.clone().filter(|&number| self.set.insert(member(number))).count(),
            Act::Remove(Of::Hash, range) => {
                range.clone().filter(|&number| self.hash.remove(&member(number)).is_some()).count()
            }
            Act::Remove(Of::Set, range) => range.clone().filter(|&number| self.set.remove(&member(number))).count(),
            Act::Expire(range, millis) => {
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
            Act::Pop(count) => {
                let Reply::Array(members) = popped else { panic!("SPOP replies members") };
                assert_eq!(members.len(), self.set.len().min(usize::from(*count)));
                let was_there = |reply: &Reply| matches!(reply, Reply::Bulk(member) if self.set.remove(member));
                assert!(members.iter().all(was_there), "{members:?}");
                return popped.clone();
            }
            Act::Copy => self.set.len(),
            Act::Fail => {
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
        for (tell, scan, expected) in [("HGETALL h", "HSCAN h", &pairs), ("SMEMBERS s", "SSCAN s", &members)] {
            let width = expected.first().map_or(1, Vec::len);
            assert_eq!(&chunks(client.reply(tell).into_array(), width), expected, "{tell}");
            let pages = client.scan(scan, "COUNT 100", |_, _| ());
            assert!(pages.iter().all(|page| page.len().is_multiple_of(width)), "{scan}");
            assert_eq!(&chunks(pages.concat(), width), expected, "{scan}");
        }
    }
}

/// Divides a list into groups and sorts them.
fn chunks(items: Vec<Reply>, width: usize) -> Vec<Vec<Vec<u8>>> {
    let items: Vec<_> = items.into_iter().map(Reply::into_bulk).collect();
    let mut groups: Vec<_> = items.chunks(width).map(<[_]>::to_vec).collect();
    groups.sort();
    groups
}

impl Client {
    /// Returns the header of the only key.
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
    fn hashes_and_sets_are_maps(batches in prop::collection::vec(prop::collection::vec(act(), 1..4), 1..12)) {
        let mut client = memory();
        let mut model = Model::default();
        for batch in &batches {
            model.pass(client.context.now_ms);
            let requests: Vec<_> = batch.iter().map(Act::request).collect();
            for (act, reply) in batch.iter().zip(client.batch(&requests)) {
                let reply = Reply::parse(&reply);
                prop_assert_eq!(model.apply(act, &reply), reply, "{:?}", act);
            }
            client.check();
            client.context = client.context.next();
            client.context.now_ms += 7;
            if batch.len() == 1 {
                client.remove_expired(50);
            }
        }
        model.pass(client.context.now_ms);
        model.compare(&mut client);
    }
}

/// Maintenance removes expired fields that no command reads, and their hash with the last one.
#[test]
fn due_fields_are_removed_in_slices() {
    let mut client = memory();
    client.databases.limits().set(crate::command::model::limits::Limit::HashFields, 64);
    client.batch(&[Act::Add(Of::Hash, 0..250, false).request(), Act::Expire(0..250, 10).request()]);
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

/// A hash whose fields have all expired is deleted as one range, for any number of fields.
#[test]
fn fields_that_are_all_due_cost_no_write_each() {
    let store = Arc::new(TestStore::default());
    let mut client = Client::new(store.clone());
    client.batch(&[Act::Add(Of::Hash, 0..1000, false).request(), Act::Expire(0..1000, 10).request()]);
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
    client.batch(&[Act::Add(Of::Set, 0..1500, false).request()]);
    let first = ids(&client).expect("split");
    client.batch(&[Act::Remove(Of::Set, 0..1400).request()]);
    assert_eq!(ids(&client), Some((first.0, 100)), "1,400 removed of 1,500 are not yet too many");
    client.batch(&[Act::Remove(Of::Set, 1400..1425).request()]);
    let second = ids(&client).expect("75 members are too many to be packed");
    assert_eq!(second.1, 75);
    assert_ne!(first.0, second.0);
    let (low, high) = element_range(0, first.0);
    assert!(
        client.databases.store().walk(&low, &high, false).expect("the in-memory store does not fail").key().is_none()
    );
    client.batch(&[Act::Add(Of::Set, 0..1425, false).request(), Act::Remove(Of::Set, 10..1500).request()]);
    assert_eq!(ids(&client), None, "ten members are packed");
    assert_eq!(client.run(&["SCARD", "s"]), ":10\n");
    client.check();
}

/// Draws 20 times as many members as there are. Each should occur about 20 times.
#[test]
#[ignore = "long: run with --ignored"]
fn member_sampling_is_uniform() {
    const MEMBERS: u16 = 600;
    let mut client = memory();
    client.batch(&[Act::Add(Of::Set, 0..MEMBERS, false).request()]);
    for request in
        ["SRANDMEMBER s", "SRANDMEMBER s -500", "SRANDMEMBER s 5", "SRANDMEMBER s 300", "SRANDMEMBER s -3000", "SPOP s"]
    {
        let mut times = BTreeMap::new();
        let mut drawn = 0;
        while drawn < 20 * usize::from(MEMBERS) {
            let members = match client.reply(request) {
                Reply::Array(members) => members,
                member => vec![member],
            };
            drawn += members.len();
            for member in members {
                *times.entry(member).or_insert(0) += 1;
            }
            client.context = client.context.next();
            if request == "SPOP s" && drawn.is_multiple_of(usize::from(MEMBERS) / 2) {
                client.batch(&[Act::Add(Of::Set, 0..MEMBERS, false).request()]);
            }
        }

        let least = times.values().min().expect("some");
        let most = times.values().max().expect("some");
        assert!(times.len() == usize::from(MEMBERS) && *least >= 3 && *most <= 50, "{request}: {least} to {most}");
    }
}

/// Counts gets, scans and writes of commands on a large hash and a large set.
#[test]
fn commands_cost_what_the_design_says() {
    let store = Arc::new(TestStore::default());
    let mut client = Client::new(store.clone());
    client.batch(&[Act::Add(Of::Hash, 0..1000, false).request(), Act::Add(Of::Set, 0..1000, false).request()]);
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
    assert!(walks < 20, "{walks} walks for 40 draws of 5 members");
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
