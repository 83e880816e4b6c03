//! Tests the built-in merge operators, and one that cannot combine operands, against a model.
//!
//! **Invariant:** a key reads as its operands folded in order, wherever flushes and compactions have split them. A sum
//! that overflows is unreadable only until later operands bring it back into range.

use super::{pick, with_many_options};
use aidb::lsm::merge::{AddI64, Max, Min};
use aidb::{DB, ErrorKind, KeyspaceOptions, MergeOperator, Options, Readable, Result};
use aidb_env::Env;
use aidb_sim::Simulated;
use std::sync::Arc;

const KEYSPACE: &str = "merged";
const STEPS: u32 = 16;

/// Each key's value, which may be too large to store.
type Numbers = [Option<i128>; 3];
type Fold = fn(i128, i128) -> i128;

/// Keeps the oldest value, so that the order of operands matters.
struct KeepFirst;

impl MergeOperator for KeepFirst {
    fn name(&self) -> &'static str {
        "keep first"
    }

    fn full(&self, _key: &[u8], base: Option<&[u8]>, operands: &[&[u8]]) -> Option<Vec<u8>> {
        Some(base.unwrap_or(operands[0]).to_vec())
    }
}

fn encode(number: i128) -> Option<[u8; 8]> {
    i64::try_from(number).ok().map(i64::to_le_bytes)
}

#[test]
fn a_key_reads_as_its_operands_folded_in_order() {
    with_many_options(run);
}

fn run(env: &Env, options: Options) -> Result<()> {
    let (operator, fold): (Arc<dyn MergeOperator>, Fold) = match env.below(5) {
        0 => (Arc::new(Max), |a, b| std::cmp::max_by_key(a, b, |number| encode(*number))),
        1 => (Arc::new(Min), |a, b| std::cmp::min_by_key(a, b, |number| encode(*number))),
        2 => (Arc::new(KeepFirst), |a, _| a),
        _ => (Arc::new(AddI64), |a, b| a + b),
    };
    let declared = KeyspaceOptions { merge_operator: Some(operator), ..KeyspaceOptions::default() };
    let builder = || DB::builder("/merges").options(options.clone()).keyspace(KEYSPACE, declared.clone());

    let mut numbers = Numbers::default();
    for _ in 0..2 {
        let engine = builder().open_in(env.clone())?;
        let keyspace = engine.find_keyspace(KEYSPACE).expect("the builder has created it");
        let (snapshot, numbers_at_snapshot) = (engine.snapshot().of(&keyspace)?, numbers);

        for _ in 0..STEPS {
            let key = env.below(numbers.len() as u64) as u8;
            let operand = pick(env, &[i64::MIN, -1, 1, 256, i64::MAX]);
            let number = &mut numbers[usize::from(key)];
            match env.below(12) {
                0 | 1 => keyspace.flush()?,
                2 => keyspace.force_compaction()?,
                3 => {
                    keyspace.delete([key])?;
                    *number = None;
                }
                4 => {
                    keyspace.put([key], operand.to_le_bytes())?;
                    *number = Some(operand.into());
                }
                _ => {
                    keyspace.merge([key], operand.to_le_bytes())?;
                    *number = Some(number.map_or(operand.into(), |old| fold(old, operand.into())));
                }
            }
            check(&keyspace, numbers)?;
        }
        check(&snapshot, numbers_at_snapshot)?;
        engine.close()?;
    }
    Ok(())
}

fn check(view: &impl Readable, numbers: Numbers) -> Result<()> {
    for (key, number) in (0u8..).zip(numbers) {
        match (view.get([key]), number.map(encode)) {
            (Err(error), Some(None)) if *error.kind() != ErrorKind::Io && !error.is_corruption() => {}
            (found, expected) => {
                let expected = expected.map(|bytes| bytes.map(Vec::from));
                assert_eq!(found?.map(|value| Some(value.to_vec())), expected);
            }
        }
    }

    // Listing keys does not merge, so it works during an overflow too.
    let keys: Vec<_> = view.iter().keys().collect::<Result<_>>()?;
    assert_eq!(keys.len(), numbers.iter().flatten().count());
    Ok(())
}
