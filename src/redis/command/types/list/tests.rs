//! Tests lists against a model, with limits small enough to exercise every encoding, and counts store accesses per
//! command.

use super::check::check_with;
use super::format::ListLimits;
use super::handle::List;
use super::span::End;
use crate::command::db::{Ctx, StoredValue};
use crate::command::model::format::{Header, Kind, Zone, epoch_range};
use crate::command::store::Store;
use crate::command::testing::Counted;
use crate::command::{CommandFn, Outcome};
use crate::resp::Encoder;
use aidb_engine::base::test_scale::scaled;
use proptest::prelude::*;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::ops::ControlFlow;

const SMALL_LIMITS: ListLimits = ListLimits { items: 3, bytes: 30, stretch: 4, fraction: 1, singles: 2 };

#[derive(Clone, Debug)]
enum Step {
    Push(End, Vec<u8>),
    Pop(End, u8),
    Keep(u8, u8),
    Set(u8, u8),
    Insert(u8, End, u8),
    Remove(u8, End, u8),
}

thread_local! {
    /// The queued steps for `run`, and the reference model. They are thread-local because command handlers only take
    /// byte string arguments.
    static STATE: RefCell<(VecDeque<Step>, VecDeque<Vec<u8>>)> = const { RefCell::new((VecDeque::new(), VecDeque::new())) };
}

/// Maps `number` to a short, long or numeric element. Most results are equal, so that one removal leaves many holes.
fn item(number: u8) -> Vec<u8> {
    match number % 12 {
        0 => vec![b'x'; 40],
        1 => b"-70000".to_vec(),
        2 => b"two".to_vec(),
        _ => b"0".to_vec(),
    }
}

/// Applies a step to the list and the model. Indexes are taken modulo the length, and the second argument of `Keep`
/// counts from the tail.
fn apply_step(ctx: &mut Ctx<'_>, list: &mut List<'_>, model: &mut VecDeque<Vec<u8>>, step: &Step) -> Outcome {
    let len = model.len();
    let index = |number: u8| usize::from(number) % len;
    match step {
        Step::Push(end, numbers) => {
            let items: Vec<Vec<u8>> = numbers.iter().map(|number| item(*number)).collect();
            list.push(ctx, *end, &items.iter().map(Vec::as_slice).collect::<Vec<_>>())?;
            for item in items {
                if *end == End::Left { model.push_front(item) } else { model.push_back(item) }
            }
        }
        Step::Pop(end, count) => {
            let count = index(*count) + 1;
            let mut found = Vec::new();
            list.pop(ctx, *end, count as u64, &mut |item| found.push(item.to_vec()))?;
            let pop = |_| if *end == End::Left { model.pop_front() } else { model.pop_back() };
            assert_eq!(found, (0..count).filter_map(pop).collect::<Vec<_>>());
        }
        Step::Keep(from, to) => {
            let from = index(*from);
            let to = len - usize::from(*to).min(len - from);
            list.keep(ctx, from as u64, to as u64)?;
            *model = model.range(from..to).cloned().collect();
        }
        Step::Set(at, number) => {
            list.set(ctx, index(*at) as u64, &item(*number))?;
            model[index(*at)] = item(*number);
        }
        Step::Insert(at, side, number) => {
            list.insert(ctx, index(*at) as u64, *side, &item(*number))?;
            model.insert(index(*at) + usize::from(*side == End::Right), item(*number));
        }
        Step::Remove(number, from, count) => {
            let item = item(*number);
            let count = usize::from(*count % 40) + 1;
            let mut found: Vec<usize> = (0..len).filter(|at| model[*at] == item).collect();
            if *from == End::Right {
                found.reverse();
            }
            found.truncate(count);
            assert_eq!(list.remove(ctx, &item, *from, count as u64)?, found.len() as u64);
            found.sort_unstable();
            for at in found.iter().rev() {
                model.remove(*at);
            }
        }
    }
    Ok(())
}

/// Applies the next step from [`STATE`], then checks every read path against the model.
fn run(ctx: &mut Ctx<'_>, args: &[&[u8]], _: &mut Encoder) -> Outcome {
    STATE.with_borrow_mut(|(steps, model)| {
        let step = steps.pop_front().expect("set by the test");
        let mut list =
            List::open_with(ctx, args[1], SMALL_LIMITS)?.unwrap_or_else(|| List::new_with(args[1], SMALL_LIMITS));
        assert_eq!(list.len(), model.len() as u64);
        if model.is_empty() && !matches!(step, Step::Push(..)) {
            return Ok(());
        }

        apply_step(ctx, &mut list, model, &step)?;
        list.store(ctx)?;
        let Some(list) = List::open_with(ctx, args[1], SMALL_LIMITS)? else {
            assert!(model.is_empty());
            return Ok(());
        };
        for (at, item) in model.iter().enumerate() {
            list.range(ctx, at as u64, 1, End::Left, &mut |found| assert_eq!(found, item, "at {at}"))?;
            list.get(ctx, at as u64, &mut |found| assert_eq!(found, item, "at {at}"))?;
        }

        // These reads also populate the head and tail cache for later steps.
        let third = (list.len() / 3 + 1) as usize;
        for range in [0..third, model.len() - third..model.len(), third / 2..third] {
            let index = range.start as u64;
            let count = range.len() as u64;
            let mut found = Vec::new();
            list.range_again(ctx, index, count, &mut |item| found.push(item.to_vec()))?;
            assert_eq!(found, model.range(range).cloned().collect::<Vec<_>>());
        }

        for (from, start) in [(End::Left, 0), (End::Right, list.len() - 1)] {
            let mut found = Vec::new();
            list.walk(ctx, start, from, &mut |item| {
                found.push(item.to_vec());
                ControlFlow::Continue(())
            })?;
            if from == End::Right {
                found.reverse();
            }
            assert_eq!(*model, found);
        }
        Ok(())
    })
}

fn end() -> impl Strategy<Value = End> {
    prop_oneof![Just(End::Left), Just(End::Right)]
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        3 => (end(), prop::collection::vec(any::<u8>(), 1..8)).prop_map(|(end, items)| Step::Push(end, items)),
        2 => (end(), 0u8..4).prop_map(|(end, count)| Step::Pop(end, count)),
        1 => (0u8..9, 0u8..9).prop_map(|(from, to)| Step::Keep(from, to)),
        1 => any::<(u8, u8)>().prop_map(|(at, item)| Step::Set(at, item)),
        // Insert often at the same place, to use up the space between neighbours.
        6 => (0u8..9, end(), any::<u8>()).prop_map(|(at, side, item)| Step::Insert(at, side, item)),
        3 => (any::<u8>(), end(), any::<u8>()).prop_map(|(item, from, count)| Step::Remove(item, from, count)),
    ]
}

/// Checks the invariants of the one list in the store.
fn check(store: &dyn Store) {
    let (low, high) = epoch_range(Zone::Record, 0);
    let walk = store.walk(&low, &high, false).expect("the in-memory store cannot fail");
    if walk.key().is_some() {
        let record = walk.value().expect("the in-memory store cannot fail");
        let header = Header::decode(record).expect("a record");
        assert_eq!(header.kind, Kind::List);
        let mut violations = Vec::new();
        let payload = &record[header.payload_at..];
        let value = StoredValue { store, epoch: 0, header: &header, payload, companion: None };
        check_with(SMALL_LIMITS, &value, &mut |violation| violations.push(violation))
            .expect("the in-memory store cannot fail");
        assert_eq!(violations, Vec::<String>::new());
    } else {
        let (low, high) = epoch_range(Zone::Element, 0);
        assert!(
            store.walk(&low, &high, false).expect("the in-memory store cannot fail").key().is_none(),
            "found orphaned list elements"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: scaled(25, 200) as u32, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn lists_agree_with_a_deque(steps in prop::collection::vec(step(), 1..150)) {
        let mut client = Counted::new();
        STATE.with_borrow_mut(|(_, model)| model.clear());
        for steps in steps.chunks(3) {
            let steps = steps.iter().map(|step| {
                STATE.with_borrow_mut(|(next, _)| next.push_back(step.clone()));
                (run as CommandFn, vec![&b"LPUSH"[..], b"list", b""])
            });
            let (replies, _) = client.batch(&steps.collect::<Vec<_>>());
            prop_assert_eq!(replies, b"");
            check(&*client.store);
        }
    }
}

#[test]
fn commands_cost_what_they_return_or_change() {
    let mut client = Counted::new();
    let long = "x".repeat(50);
    client.cost(&format!("RPUSH q{}", format!(" {long}").repeat(2000)));
    for (request, expected) in [
        ("LPUSH q a", [1, 0, 0, 2]),
        ("RPUSH q a b", [1, 0, 0, 3]),
        ("LPOP q", [2, 0, 0, 2]),
        ("RPOP q", [2, 0, 0, 2]),
        ("LMOVE q q LEFT RIGHT", [2, 0, 0, 3]),
        ("LINDEX q 1000", [2, 0, 0, 0]),
        ("LLEN q", [1, 0, 0, 0]),
        ("LRANGE q 1000 1009", [1, 1, 9, 0]),
        ("LRANGE q -10 -1", [1, 1, 9, 0]),
        ("LPOP q 10", [1, 1, 9, 11]),
        ("LSET q 500 x", [1, 0, 0, 2]),
        ("LTRIM q 300 -301", [1, 0, 0, 3]),
    ] {
        assert_eq!(client.cost(request), expected, "{request}");
    }

    // Pops cost the same at both ends. A hole in the middle adds two stretch count reads.
    assert_eq!(client.cost("LSET q 700 hole"), [1, 0, 0, 2]);
    assert_eq!(client.cost("LREM q 1 hole"), [2, 1, 700, 3]);
    assert_eq!(client.cost("LPOP q"), [4, 0, 0, 2]);
    assert_eq!(client.cost("RPOP q"), [4, 0, 0, 2]);
    assert_eq!(client.cost("LTRIM q 0 199"), [2, 1, 0, 3]);
    while client.cost("LPOP q") == [2, 0, 0, 2] {}
    assert_eq!(client.cost("LLEN q"), [1, 0, 0, 0]);
    assert_eq!(client.databases.size(0), (0, 0));
}

/// A list is rewritten after most of its interior is removed, or after many insertions at one position.
#[test]
fn fragmented_lists_are_rewritten() {
    let mut client = Counted::new();
    client.words(&format!("RPUSH q first{} middle{} last", " x".repeat(500), " x".repeat(500)));
    assert_eq!(client.words("LREM q 600 x").0, ":600\r\n");
    client.check();
    assert_eq!(client.words("LINDEX q 101").1.walks, 2, "counts are walked, then a stretch");
    assert_eq!(client.words("LREM q -200 x").0, ":200\r\n");
    client.check();
    assert_eq!(client.words("LINDEX q 101").1.walks, 0, "positions are consecutive");
    client.words("LREM q 0 x");
    assert_eq!(client.words("LRANGE q 0 -1").1.gets, 1, "packed in the record");
    assert_eq!(client.words("LRANGE q 0 -1").0, "*3\r\n$5\r\nfirst\r\n$6\r\nmiddle\r\n$4\r\nlast\r\n");
    client.words(&format!("RPUSH q{}", " y".repeat(100)));
    let mut rewritten = 0;
    for round in 0..1000 {
        rewritten += u64::from(client.words("LINSERT q AFTER middle z").1.writes > 100);
        if (round + 1) % scaled(10, 1) == 0 {
            client.check();
        }
    }
    assert_eq!((rewritten, client.words("LLEN q").0), (1, ":1103\r\n".to_owned()));
}

#[test]
fn lookups_in_a_list_with_holes_do_not_read_all_counts() {
    let mut client = Counted::new();
    client.words(&format!("RPUSH q{}", format!("{} hole x", " x".repeat(198)).repeat(30)));
    client.words("LREM q 0 hole");
    for request in
        ["RPOP q", "LPOP q", "RPOP q 3", "LINDEX q -2", "LSET q -1 y", "LTRIM q 0 -3", "RPOPLPUSH q q", "LREM q -1 x"]
    {
        let [gets, _, steps, _] = client.cost(request);
        assert!(gets + steps <= 12, "{request}: {gets} gets, {steps} steps");
    }

    // The first lookup in the middle caches the counts, and later ones scan only their own stretch.
    assert_eq!(client.words("LINDEX q 3000").1.walks, 2);
    for change in ["RPOP q 300", "LPUSH q z", "LINSERT q AFTER z y", "LREM q 1 y", "LSET q 2500 y"] {
        client.words(change);
        assert_eq!(client.words("LINDEX q 3000").1.walks, 1, "after {change}");
    }
    client.check();
}
