//! [`Walker`]: a [`ShapeGraph`] in a form that is quick to check values against.
//!
//! A type with an unused variant is never completely known, so each of its values has to be checked for new parts.
//! Following the graph itself would take several times as long as encoding the value.
//!
//! **Invariant:** of the values that decode, it accepts only those that the graph [may cover](ShapeGraph::may_cover). It
//! gives up on very deep values and very high variants. **Checked by**
//! `a_walker_accepts_exactly_the_short_values_that_its_graph_covers`.

use super::encoding::{Encoding, FieldKind};
use super::graph::{Field, Group, Layout, ShapeGraph, varint};

const DEPTH_MAX: usize = 64;
const AUTOMATON_DEPTH_MAX: usize = 8;
const VARIANT_MAX: u32 = 1 << 12;

type Steps = Box<[Step]>;

#[derive(Default)]
pub(super) struct Walker {
    /// The steps for each variant of each group. Every group has at least one entry.
    groups: Vec<Box<[Steps]>>,
}

/// The numbers of options, enums and lists are those of their content groups.
#[repr(u8)]
enum Step {
    Varint,
    /// This many bytes.
    Fixed(usize),
    Option(usize),
    Enum(usize),
    List(usize),
    /// A list whose elements have this many bytes each.
    FixedList(usize),
    /// A list whose elements have only integers, options and enums.
    SimpleList(Automaton),
    /// The first of these that fits, which is never if there are none.
    AnyOf(Box<[Steps]>),
}

/// Reads the elements of a list with one lookup per byte. It has the next state for each state and byte.
struct Automaton(Vec<[u8; 256]>);

impl Walker {
    pub(super) fn new(graph: &ShapeGraph) -> Walker {
        let variants = |group: &Group| {
            let last = group.layouts.last().map_or(0, |layout| layout.variant.min(VARIANT_MAX));
            (0..=last).map(|variant| variant_steps(graph, &group.layouts[group.layouts_of(variant)])).collect()
        };
        Walker { groups: graph.groups.iter().map(variants).collect() }
    }

    /// Returns true if `value` is certain to fit the graph, for some choice between the layouts of a variant.
    #[inline]
    pub(super) fn accepts(&self, value: &[u8]) -> bool {
        self.groups.first().and_then(|root| self.walk(&root[0], 1, value, 0)).is_some_and(<[u8]>::is_empty)
    }

    /// Follows `element` `count` times, and returns the rest of `input`.
    fn walk<'v>(&self, element: &[Step], count: usize, mut input: &'v [u8], depth: usize) -> Option<&'v [u8]> {
        if depth > DEPTH_MAX {
            return None;
        }
        for _ in 0..count {
            for step in element {
                input = match step {
                    Step::Varint => skip_varint(input)?,
                    Step::Fixed(len) => input.get(*len..)?,
                    Step::Option(group) => match input {
                        [0, rest @ ..] => rest,
                        [1, rest @ ..] => self.content(&self.groups[*group][0], rest, depth)?,
                        _ => return None,
                    },
                    Step::Enum(group) => {
                        let (variant, rest) = number(input)?;
                        self.content(self.groups[*group].get(variant)?, rest, depth)?
                    }
                    Step::List(group) => {
                        let (count, rest) = number(input).filter(|(count, rest)| *count <= rest.len())?;
                        self.walk(&self.groups[*group][0], count, rest, depth + 1)?
                    }
                    Step::FixedList(len) => {
                        let (count, rest) = number(input)?;
                        rest.get(count.checked_mul(*len)?..)?
                    }
                    Step::SimpleList(automaton) => {
                        let (count, rest) = number(input)?;
                        automaton.skip(count, rest)?
                    }
                    // Only a few choices may nest, because each one multiplies the attempts.
                    Step::AnyOf(choices) => {
                        choices.iter().find_map(|steps| self.walk(steps, 1, input, depth + DEPTH_MAX / 3))?
                    }
                };
            }
        }
        Some(input)
    }

    /// Follows the content of an option or variant. The most common ones are not worth a call.
    #[inline(always)]
    fn content<'v>(&self, steps: &[Step], input: &'v [u8], depth: usize) -> Option<&'v [u8]> {
        match steps {
            [] => Some(input),
            [Step::Varint] => skip_varint(input),
            [Step::Fixed(len)] => input.get(*len..),
            _ => self.walk(steps, 1, input, depth + 1),
        }
    }
}

impl Automaton {
    const REJECTED: u8 = 0;
    const BETWEEN_ELEMENTS: u8 = 1;

    /// Returns `None` if the element has other fields, several layouts, or too many levels or states.
    fn new(graph: &ShapeGraph, element: &[Field]) -> Option<Automaton> {
        let mut automaton = Automaton(vec![[Self::REJECTED; 256]; 2]);
        let first = automaton.add(graph, element, Self::BETWEEN_ELEMENTS, 0)?;
        automaton.0[usize::from(Self::BETWEEN_ELEMENTS)] = automaton.0[usize::from(first)];
        Some(automaton)
    }

    /// Adds states that read `fields` and then continue with `next`. Returns the first one.
    fn add(&mut self, graph: &ShapeGraph, fields: &[Field], mut next: u8, depth: usize) -> Option<u8> {
        if depth > AUTOMATON_DEPTH_MAX {
            return None;
        }
        for field in fields.iter().rev() {
            let state = u8::try_from(self.0.len()).ok()?;
            self.0.push([Self::REJECTED; 256]);

            let mut row = [Self::REJECTED; 256];
            match field.kind.encoding() {
                _ if matches!(field.kind, FieldKind::Option | FieldKind::Enum) => {
                    let (group, is_option) = (&graph.groups[field.content], field.kind == FieldKind::Option);
                    row[0] = if is_option { next } else { Self::REJECTED };
                    for layout in &group.layouts {
                        let tag = layout.variant as usize + usize::from(is_option);
                        let content = group.fields(layout.variant).ok()?;
                        *row[..0x80].get_mut(tag)? = self.add(graph, content, next, depth + 1)?;
                    }
                }
                Encoding::Byte | Encoding::SignedByte => row.fill(next),
                Encoding::Varint | Encoding::Zigzag => {
                    row[..0x80].fill(next);
                    row[0x80..].fill(state);
                }
                Encoding::F32 | Encoding::F64 | Encoding::Count => return None,
            }
            self.0[usize::from(state)] = row;
            next = state;
        }
        Some(next)
    }

    /// Reads `count` elements, and returns the rest of `input`.
    #[inline(never)]
    fn skip<'v>(&self, count: usize, input: &'v [u8]) -> Option<&'v [u8]> {
        let mut bytes = input.iter();
        let mut state = Self::BETWEEN_ELEMENTS;
        for _ in 0..count {
            loop {
                state = self.0[usize::from(state)][usize::from(*bytes.next()?)];
                if state == Self::BETWEEN_ELEMENTS {
                    break;
                }
            }
        }
        Some(bytes.as_slice())
    }
}

#[inline(always)]
fn number(input: &[u8]) -> Option<(usize, &[u8])> {
    match input {
        [byte @ ..0x80, rest @ ..] => Some((usize::from(*byte), rest)),
        _ => varint(input).ok(),
    }
}

#[inline(always)]
fn skip_varint(input: &[u8]) -> Option<&[u8]> {
    let mut bytes = input.iter();
    bytes.find(|byte| **byte < 0x80).map(|_| bytes.as_slice())
}

fn variant_steps(graph: &ShapeGraph, layouts: &[Layout]) -> Steps {
    let complete = layouts.iter().filter(|layout| layout.gap.is_none());
    let mut choices = Vec::from_iter(complete.map(|layout| layout_steps(graph, layout)));
    if choices.len() == 1 { choices.remove(0) } else { [Step::AnyOf(choices.into())].into() }
}

fn layout_steps(graph: &ShapeGraph, layout: &Layout) -> Steps {
    let mut steps = Vec::new();
    for field in &layout.fields {
        match (steps.last_mut(), field_step(graph, field)) {
            (Some(Step::Fixed(len)), Step::Fixed(more)) => *len += more,
            (_, step) => steps.push(step),
        }
    }
    steps.into()
}

fn field_step(graph: &ShapeGraph, field: &Field) -> Step {
    match field.kind {
        FieldKind::Char | FieldKind::String => Step::FixedList(1),
        FieldKind::Option => Step::Option(field.content),
        FieldKind::Enum => Step::Enum(field.content),
        FieldKind::List => list_step(graph, field.content).unwrap_or(Step::List(field.content)),
        kind => fixed_len(kind).map_or(Step::Varint, Step::Fixed),
    }
}

/// Returns a step that needs no loop over the fields of each element, if there is one.
fn list_step(graph: &ShapeGraph, content: usize) -> Option<Step> {
    let fields = graph.groups[content].fields(0).ok()?;
    match fields.iter().map(|field| fixed_len(field.kind)).sum() {
        Some(len) => Some(Step::FixedList(len)),
        None => Automaton::new(graph, fields).map(Step::SimpleList),
    }
}

fn fixed_len(kind: FieldKind) -> Option<usize> {
    match kind {
        FieldKind::Bool | FieldKind::U8 | FieldKind::I8 => Some(1),
        FieldKind::F32 => Some(4),
        FieldKind::F64 => Some(8),
        _ => None,
    }
}
