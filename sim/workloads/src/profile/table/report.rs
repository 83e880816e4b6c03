//! Lists the pairs and triples that a range of seeds lacks, without running them.
//!
//! Only mixed seeds count. An option, fault or setting counts only if the generated case really has it, which catches
//! a generator that ignores or overrides a row.

use super::{Row, Table, distinct_values};
use serde_json::Value;
use std::ops::Range;

/// The seeds in which each value of each row occurs.
pub(crate) struct Occurrences(Vec<Occurrence>);

struct Occurrence {
    row: usize,
    value: u64,
    label: String,
    seed_bits: Vec<u128>,
}

impl Occurrences {
    /// Looks for the values of `table` in `seeds`. `case_of` returns the case of a seed, as its file would store it.
    pub(crate) fn of(table: &Table, seeds: Range<u64>, case_of: impl Fn(u64) -> Value) -> Occurrences {
        let rows = (table.rows)();
        let seeds: Vec<u64> = seeds.filter(|seed| (table.is_mixed)(*seed)).collect();
        let mut all = Vec::new();
        for (row, value) in distinct_values(&rows) {
            let label = format!("{}={value}", rows[row].0);
            all.push(Occurrence { row, value, label, seed_bits: vec![0; seeds.len().div_ceil(128)] });
        }

        for (at, seed) in seeds.into_iter().enumerate() {
            let values = table.combination(seed).values;
            let case = case_of(seed);
            for Occurrence { row, value, seed_bits, .. } in &mut all {
                if values[*row] == *value && agrees(&case, rows[*row], *value) {
                    seed_bits[at / 128] |= 1 << (at % 128);
                }
            }
        }
        Occurrences(all)
    }

    /// Calls `visit` for each combination of `size` values, with their labels and whether it occurred.
    pub(crate) fn visit(&self, size: usize, visit: &mut dyn FnMut(&[&str], bool)) {
        extend(&self.0, size, &vec![u128::MAX; self.0[0].seed_bits.len()], &mut Vec::new(), visit);
    }
}

fn extend<'a>(
    rest: &'a [Occurrence],
    size: usize,
    seed_bits: &[u128],
    labels: &mut Vec<&'a str>,
    visit: &mut dyn FnMut(&[&str], bool),
) {
    for next in rest {
        labels.push(&next.label);
        let mut shared = seed_bits.iter().zip(&next.seed_bits).map(|(a, b)| a & b);
        if labels.len() == size {
            visit(labels, shared.any(|bits| bits != 0));
        } else {
            let later_rows = &rest[rest.partition_point(|other| other.row <= next.row)..];
            extend(later_rows, size, &shared.collect::<Vec<_>>(), labels, visit);
        }
        labels.pop();
    }
}

/// Returns false if `case` has a field or setting with the row's name that contradicts `value`.
fn agrees(case: &Value, (name, values): Row, value: u64) -> bool {
    let workload = &case["workload"];
    if let Some(flags) = workload["flags"].as_array()
        && value != 0
        && name.contains('-')
    {
        return flags.iter().any(|flag| flag.to_string().contains(name));
    }

    let is_switch = values.last() == Some(&1);
    match workload["options"].get(name).or(case["world"]["faults"].get(name)) {
        Some(Value::Bool(found)) => *found == (value != 0),
        Some(found @ Value::Number(_)) if is_switch => (*found != 0) == (value != 0),
        Some(found @ Value::Number(_)) => *found == value,
        _ => true,
    }
}
