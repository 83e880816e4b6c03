//! Tests bitmap commands on short and long strings against a bit vector, and their cost on long strings.

use crate::command::testing::Counted;
use aidb_engine::base::test_scale::scaled;
use proptest::prelude::*;

const LEN: usize = 20_000 * 8;

#[derive(Clone, Debug)]
enum Step {
    Set(usize, bool),
    Field(usize, u32, u64),
    Count(i64, i64),
    Find(bool, i64, Option<i64>),
}

fn step() -> impl Strategy<Value = Step> {
    let position = || prop_oneof![0usize..40, 4090 * 8..4102 * 8usize, 16_380 * 8..16_390 * 8usize, 0usize..LEN];
    let signed = move || {
        (position(), any::<bool>()).prop_map(|(at, from_end)| if from_end { -1 - at as i64 } else { at as i64 })
    };
    prop_oneof![
        4 => (position(), any::<bool>()).prop_map(|(at, on)| Step::Set(at, on)),
        2 => (position(), 1u32..64, any::<u64>()).prop_map(|(at, bits, value)| Step::Field(at, bits, value)),
        2 => (signed(), signed()).prop_map(|(from, to)| Step::Count(from, to)),
        2 => (any::<bool>(), signed(), prop::option::of(signed())).prop_map(|(on, from, to)| Step::Find(on, from, to)),
    ]
}

/// A reference bitmap, padded to a whole number of bytes.
#[derive(Default)]
struct Model(Vec<bool>);

impl Model {
    fn set(&mut self, at: usize, on: bool) -> bool {
        if at >= self.0.len() {
            self.0.resize((at / 8 + 1) * 8, false);
        }
        std::mem::replace(&mut self.0[at], on)
    }

    /// Lists the bits between two inclusive positions, which may count from the end.
    fn between(&self, from: i64, to: i64) -> impl Iterator<Item = (usize, bool)> {
        let len = self.0.len() as i64;
        let position = |at: i64| if at < 0 { (len + at).max(0) } else { at };
        let (from, to) = (position(from), position(to));
        self.0.iter().copied().enumerate().filter(move |(at, _)| (from..=to).contains(&(*at as i64)))
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: scaled(16, 64) as u32, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn bit_commands_match_model(steps in prop::collection::vec(step(), 1..30)) {
        let mut client = Counted::new();
        let mut model = Model::default();
        for step in steps {
            let (request, expected) = match step {
                Step::Set(at, on) => (format!("SETBIT k {at} {}", u8::from(on)), i64::from(model.set(at, on))),
                Step::Field(at, bits, value) => {
                    let value = value >> (64 - bits);
                    let mut old = 0;
                    for bit in (0..bits).rev() {
                        old = old << 1 | i64::from(model.set(at + (bits - 1 - bit) as usize, value >> bit & 1 == 1));
                    }
                    let (reply, _) = client.words(&format!("BITFIELD k SET u{bits} {at} {value}"));
                    prop_assert_eq!(reply, format!("*1\r\n:{old}\r\n"));
                    continue;
                }
                Step::Count(from, to) => {
                    let backward = from < 0 && to < from;
                    let count = model.between(from, to).filter(|(_, on)| *on && !backward).count();
                    (format!("BITCOUNT k {from} {to} BIT"), count as i64)
                }
                Step::Find(on, from, to) => {
                    let len = model.0.len() as i64 / 8;
                    let from = from / 8;
                    let to = to.map(|to| to / 8);
                    let position = |at: i64| if at < 0 { (len + at).max(0) } else { at };
                    let end = to.map_or(i64::MAX, |to| position(to) * 8 + 7);
                    let range: Vec<_> = model.between(position(from) * 8, end).collect();
                    let found = range.iter().find(|(_, bit)| *bit == on).map(|(at, _)| *at as i64);
                    let fallback = match (on, to) {
                        (false, None) if !range.is_empty() => model.0.len() as i64,
                        (false, _) if len == 0 => 0,
                        _ => -1,
                    };
                    let to = to.map_or(String::new(), |to| format!(" {to}"));
                    (format!("BITPOS k {} {from}{to}", u8::from(on)), found.unwrap_or(fallback))
                }
            };
            prop_assert_eq!(client.words(&request).0, format!(":{expected}\r\n"), "{}", request);
        }
        client.check();
    }
}

#[test]
fn bit_commands_touch_only_needed_chunks() {
    let mut client = Counted::new();
    client.run(&[b"SET", b"long", &vec![0; 2 << 20]]);
    for (request, bytes_max, steps_max) in [
        ("SETBIT long 800000 1", 4400, 0),
        ("GETBIT long 800000", 0, 0),
        ("BITFIELD long SET u16 800000 7 GET u8 5", 4400, 0),
        ("BITCOUNT long 100000 108191", 0, 3),
        ("BITPOS long 1 100000 108191", 0, 3),
        ("BITPOS long 0", 0, 1),
        ("SETBIT far 40000000 1", 4400, 0),
        ("BITCOUNT far", 0, 1),
        ("BITPOS far 1", 0, 1),
    ] {
        let (_, cost) = client.words(request);
        assert!(cost.bytes <= bytes_max && cost.gets <= 5 && cost.steps <= steps_max, "{request}: {cost:?}");
    }
    assert_eq!(client.words("BITPOS far 1").0, ":40000000\r\n");
    client.check();
}
