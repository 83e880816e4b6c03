//! Generates the shop's history: each [`Release`] changes a few maps of the one before, and keeps all earlier steps.

use super::model::Rule;
use aidb_sim::base::chooser::Salted;
use std::collections::BTreeSet;

const FIRST_MAPS: usize = 3;
const MAPS_MAX: usize = 5;
/// The serial number of a map is the lower part of its name. The random upper part decides how the names sort.
const SERIALS_MAX: u32 = 100_000;

/// One version of one map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Definition {
    pub(super) name: u32,
    pub(super) version: u32,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    pub(super) from: Definition,
    /// Whether it empties `from`, which then has another name than the result.
    pub(super) moves: bool,
    pub(super) rule: Rule,
}

/// All steps that end at one definition, in the order of their starts.
#[derive(Clone, Debug)]
pub(super) struct Conversion {
    pub(super) to: Definition,
    pub(super) steps: Vec<Step>,
}

impl Conversion {
    pub(super) fn has_duplicates(&self) -> bool {
        self.steps.len() > 1 || matches!(self.steps[0].rule, Rule::Halve | Rule::FanOut)
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Indexes {
    pub(super) has_tags: bool,
    /// The version of an unverified index, or 0 if there is none.
    pub(super) padding_version: u32,
}

#[derive(Clone, Debug)]
pub(super) struct DeclaredMap {
    pub(super) definition: Definition,
    /// Those that lead to it, under any of its names.
    pub(super) conversions: Vec<Conversion>,
    pub(super) indexes: Option<Indexes>,
}

impl DeclaredMap {
    /// Returns its definition, and all those that it has had or taken the place of.
    fn lineage(&self) -> impl Iterator<Item = Definition> {
        let replaced = |conversion: &Conversion| {
            let steps = conversion.steps.iter().filter(|step| step.moves || step.from.name == conversion.to.name);
            Vec::from_iter(steps.map(|step| step.from))
        };
        self.conversions.iter().flat_map(replaced).chain([self.definition])
    }
}

/// Release 0 is the empty database.
#[derive(Clone, Debug, Default)]
pub(super) struct Release {
    pub(super) number: u32,
    pub(super) maps: Vec<DeclaredMap>,
    /// Those that are new in this release. Each reads only the results of earlier ones.
    pub(super) conversions: Vec<Conversion>,
    /// All names of the maps that it or an earlier release has dropped.
    pub(super) dropped: BTreeSet<u32>,
    names_used: u32,
    /// The definitions that the steps of other maps read or take rows from. Their maps cannot be dropped.
    needed: Vec<Definition>,
}

#[derive(Clone, Copy)]
enum MapChange {
    Convert,
    Reindex,
    Rename,
    Create,
    Fill,
    Split,
    Merge,
    Drop,
}

impl Release {
    pub(super) fn next(&self, seed: u64) -> Release {
        let mut generator = Generator {
            random: Salted::new(aidb_sim::roll(seed, "the shop's history", self.number.into())),
            unchanged: self.maps.clone(),
            previous: Vec::from_iter(self.maps.iter().map(|map| map.definition)),
            new: Release { number: self.number + 1, maps: Vec::new(), conversions: Vec::new(), ..self.clone() },
        };
        if self.number == 0 {
            generator.new.maps = (0..FIRST_MAPS).map(|_| generator.new_map()).collect();
        }
        for _ in 0..=generator.random.below(3) {
            generator.change_a_map();
        }

        generator.new.maps.append(&mut generator.unchanged);
        generator.new
    }
}

struct Generator {
    random: Salted,
    /// The maps that no change has involved so far.
    unchanged: Vec<DeclaredMap>,
    previous: Vec<Definition>,
    new: Release,
}

impl Generator {
    fn change_a_map(&mut self) {
        let count = self.unchanged.len() + self.new.maps.len();
        let (grows, shrinks) = (u64::from(count < MAPS_MAX), u64::from(count > 2));
        let Some(map) = self.take_map() else { return };
        let is_needed = map.lineage().any(|definition| self.new.needed.contains(&definition));
        let change = self.random.choose(&[
            (MapChange::Convert, 6),
            (MapChange::Reindex, 2),
            (MapChange::Rename, 2),
            (MapChange::Create, grows),
            (MapChange::Fill, 2 * grows),
            (MapChange::Split, 2 * grows),
            (MapChange::Merge, 3 * shrinks),
            (MapChange::Drop, 3 * shrinks * u64::from(!is_needed)),
        ]);

        match change {
            MapChange::Convert | MapChange::Rename => {
                let rule = self.rule();
                self.convert(vec![(map, rule)], matches!(change, MapChange::Rename));
            }
            MapChange::Reindex => {
                let indexes = self.indexes();
                self.new.maps.push(DeclaredMap { indexes, ..map });
            }
            MapChange::Create => {
                let created = self.new_map();
                self.new.maps.extend([map, created]);
            }
            MapChange::Fill => {
                let step = Step { from: map.definition, moves: false, rule: self.rule() };
                self.new.maps.push(map);
                self.branch(step);
            }
            MapChange::Split => {
                let (from, moves) = (map.definition, self.random.one_in(2));
                self.convert(vec![(map, Rule::Select { is_odd: false })], moves);
                self.branch(Step { from, moves, rule: Rule::Select { is_odd: true } });
            }
            MapChange::Merge => {
                let maps = Vec::from_iter([map].into_iter().chain(self.take_map()));
                let sources = maps.into_iter().map(|map| (map, self.rule())).collect();
                let renames = self.random.one_in(2);
                self.convert(sources, renames);
            }
            MapChange::Drop => {
                self.new.dropped.extend(map.lineage().map(|definition| definition.name));
                self.previous.retain(|definition| *definition != map.definition);
            }
        }
    }

    fn take_map(&mut self) -> Option<DeclaredMap> {
        let count = self.unchanged.len() as u64;
        (count > 0).then(|| self.unchanged.swap_remove(self.random.below(count) as usize))
    }

    fn new_map(&mut self) -> DeclaredMap {
        self.new.names_used += 1;
        let definition =
            Definition { name: self.random.below(10) as u32 * SERIALS_MAX + self.new.names_used, version: 1 };
        DeclaredMap { definition, conversions: Vec::new(), indexes: self.indexes() }
    }

    fn indexes(&mut self) -> Option<Indexes> {
        let indexes = Indexes { has_tags: !self.random.one_in(4), padding_version: self.random.below(3) as u32 };
        (!self.random.one_in(3)).then_some(indexes)
    }

    /// Replaces the `sources` with one map, which is the next version of the first unless it `renames` that.
    fn convert(&mut self, sources: Vec<(DeclaredMap, Rule)>, renames: bool) {
        let mut target = self.new_map();
        if !renames {
            let first = &sources[0].0;
            target.definition = Definition { version: first.definition.version + 1, ..first.definition };
            target.indexes = first.indexes;
        }

        let mut steps = Vec::new();
        for (source, rule) in sources {
            let from = source.definition;
            steps.push(Step { from, moves: from.name != target.definition.name, rule });
            target.conversions.extend(source.conversions);
        }
        steps.sort_by_key(|step| step.from);
        self.add(target, steps);
    }

    /// Adds a map that gets rows from one that another map continues.
    fn branch(&mut self, step: Step) {
        self.new.needed.push(step.from);
        let target = self.new_map();
        self.add(target, vec![step]);
    }

    fn add(&mut self, mut target: DeclaredMap, steps: Vec<Step>) {
        let conversion = Conversion { to: target.definition, steps };
        self.new.conversions.push(conversion.clone());
        target.conversions.push(conversion);
        self.new.maps.push(target);
    }

    fn rule(&mut self) -> Rule {
        if self.random.one_in(3) {
            return Rule::Read(self.definition_to_read());
        }
        self.random.pick(&[Rule::Reprice, Rule::Randomize, Rule::Randomize, Rule::Permute, Rule::Halve, Rule::FanOut])
    }

    /// Picks the result of an earlier conversion in this release, or a map as the previous release has left it.
    fn definition_to_read(&mut self) -> Definition {
        let results = Vec::from_iter(self.new.conversions.iter().map(|conversion| conversion.to));
        let reads_result = !results.is_empty() && !self.random.one_in(3);
        let definition = self.random.pick(if reads_result { &results } else { &self.previous });
        self.new.needed.push(definition);
        definition
    }
}
