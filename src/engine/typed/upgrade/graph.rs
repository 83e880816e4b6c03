//! [`StepGraph`]: the steps of all maps in an upgrade, as edges between definitions.
//!
//! A stored row enters at the definition that it has, follows *every* step that starts there, and ends at a declared
//! one. Splits, merges and skipped releases need no further rules. No step may start at a declared definition, so the
//! stored versions alone decide which steps run, and none can run again after the upgrade.

use super::{MapDeclaration, StepRef, StepTypes};
use crate::base::concat_map::ConcatMap;
use crate::base::sorted_map::SortedMap;
use crate::base::{Error, Result};
use crate::typed::MapMismatch;
use crate::typed::catalog::MapTypes;
use crate::typed::open::check_definition;

/// The name and version of a definition.
type Definition<'a> = (&'a str, u32);

/// Where a row goes from some definition.
pub(super) enum Route<'a> {
    /// Into the declared map at this position.
    Output(usize),
    /// Through each of these steps.
    Steps(Vec<(StepRef<'a>, Route<'a>)>),
}

impl<'a> Route<'a> {
    /// Returns the positions of the declared maps at which it ends.
    pub(super) fn targets(&self) -> Vec<usize> {
        match self {
            Route::Output(at) => vec![*at],
            Route::Steps(steps) => steps.iter().concat_map(|(_, rest)| rest.targets()).collect(),
        }
    }

    /// Returns the names of the maps that it leads through or to.
    pub(super) fn map_names(&self) -> Vec<&'a str> {
        let Route::Steps(steps) = self else { return Vec::new() };
        steps.iter().concat_map(|(step, rest)| rest.map_names().into_iter().chain([&*step.types.to.name])).collect()
    }

    pub(super) fn keeps_keys(&self) -> bool {
        match self {
            Route::Output(_) => true,
            Route::Steps(steps) => steps.iter().all(|(step, rest)| step.types.keeps_keys && rest.keeps_keys()),
        }
    }
}

pub(super) struct StepGraph<'a> {
    pub(super) declarations: &'a [MapDeclaration<'a>],
    /// The position of each declaration, by name.
    positions: SortedMap<&'a str, usize>,
    /// The steps by their start, each with the position of its declaration.
    steps: SortedMap<Definition<'a>, Vec<(usize, StepRef<'a>)>>,
}

fn definition(types: &MapTypes) -> Definition<'_> {
    (&types.name, types.version())
}

fn invalid_step((name, version): Definition<'_>, problem: &str) -> Error {
    Error::invalid_argument(format_args!("the step from version {version} of map {name:?} {problem}"))
}

impl<'a> StepGraph<'a> {
    /// Fails unless every step leads to its declared definition, through steps whose types fit together.
    pub(super) fn new(declarations: &'a [MapDeclaration<'a>]) -> Result<Self> {
        let mut graph = StepGraph { declarations, positions: SortedMap::new(), steps: SortedMap::new() };
        for (at, MapDeclaration { types, .. }) in declarations.iter().enumerate() {
            if graph.positions.insert(&types.name, at).is_some() {
                return Err(Error::invalid_argument(format_args!("map {:?} is declared twice", types.name)));
            }
        }

        let all_steps =
            || (0..).zip(declarations).concat_map(|(at, map)| map.steps.iter().map(move |step| (at, *step)));
        for (at, step) in all_steps() {
            graph.add(at, step)?;
        }
        let mut visited = SortedMap::new();
        for (_, step) in all_steps() {
            graph.check_no_cycle(definition(&step.types.from), &mut visited)?;
        }
        for (at, step) in all_steps() {
            graph.check_output(at, step.types)?;
        }
        Ok(graph)
    }

    fn add(&mut self, at: usize, step: StepRef<'a>) -> Result<()> {
        let (from, to) = (definition(&step.types.from), definition(&step.types.to));
        if from.1 == 0 {
            return Err(invalid_step(from, "can never run, because versions start at 1"));
        }
        if self.declared_at(from).is_some() {
            return Err(invalid_step(from, "starts at the declared version; raise that with `MapDef::version`"));
        }
        if self.steps_from(from).iter().any(|(_, other)| other.types.to.name == to.0) {
            let problem = format!(
                "to map {:?} is declared twice; each row goes through every step, so declare it on only one builder",
                to.0
            );
            return Err(invalid_step(from, &problem));
        }
        check_definition(&step.types.from)?;
        self.steps.entry(from).or_default().push((at, step));
        Ok(())
    }

    /// `visited` is false for the definitions on the current path.
    fn check_no_cycle(&self, from: Definition<'a>, visited: &mut SortedMap<Definition<'a>, bool>) -> Result<()> {
        match visited.get(&from) {
            Some(true) => return Ok(()),
            Some(false) => return Err(invalid_step(from, "leads back to that version")),
            None => visited.insert(from, false),
        };
        for (_, step) in self.steps_from(from) {
            self.check_no_cycle(definition(&step.types.to), visited)?;
        }
        visited.insert(from, true);
        Ok(())
    }

    /// Compares the output of a step of the declaration `at` with what the following steps or that map expect.
    fn check_output(&self, at: usize, step: &'a StepTypes) -> Result<()> {
        let to = definition(&step.to);
        // `from` has the declared name and codec, which a later step may have changed.
        let hint = "; before a change of name or codec, write `from` as `convert`";
        let hint = if step.keeps_keys && self.declarations[at].converts_rows() { hint } else { "" };
        if self.declared_at(to) != Some(at) && !self.steps_from(to).iter().any(|(owner, _)| *owner == at) {
            return Err(Error::invalid_argument(self.describe_missing_step(at, to) + hint));
        }

        let Some([_, output, declared]) = step.rust_types else { return Ok(()) };
        let misfit = |returned: &str, expected: &str, hint: &str| {
            let problem = format!("returns `{returned}`, but version {} has the type `{expected}`{hint}", to.1);
            Err(invalid_step(definition(&step.from), &problem))
        };
        for (reader, next) in self.readers(to) {
            let input = next.and_then(|next| next.rust_types).map_or(declared, |[input, ..]| input);
            if output.0 != input.0 {
                return misfit(output.1, input.1, "");
            }
            if step.to.values.codec != reader.values.codec {
                return misfit(&step.to.values.codec, &reader.values.codec, hint);
            }
        }

        let key_readers = if step.keeps_keys { Vec::new() } else { self.key_readers(to) };
        let other_keys = key_readers.into_iter().find(|reader| reader.keys != step.to.keys);
        other_keys.map_or(Ok(()), |reader| misfit(&step.to.keys, &reader.keys, ""))
    }

    fn declared_at(&self, (name, version): Definition<'a>) -> Option<usize> {
        self.position(name).filter(|at| self.declarations[*at].types.version() == version)
    }

    pub(super) fn position(&self, name: &'a str) -> Option<usize> {
        self.positions.get(&name).copied()
    }

    fn steps_from(&self, from: Definition<'a>) -> &[(usize, StepRef<'a>)] {
        self.steps.get(&from).map_or(&[], Vec::as_slice)
    }

    /// Returns the definitions that decode the values at `from`, each with its step unless it is a declared one.
    pub(super) fn readers(&self, from: Definition<'a>) -> Vec<(&'a MapTypes, Option<&'a StepTypes>)> {
        let declared = self.declared_at(from).map(|at| (self.declarations[at].types, None));
        self.steps_from(from).iter().map(|(_, step)| (&step.types.from, Some(step.types))).chain(declared).collect()
    }

    /// Returns the definitions that decode the keys at `from`.
    pub(super) fn key_readers(&self, from: Definition<'a>) -> Vec<&'a MapTypes> {
        let key_readers = |(reader, step): (&'a MapTypes, Option<&'a StepTypes>)| match step {
            Some(step) if step.keeps_keys => self.key_readers(definition(&step.to)),
            _ => vec![reader],
        };
        self.readers(from).into_iter().concat_map(key_readers).collect()
    }

    /// Returns the route of the rows that are stored at `from`, which must reach the declaration `at`.
    pub(super) fn route_to(&self, at: usize, from: Definition<'a>) -> Result<Route<'a>> {
        let route = self.route(from);
        if route.targets().contains(&at) {
            return Ok(route);
        }

        let MapDeclaration { types, steps, .. } = &self.declarations[at];
        let mut known = steps.iter().map(|step| &step.types.from).chain([*types]);
        let declared = known.rfind(|types| types.name == from.0).unwrap_or(types).version();
        Err(Error::mismatch(MapMismatch::Version { stored: from.1, declared }, self.describe_missing_step(at, from)))
    }

    /// Returns true if steps lead from `from` both to the declaration `at` and to another one.
    pub(super) fn splits(&self, at: usize, from: Definition<'a>) -> bool {
        let targets = self.route(from).targets();
        targets.contains(&at) && targets.iter().any(|target| *target != at)
    }

    fn route(&self, from: Definition<'a>) -> Route<'a> {
        let steps = self.steps_from(from).iter().map(|(_, step)| (*step, self.route(definition(&step.types.to))));
        self.declared_at(from).map_or_else(|| Route::Steps(steps.collect()), Route::Output)
    }

    fn describe_missing_step(&self, at: usize, (name, from): Definition<'_>) -> String {
        let (target, declared) = definition(self.declarations[at].types);
        let (goal, remedy) = if name == target {
            let newer = if from > declared { "run the newer program, or " } else { "" };
            let has_moved = !self.steps_from((target, from)).is_empty();
            let moved = if has_moved { ", or a `convert` that writes nothing if all its rows move" } else { "" };
            (format!("version {declared}"), format!("{newer}add one with `.from({from}, ..)`{moved}"))
        } else {
            (format!("map {target:?}"), "add one with `convert`, or declare both maps in one `upgrade`".into())
        };
        format!("map {name:?} cannot be migrated to {goal}, because there is no step from version {from}; {remedy}")
    }
}
