//! Tests the history checker on handwritten histories, and against a search that tries every order.

use super::*;
use crate::base::chooser::Salted;

/// Two counters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Counters([u64; 2]);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Op {
    Get(usize),
    Set(usize, u64),
    Add(usize, u64),
}

impl Model for Counters {
    type Op = Op;
    type Reply = u64;

    fn apply(&mut self, op: &Op) -> u64 {
        match *op {
            Op::Get(_) => {}
            Op::Set(key, value) => self.0[key] = value,
            Op::Add(key, value) => self.0[key] += value,
        }
        self.0[Counters::partition(op) as usize]
    }

    fn partition(&(Op::Get(key) | Op::Set(key, _) | Op::Add(key, _)): &Op) -> u64 {
        key as u64
    }

    fn is_read_only(op: &Op) -> bool {
        matches!(op, Op::Get(_))
    }
}

fn check(history: &History<Counters>) -> Result<(), HistoryError> {
    history.check(&Counters::default())
}

#[test]
fn a_report_shows_only_the_operations_near_the_conflict() {
    let history = History::new();
    for value in 1..=50 {
        history.call(Op::Set(0, value)).reply(value);
        history.call(Op::Add(1, 1)).reply(value);
    }
    drop(history.call(Op::Add(0, 7)));
    history.call(Op::Get(0)).reply(49);
    history.call(Op::Get(0)).reply(50);

    let expected = "the history is not linearizable
  the longest order that fits ends with these changes:
    call 94: Set(0, 48) returned 48
    call 96: Set(0, 49) returned 49
    call 98: Set(0, 50) returned 50
  in the state Counters([50, 0]), none of these can come next:
    call 101: Get(0) returned 49, but the model returns 50
  nor does it help if calls without a reply (1 in all) take effect:
    call 100: Add(0, 7) got no reply";
    let error = check(&history).unwrap_err();
    assert_eq!((error.to_string().as_str(), error.is_inconclusive()), (expected, false));
}

#[test]
fn a_call_without_a_reply_may_take_effect_late_but_a_rejected_one_never() {
    for is_rejected in [false, true] {
        let history = History::new();
        let call = history.call(Op::Add(0, 1));
        if is_rejected {
            call.rejected();
        }
        history.call(Op::Get(0)).reply(0);
        check(&history).unwrap();
        history.call(Op::Get(0)).reply(1);
        assert_eq!(check(&history).is_err(), is_rejected);
    }
}

#[test]
fn a_search_that_gives_up_does_not_pass() {
    let history = History::new();
    for bit in 1..18 {
        drop(history.call(Op::Add(0, 1 << bit)));
    }
    history.call(Op::Get(0)).reply(1);
    assert!(check(&history).unwrap_err().is_inconclusive());
}

/// Tries every order of the `remaining` records.
fn has_order(state: &Counters, remaining: &[&Record<Counters>]) -> bool {
    let Some(until) = remaining.iter().filter_map(|record| Some(record.reply?.0)).min() else { return true };
    (0..remaining.len()).any(|at| {
        let mut state = state.clone();
        let reply = state.apply(&remaining[at].op);
        remaining[at].called < until
            && remaining[at].reply.is_none_or(|(_, reported)| reported == reply)
            && has_order(&state, &[&remaining[..at], &remaining[at + 1..]].concat())
    })
}

#[test]
fn verdicts_match_those_of_trying_every_order() {
    let mut verdicts = [0; 2];
    for seed in 0..3000 {
        let mut random = Salted::new(seed);
        let history = History::<Counters>::new();
        let mut pending = Vec::new();
        for _ in 0..6 {
            let (key, value) = (random.below(2) as usize, random.below(3));
            pending.push(history.call(random.pick(&[Op::Get(key), Op::Set(key, value), Op::Add(key, 1)])));
            if random.one_in(2) {
                pending.swap_remove(random.below(pending.len() as u64) as usize).reply(random.below(3));
            }
        }

        let expected = has_order(&Counters::default(), &Vec::from_iter(&history.lock().records));
        assert_eq!(check(&history).is_ok(), expected, "seed {seed}");
        verdicts[usize::from(expected)] += 1;
    }
    assert!(verdicts.iter().all(|count| *count > 300), "{verdicts:?}");
}
