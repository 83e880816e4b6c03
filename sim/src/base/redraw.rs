//! Records or replaces the random numbers that a case generator draws.
//!
//! A generator must produce a valid case whatever numbers it draws. Replacing a few of them therefore yields a similar
//! case that still satisfies the checkers' assumptions, without any knowledge of the workload.
#![cfg_attr(not(feature = "cli"), allow(dead_code, reason = "only the command line builds cases from recipes"))]

use std::cell::RefCell;
use std::collections::BTreeMap;

/// A random number, which identifies the draw, and its position in its stream.
#[derive(Clone, Copy)]
pub(crate) struct Drawn {
    pub(crate) bits: u64,
    pub(crate) index: u64,
}

struct Interception {
    replacements: BTreeMap<u64, u64>,
    drawn: Vec<Drawn>,
}

thread_local! {
    static ACTIVE: RefCell<Option<Interception>> = const { RefCell::new(None) };
}

/// Runs `generate` with the numbers in `replacements` substituted. Returns its result and the original numbers.
pub(crate) fn intercept<T>(replacements: BTreeMap<u64, u64>, generate: impl FnOnce() -> T) -> (T, Vec<Drawn>) {
    ACTIVE.set(Some(Interception { replacements, drawn: Vec::new() }));
    let generated = generate();
    (generated, ACTIVE.take().expect("interceptions do not nest").drawn)
}

/// Runs `compute` with the original numbers. A generator must use this for anything that it caches.
pub(crate) fn suspend<T>(compute: impl FnOnce() -> T) -> T {
    let interception = ACTIVE.take();
    let computed = compute();
    ACTIVE.set(interception);
    computed
}

/// Returns `bits`, unless [`intercept`] is replacing this number.
pub(super) fn filter(bits: u64, index: u64) -> u64 {
    let replacement = ACTIVE.try_with(|active| {
        let mut active = active.borrow_mut();
        let interception = active.as_mut()?;
        interception.drawn.push(Drawn { bits, index });
        interception.replacements.get(&bits).copied()
    });
    if let Ok(Some(replacement)) = replacement { replacement } else { bits }
}
