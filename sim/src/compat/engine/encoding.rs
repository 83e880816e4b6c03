//! Stores an [`EngineWorkload`] in the released [`Workload`], which has no fields for most of its choices.
//!
//! The millions digit of a step's ID is a [`Tag`]. IDs survive shrinking, and cases that predate a tag never use its
//! range. A choice for the whole run is stored as one extra step with its tag, so the shrinker turns the choice off by
//! removing that step. A decoded step keeps its whole ID, because the values that it writes depend on it.
//!
//! The disk limit is stored as one particular memtable size.

use super::case::{Op, Step, Workload};
use crate::base::chooser::Salted;
use crate::check::value::StepId;
use crate::profile::engine::generate::scatter;
use crate::profile::engine::workload::{Api, EngineOp, EngineWorkload, MapCodec, MapOptions};
use crate::profile::steps;
use std::collections::BTreeMap;

const IDS_PER_TAG: StepId = 1_000_000;
const LIMITED_MEMTABLE_BYTES: usize = 32 << 10;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Tag {
    Api(Api),
    PrefixFilters,
    Accessors,
    Map(MapCodec),
    Evolution,
}

/// The tag of each digit. Append only, because case files depend on the order.
const TAGS: [Tag; 9] = [
    Tag::Api(Api::Blocking),
    Tag::PrefixFilters,
    Tag::Api(Api::Async),
    Tag::Api(Api::Cancelled),
    Tag::Accessors,
    Tag::Map(MapCodec::Plain),
    Tag::Map(MapCodec::Json),
    Tag::Map(MapCodec::Postcard),
    Tag::Evolution,
];

impl Tag {
    fn of(id: StepId) -> Tag {
        TAGS.get((id / IDS_PER_TAG) as usize).copied().unwrap_or(TAGS[0])
    }

    fn add_to(self, id: StepId) -> StepId {
        assert!(id < IDS_PER_TAG, "step {id} already has a tag");
        let digit = TAGS.iter().position(|tag| *tag == self).expect("each tag has a digit");
        digit as StepId * IDS_PER_TAG + id
    }
}

/// Encodes a generated workload. The `seed` places the extra steps.
pub(super) fn encode(mut workload: EngineWorkload, seed: u64) -> Workload {
    let is_limited = workload.options.memtable_bytes == LIMITED_MEMTABLE_BYTES;
    assert_eq!(workload.has_disk_limit, is_limited, "the memtable size must imply the disk limit");

    let mut extra_steps = BTreeMap::new();
    for tag in run_tags(&workload) {
        let id = scatter(&mut workload, &mut Salted::new(seed), [Op::Verify]);
        extra_steps.insert(id, tag);
    }

    let step = |step| match step {
        steps::Step::Client { id, client, op } => {
            let tag = extra_steps.get(&id).copied().unwrap_or_else(|| step_tag(&op));
            Step::Client { id: tag.add_to(id), client, op: op.call }
        }
        steps::Step::Reopen(end) => Step::Reopen(end),
    };
    let EngineWorkload { options, key_shape, keys, steps, has_disk_limit: _, checks_accessors: _, map: _ } = workload;
    Workload { options, key_shape, keys, steps: steps.into_iter().map(step).collect() }
}

/// Returns the tags of the choices for the whole run.
fn run_tags(workload: &EngineWorkload) -> Vec<Tag> {
    let mut tags = Vec::new();
    if workload.checks_accessors {
        tags.push(Tag::Accessors);
    }
    if let Some(MapOptions { codec, evolves }) = workload.map {
        tags.push(Tag::Map(codec));
        tags.extend(evolves.then_some(Tag::Evolution));
    }
    tags
}

fn step_tag(op: &EngineOp) -> Tag {
    if !op.needs_prefix_filters {
        return Tag::Api(op.api);
    }
    assert_eq!(op.api, Api::Blocking, "a step has only one tag");
    Tag::PrefixFilters
}

pub(super) fn decode(workload: &Workload) -> EngineWorkload {
    let has = |tag| workload.steps.iter().any(|step| matches!(step, Step::Client { id, .. } if Tag::of(*id) == tag));
    let codec = [MapCodec::Plain, MapCodec::Json, MapCodec::Postcard].into_iter().find(|codec| has(Tag::Map(*codec)));

    let step = |step| match step {
        Step::Client { id, client, op: call } => {
            let api = if let Tag::Api(api) = Tag::of(id) { api } else { Api::Blocking };
            let needs_prefix_filters = Tag::of(id) == Tag::PrefixFilters;
            steps::Step::Client { id, client, op: EngineOp { call, api, needs_prefix_filters } }
        }
        Step::Reopen(end) => steps::Step::Reopen(end),
    };

    EngineWorkload {
        options: workload.options.clone(),
        key_shape: workload.key_shape,
        keys: workload.keys,
        steps: workload.steps.iter().cloned().map(step).collect(),
        has_disk_limit: workload.options.memtable_bytes == LIMITED_MEMTABLE_BYTES,
        checks_accessors: has(Tag::Accessors),
        map: codec.map(|codec| MapOptions { codec, evolves: has(Tag::Evolution) }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::profile::engine::generate;
    use std::collections::BTreeSet;

    fn client_ops(workload: &EngineWorkload) -> Vec<(StepId, &Op, Api, bool)> {
        let steps = workload.steps.iter().filter_map(|step| match step {
            steps::Step::Client { id, op, .. } => Some((id % IDS_PER_TAG, &op.call, op.api, op.needs_prefix_filters)),
            steps::Step::Reopen(_) => None,
        });
        steps.collect()
    }

    #[test]
    fn every_choice_survives_a_case() {
        let mut digits = BTreeSet::new();
        for seed in 0..100 {
            let (_, generated) = generate(seed, &BTreeSet::new());
            let encoded = encode(generated.clone(), seed);
            let decoded = decode(&encoded);

            let choices = |it: &EngineWorkload| (it.has_disk_limit, it.checks_accessors, it.map);
            assert_eq!(choices(&decoded), choices(&generated), "seed {seed}");

            let expected = client_ops(&generated);
            let mut found = client_ops(&decoded);
            found.retain(|(id, ..)| expected.iter().any(|(known, ..)| known == id));
            assert_eq!(found, expected, "seed {seed}");

            for step in &encoded.steps {
                if let Step::Client { id, .. } = step {
                    digits.insert(id / IDS_PER_TAG);
                }
            }
        }
        assert_eq!(digits.len(), TAGS.len(), "the seeds use only the tags {digits:?}");
    }
}
