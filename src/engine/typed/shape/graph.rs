//! [`ShapeGraph`]: the parts of a type that values have used, and how to read a value by them alone.

use super::encoding::{Encoding, FieldKind};
use crate::base::concat_map::ConcatMap;
use crate::base::sort::SharedSort;
use smallvec::SmallVec;
use std::borrow::Cow;

/// The limits of the search in [`ShapeGraph::may_cover`].
const DEPTH_MAX: usize = 128;
const STEPS_PER_BYTE_MAX: usize = 256;
const READINGS_MAX: usize = 16;
const VARINT_BYTES_MAX: usize = 19;

/// What is left of a value, for each way to read it so far.
type Rests<'v> = SmallVec<&'v [u8], 8>;
pub(super) type Name = Cow<'static, str>;

/// The first group is the whole value. Each other one is the content of an option, list or enum.
#[derive(Clone, Debug, PartialEq)]
pub(in crate::typed) struct ShapeGraph {
    pub(super) groups: Vec<Group>,
    /// The unqualified names of the types that are read by code that is neither derived nor standard. An empty name
    /// stands for any others.
    pub(super) application_types: Vec<Name>,
    /// The unqualified names of the derived newtypes and tuple structs, which have no field names to show that.
    pub(super) derived_types: Vec<Name>,
    /// True if the rows of an earlier release may use parts that it lacks.
    pub(in crate::typed) is_sampled: bool,
    /// True if some parts are known only from `Serialize`.
    pub(super) is_emitted: bool,
    /// True if an emitted layout has contradicted the record, so that the layouts of a variant may belong to different
    /// types. A reader then has to account for each of them.
    pub(super) is_disputed: bool,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Group {
    /// One for each variant that a value has used. There are more if application code chooses them by the data.
    pub(super) layouts: Vec<Layout>,
    /// The names of all variants of an enum, used or not.
    pub(super) variants: Vec<Name>,
    /// How many layouts the type can have here, or 0 if that is unknown. It is not stored.
    pub(super) layouts_max: usize,
}

/// Consecutive fields. Structs, tuples and newtypes add no bytes, so they are flattened and only contribute names.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Layout {
    pub(super) variant: u32,
    pub(super) variant_names: Vec<Name>,
    pub(super) fields: Vec<Field>,
    /// The position at which each name or alias starts.
    pub(super) names: Vec<(Name, usize)>,
    /// The position of any number of unknown fields.
    pub(super) gap: Option<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Field {
    pub(super) kind: FieldKind,
    /// The group of the content, or 0 if there is none. That of a string has one `u8`, and that of a map a pair.
    pub(super) content: usize,
}

/// Why a graph does not describe a value.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Miss {
    /// The value lacks the last fields, which a type may fill in with defaults.
    EndsEarly,
    /// No type with this shape wrote the value.
    Invalid,
    /// The graph has no layout for a part of the value, or several.
    Unknown,
}

impl Default for ShapeGraph {
    fn default() -> ShapeGraph {
        ShapeGraph {
            groups: vec![Group::default()],
            application_types: Vec::new(),
            derived_types: Vec::new(),
            is_sampled: false,
            is_emitted: false,
            is_disputed: false,
        }
    }
}

impl ShapeGraph {
    pub(in crate::typed) fn is_empty(&self) -> bool {
        self.groups[0].layouts.is_empty()
    }

    pub(super) fn runs_application_code(&self) -> bool {
        !self.application_types.is_empty()
    }

    /// Returns true if even the type that has written the rows may read one by a layout that the graph lacks.
    pub(super) fn is_inexact(&self) -> bool {
        self.is_sampled || self.is_emitted
    }

    /// Returns true if a variant has several layouts, so that the graph [covers](Self::covers) no value that uses it.
    pub(super) fn is_ambiguous(&self) -> bool {
        self.groups.iter().any(|group| !group.layouts.is_sorted_by(|a, b| a.variant < b.variant))
    }

    /// Returns true if no value of the type can use another part.
    pub(super) fn is_complete(&self) -> bool {
        self.groups.iter().all(|group| group.layouts_max > 0 && group.layouts.len() == group.layouts_max)
            && !self.has_gaps()
    }

    /// Returns true if application code chooses a layout, so that only decoding shows which one a value has.
    pub(in crate::typed) fn may_vary(&self) -> bool {
        self.groups.iter().any(|group| group.layouts_max == 0 && !group.layouts.is_empty())
    }

    pub(super) fn has_gaps(&self) -> bool {
        self.groups.iter().concat_map(|group| &group.layouts).any(|layout| layout.gap.is_some())
    }

    /// Makes each layout end where its unknown fields would start.
    pub(super) fn without_gaps(mut self) -> ShapeGraph {
        for layout in self.groups.iter_mut().concat_map(|group| &mut group.layouts) {
            layout.end_at_gap();
            layout.gap = None;
        }
        self
    }

    /// Returns true if `value` uses only parts that the graph has.
    pub(super) fn covers(&self, value: &[u8]) -> bool {
        self.walk(value, |_, _| {}).is_ok()
    }

    /// Like [`covers`](Self::covers), but allows a short value, and any choice between several layouts.
    pub(super) fn may_cover(&self, value: &[u8]) -> bool {
        let mut steps = STEPS_PER_BYTE_MAX.saturating_mul(value.len() + 1);
        match self.walk(value, |_, _| {}) {
            Err(Miss::Unknown) => {
                self.rests(0, 0, &[value], 0, &mut steps).is_none_or(|rests| rests.contains(&&[][..]))
            }
            walked => walked != Err(Miss::Invalid),
        }
    }

    /// Returns what can be left of `inputs` after a layout of `variant`, or `None` if anything can. That is so after a
    /// gap, and once the layouts fit in so many ways that trying them all would take quadratic time.
    fn rests<'v>(
        &self,
        group: usize,
        variant: u32,
        inputs: &[&'v [u8]],
        depth: usize,
        steps: &mut usize,
    ) -> Option<Rests<'v>> {
        let mut all = Rests::new();
        if inputs.is_empty() || depth > DEPTH_MAX || *steps == 0 {
            return Some(all);
        }
        *steps -= 1;

        let group = &self.groups[group];
        for layout in &group.layouts[group.layouts_of(variant)] {
            let mut rests = Rests::from(inputs);
            for field in layout.known_fields() {
                for mut input in std::mem::take(&mut rests) {
                    let Ok((count, variant)) = field.read(&mut input) else { continue };
                    if count == 0 {
                        rests.push(input);
                        continue;
                    }
                    let mut inner = Rests::from(&[input]);
                    for _ in 0..count.min(input.len() + 1) {
                        inner = self.rests(field.content, variant, &inner, depth + 1, steps)?;
                    }
                    rests.extend(inner);
                }
            }
            if layout.gap.is_some() && !rests.is_empty() {
                return None;
            }
            all.extend(rests);
        }
        all.order_by_key(|rest| rest.len());
        all.dedup_by_key(|rest| rest.len());
        (all.len() <= READINGS_MAX).then_some(all)
    }

    /// Returns the encoding that starts at each offset of `value`, as far as the graph describes it.
    pub(super) fn encodings(&self, value: &[u8]) -> (Vec<Encoding>, Result<(), Miss>) {
        let mut encodings = vec![Encoding::Byte; value.len()];
        let walked = self.walk(value, |rest, encoding| encodings[value.len() - rest] = encoding);
        (encodings, walked)
    }

    /// Passes `visit` each field's encoding, and the number of bytes from its start to the end.
    fn walk(&self, input: &[u8], visit: impl FnMut(usize, Encoding)) -> Result<(), Miss> {
        if self.skip(self.groups[0].fields(0)?, input, visit)?.is_empty() { Ok(()) } else { Err(Miss::Invalid) }
    }

    /// Reads `fields` from `input`, and returns the rest. It does not recurse, so a value can have any depth.
    pub(super) fn skip<'v>(
        &self,
        fields: &[Field],
        mut input: &'v [u8],
        mut visit: impl FnMut(usize, Encoding),
    ) -> Result<&'v [u8], Miss> {
        // The fields that are left of the current element, those of each element, and how many more elements follow.
        let mut remaining = fields;
        let mut element = fields;
        let mut repeats = 0;
        let mut outer = SmallVec::<_, 8>::new();
        loop {
            while let Some(field) = remaining.split_off_first() {
                let len = input.len();
                let (count, variant) = field.read(&mut input)?;
                visit(len, field.kind.encoding());
                if count == 0 {
                    continue;
                }
                match self.groups[field.content].fields(variant)? {
                    [] => {}
                    [Field { kind: FieldKind::U8, .. }] if count > 1 => skip_bytes(&mut input, count)?,
                    content => {
                        outer.push((remaining, element, repeats));
                        (remaining, element, repeats) = (content, content, count - 1);
                    }
                }
            }
            let next = if repeats > 0 { Some((element, element, repeats - 1)) } else { outer.pop() };
            let Some(next) = next else { return Ok(input) };
            (remaining, element, repeats) = next;
        }
    }
}

impl Group {
    /// Returns the positions of the layouts of `variant`.
    pub(super) fn layouts_of(&self, variant: u32) -> std::ops::Range<usize> {
        let start = self.layouts.partition_point(|layout| layout.variant < variant);
        start..start + self.layouts[start..].iter().take_while(|layout| layout.variant == variant).count()
    }

    /// Adds the layout of one element. Returns true if its variant has had another one.
    #[cfg(feature = "postcard")]
    pub(super) fn insert(&mut self, layout: &Layout) -> bool {
        let known = self.layouts_of(layout.variant);
        // After an error, the other elements of a list already say what its layout is.
        let is_other = !known.is_empty() && layout.gap.is_none() && !self.layouts[known.clone()].contains(layout);
        if known.is_empty() || is_other {
            self.layouts.insert(known.end, layout.clone());
        }
        is_other
    }

    pub(super) fn has_variant(&self, name: &Name) -> bool {
        self.variants.contains(name) || self.layouts.iter().any(|layout| layout.variant_names.contains(name))
    }

    /// Returns the layout of `variant`, if it has exactly one.
    #[inline]
    pub(super) fn layout(&self, variant: u32) -> Option<&Layout> {
        match &self.layouts[self.layouts.partition_point(|layout| layout.variant < variant)..] {
            [_, next, ..] if next.variant == variant => None,
            layouts => layouts.first().filter(|layout| layout.variant == variant),
        }
    }

    #[inline]
    pub(super) fn fields(&self, variant: u32) -> Result<&[Field], Miss> {
        self.layout(variant).filter(|layout| layout.gap.is_none()).map(|layout| &*layout.fields).ok_or(Miss::Unknown)
    }
}

impl Layout {
    /// Returns the content of a string.
    #[cfg(feature = "postcard")]
    pub(super) fn byte() -> Layout {
        Layout { fields: vec![Field { kind: FieldKind::U8, content: 0 }], ..Layout::default() }
    }

    /// Forgets the fields after the gap.
    pub(super) fn end_at_gap(&mut self) {
        if let Some(gap) = self.gap {
            self.fields.truncate(gap);
            self.names.retain(|name| name.1 < gap);
        }
    }

    /// Returns the fields whose positions are known.
    pub(super) fn known_fields(&self) -> &[Field] {
        self.fields.get(..self.gap.unwrap_or(usize::MAX)).unwrap_or(&self.fields)
    }
}

impl Field {
    /// Reads the field without its content. Returns how often that follows, and its variant.
    #[inline(always)]
    fn read(self, input: &mut &[u8]) -> Result<(usize, u32), Miss> {
        let [first, rest @ ..] = *input else { return Err(Miss::EndsEarly) };
        let number;
        (number, *input) = match self.kind {
            FieldKind::F32 => return skip_bytes(input, 4).map(|()| (0, 0)),
            FieldKind::F64 => return skip_bytes(input, 8).map(|()| (0, 0)),
            FieldKind::Bool | FieldKind::U8 | FieldKind::I8 => (0, rest),
            _ if *first < 0x80 => (usize::from(*first), rest),
            _ => varint(input)?,
        };

        match self.kind {
            _ if self.content == 0 => Ok((0, 0)),
            FieldKind::Char | FieldKind::String => skip_bytes(input, number).map(|()| (0, 0)),
            FieldKind::Enum => Ok((1, u32::try_from(number).map_err(|_| Miss::Invalid)?)),
            FieldKind::Option if number > 1 => Err(Miss::Invalid),
            _ => Ok((number, 0)),
        }
    }
}

#[inline]
fn skip_bytes(input: &mut &[u8], len: usize) -> Result<(), Miss> {
    input.split_off(..len).map(drop).ok_or(Miss::Invalid)
}

/// Only lengths and tags are of interest, so the high bits of a wider number are lost.
#[inline]
pub(super) fn varint(input: &[u8]) -> Result<(usize, &[u8]), Miss> {
    let mut number = 0;
    for (at, byte) in input.iter().enumerate().take(VARINT_BYTES_MAX) {
        number |= usize::from(byte & 0x7f).unbounded_shl(7 * at as u32);
        if *byte < 0x80 {
            return Ok((number, &input[at + 1..]));
        }
    }
    Err(Miss::Invalid)
}
