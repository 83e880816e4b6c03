//! [`StepGraph`]: the steps of all maps in an upgrade, as edges between definitions.
//!
//! The rows at a definition are those that are stored there, or else what the steps that end there make of the rows at
//! their starts. Splits, merges and skipped releases need no further rules, and the order of the declarations plays no
//! part. Only a copy may start at a declared definition, so no other step can run again after the upgrade.

use super::steps::{RowMerge, Step, StepKind};
use crate::base::concat_map::ConcatMap;
use crate::base::sort::SharedSort;
use crate::base::sorted_map::SortedMap;
use crate::base::{Error, ErrorKind, Result};
use crate::typed::catalog::MapTypes;
use crate::typed::open::MapRequest;

/// The name and version of a definition.
pub(super) type MapVersion<'a> = (&'a str, u32);

/// A step, with the position of the declaration that has it.
#[derive(Clone, Copy)]
pub(super) struct Edge<'a> {
    pub(super) owner: usize,
    pub(super) step: &'a Step<'a>,
}

impl<'a> Edge<'a> {
    pub(super) fn from(self) -> MapVersion<'a> {
        node(&self.step.from)
    }

    pub(super) fn to(self) -> MapVersion<'a> {
        node(&self.step.to)
    }

    /// Returns true if it writes to another map, and leaves its source alone.
    pub(super) fn is_copy(self) -> bool {
        self.step.kind == StepKind::Convert && self.from().0 != self.to().0
    }

    pub(super) fn is_move(self) -> bool {
        self.step.kind == StepKind::Move
    }
}

pub(super) struct StepGraph<'a> {
    pub(super) declarations: &'a [MapRequest<'a>],
    /// The position of each declaration, by name.
    positions: SortedMap<&'a str, usize>,
    /// Sorted by their starts.
    pub(super) edges: Vec<Edge<'a>>,
}

pub(super) fn node(types: &MapTypes) -> MapVersion<'_> {
    (&types.name, types.version())
}

fn invalid_step((name, version): MapVersion<'_>, problem: &str) -> Error {
    Error::invalid_argument(format_args!("the step from version {version} of map {name:?} {problem}"))
}

impl<'a> StepGraph<'a> {
    /// Fails unless every step leads to a declared definition, through steps whose types fit together.
    pub(super) fn new(declarations: &'a [MapRequest<'a>]) -> Result<Self> {
        let mut graph = StepGraph { declarations, positions: SortedMap::new(), edges: Vec::new() };
        for (owner, MapRequest { types, steps, .. }) in declarations.iter().enumerate() {
            if graph.positions.insert(&types.name, owner).is_some() {
                return Err(Error::invalid_argument(format_args!("map {:?} is declared twice", types.name)));
            }
            graph.edges.extend(steps.iter().map(|step| Edge { owner, step }));
        }
        graph.edges.order_by_key(|edge| (edge.from(), edge.to()));

        for edge in &graph.edges {
            graph.check_start(*edge)?;
        }
        let mut visited = SortedMap::new();
        for edge in &graph.edges {
            graph.check_no_cycle(edge.from(), &mut visited)?;
        }
        for edge in &graph.edges {
            graph.check_not_repeated(*edge)?;
            graph.check_output(*edge)?;
        }
        for merge in graph.merges() {
            graph.check_merge(merge)?;
        }
        Ok(graph)
    }

    fn check_start(&self, edge: Edge<'a>) -> Result<()> {
        let (from, to) = (edge.from(), edge.to());
        let problem = if from.1 == 0 {
            "can never run, because versions start at 1"
        } else if edge.is_move() && from.0 == to.0 {
            "moves its rows to the same map; use `convert`"
        } else if self.declared_at(from).is_some() && !edge.is_copy() {
            "starts at the declared version; raise that with `MapDef::version`"
        } else {
            return edge.step.from.validate();
        };
        Err(invalid_step(from, problem))
    }

    /// A map may first fill another, and in a later release be merged into it.
    fn check_not_repeated(&self, edge: Edge<'a>) -> Result<()> {
        let to = edge.to();
        let is_same_map = |other: MapVersion<'a>| other.0 == to.0 && !self.are_separate_uses(other, to);
        let is_repeated =
            |other: &&Edge<'a>| other.to() == to || is_same_map(other.to()) && other.is_move() == edge.is_move();
        if self.edges_from(edge.from()).iter().filter(is_repeated).count() == 1 {
            return Ok(());
        }
        let problem =
            format!("to map {:?} is declared twice; each row goes through every step, so declare it only once", to.0);
        Err(invalid_step(edge.from(), &problem))
    }

    /// `visited` is false for the definitions on the current path.
    fn check_no_cycle(&self, from: MapVersion<'a>, visited: &mut SortedMap<MapVersion<'a>, bool>) -> Result<()> {
        match visited.get(&from) {
            Some(true) => return Ok(()),
            Some(false) => return Err(invalid_step(from, "leads back to that version")),
            None => visited.insert(from, false),
        };
        for edge in self.edges_from(from) {
            self.check_no_cycle(edge.to(), visited)?;
        }
        visited.insert(from, true);
        Ok(())
    }

    /// Compares the output of a step with what the following steps or its map expect.
    fn check_output(&self, edge: Edge<'a>) -> Result<()> {
        let (step, to) = (edge.step, edge.to());
        // `from` has the declared name and codec, which a later step may have changed.
        let converts = self.declarations[edge.owner].steps.iter().any(|step| step.kind != StepKind::Values);
        let hint = "; before a change of name or codec, write `from` as `convert`";
        let hint = if step.kind == StepKind::Values && converts { hint } else { "" };

        let declaration = self.position(to.0);
        let continues = self.edges_from(to).iter().any(|next| declaration.is_none() || !next.is_copy());
        if self.declared_at(to).is_none() && !continues {
            return Err(Error::invalid_argument(
                self.describe_missing_step(declaration.unwrap_or(edge.owner), to) + hint,
            ));
        }

        if edge.from().0 != to.0 && !self.leads_to(to, edge.owner) {
            let owner = &self.declarations[edge.owner].types.name;
            return Err(invalid_step(
                edge.from(),
                &format!("does not lead to map {owner:?}; declare it on its own map"),
            ));
        }

        let misfit = |returned: &str, expected: &str, hint: &str| {
            let problem = format!("returns `{returned}`, but version {} has the type `{expected}`{hint}", to.1);
            Err(invalid_step(edge.from(), &problem))
        };
        let declared = self.declared_at(to).map(|at| (&self.declarations[at].types, self.declarations[at].value_type));
        let next = self.edges_from(to).iter().map(|next| (&next.step.from, Some(next.step.input)));
        for (reader, input) in next.chain(declared) {
            if let Some(input) = input.filter(|input| input.id != step.output.id) {
                return misfit(step.output.name, input.name, "");
            }
            if step.to.codec != reader.codec {
                return misfit(&step.to.codec, &reader.codec, hint);
            }
        }

        let key_readers = if step.kind == StepKind::Values { Vec::new() } else { self.key_readers(to) };
        let other_keys = key_readers.into_iter().find(|reader| reader.keys != step.to.keys);
        other_keys.map_or(Ok(()), |reader| misfit(&step.to.keys, &reader.keys, ""))
    }

    fn leads_to(&self, from: MapVersion<'a>, declaration: usize) -> bool {
        self.declared_at(from) == Some(declaration)
            || self.edges_from(from).iter().any(|edge| self.leads_to(edge.to(), declaration))
    }

    fn check_merge(&self, merge: &'a RowMerge<'a>) -> Result<()> {
        let at = node(&merge.types);
        let problem = match self.edges_to(at).next() {
            None => "but no step leads there",
            Some(edge) if edge.step.output.id != merge.value_type.id || edge.step.to.codec != merge.types.codec => {
                "with other types than its steps return"
            }
            Some(_) if self.merges().filter(|other| node(&other.types) == at).count() > 1 => "twice",
            Some(_) => return Ok(()),
        };
        let (name, version) = at;
        Err(Error::invalid_argument(format_args!(
            "a merge is declared for version {version} of map {name:?} {problem}"
        )))
    }

    pub(super) fn merges(&self) -> impl Iterator<Item = &'a RowMerge<'a>> {
        self.declarations.iter().concat_map(|declaration| &declaration.merges)
    }

    pub(super) fn declared_at(&self, (name, version): MapVersion<'a>) -> Option<usize> {
        self.position(name).filter(|at| self.declarations[*at].types.version() == version)
    }

    pub(super) fn position(&self, name: &'a str) -> Option<usize> {
        self.positions.get(&name).copied()
    }

    pub(super) fn edges_from(&self, from: MapVersion<'a>) -> &[Edge<'a>] {
        let rest = &self.edges[self.edges.partition_point(|edge| edge.from() < from)..];
        &rest[..rest.partition_point(|edge| edge.from() == from)]
    }

    pub(super) fn edges_to(&self, to: MapVersion<'a>) -> impl Iterator<Item = Edge<'a>> {
        self.edges.iter().copied().filter(move |edge| edge.to() == to)
    }

    /// Returns `from` and the later versions of its map that steps lead to.
    pub(super) fn lineage(&self, from: MapVersion<'a>) -> impl Iterator<Item = MapVersion<'a>> {
        let next = |at: &MapVersion<'a>| self.edges_from(*at).iter().map(|edge| edge.to()).find(|to| to.0 == at.0);
        std::iter::successors(Some(from), next)
    }

    /// Returns the steps that move the rows at `from` to other maps, at once or after other steps.
    pub(super) fn moves_from(&self, from: MapVersion<'a>) -> impl Iterator<Item = Edge<'a>> {
        self.lineage(from).concat_map(|at| self.edges_from(at)).copied().filter(|edge| edge.is_move())
    }

    /// Returns true if the rows at `stored` have moved or will move, and `later` is a new map under their name.
    pub(super) fn reuses_name(&self, stored: MapVersion<'a>, has_moved: bool, later: MapVersion<'_>) -> bool {
        let will_move = || self.moves_from(stored).next().is_some() && self.lineage(stored).all(|at| at != later);
        stored.1 < later.1 && (has_moved || will_move())
    }

    /// Returns true if two definitions of one name are different maps, because the earlier one moves away.
    pub(super) fn are_separate_uses(&self, one: MapVersion<'a>, other: MapVersion<'a>) -> bool {
        self.reuses_name(one.min(other), false, one.max(other))
    }

    /// Returns true if the map stays at the definition `at`, because only copies start there.
    pub(super) fn stays_at(&self, at: MapVersion<'a>) -> bool {
        self.edges_from(at).iter().all(|edge| edge.is_copy())
    }

    /// Returns the definitions that decode the keys at `from`.
    pub(super) fn key_readers(&self, from: MapVersion<'a>) -> Vec<&'a MapTypes> {
        let of_step = |edge: &Edge<'a>| match edge.step.kind {
            StepKind::Values => self.key_readers(edge.to()),
            StepKind::Convert | StepKind::Move => vec![&edge.step.from],
        };
        let declared = self.declared_at(from).map(|at| &self.declarations[at].types);
        self.edges_from(from).iter().concat_map(of_step).chain(declared).collect()
    }

    /// Returns the error for rows that are stored at `from`, and that no step takes to the declaration `at`.
    pub(super) fn missing_step(&self, at: usize, from: MapVersion<'a>) -> Error {
        let starts = self.edges.iter().map(|edge| edge.from()).filter(|start| start.0 == from.0);
        let own = node(&self.declarations[at].types);
        let declared = if own.0 == from.0 { own.1 } else { starts.map(|start| start.1).max().unwrap_or(own.1) };
        Error::new(ErrorKind::VersionMismatch { stored: from.1, declared }, self.describe_missing_step(at, from))
    }

    fn describe_missing_step(&self, at: usize, (name, from): MapVersion<'_>) -> String {
        let (target, declared) = node(&self.declarations[at].types);
        let (goal, remedy) = if name == target {
            let newer = if from > declared { "run the newer program, or " } else { "" };
            (format!("version {declared}"), format!("{newer}add one with `.from({from}, ..)`"))
        } else {
            (format!("map {target:?}"), "add one with `convert` or `move_from`".into())
        };
        format!("map {name:?} cannot be migrated to {goal}, because there is no step from version {from}; {remedy}")
    }
}
