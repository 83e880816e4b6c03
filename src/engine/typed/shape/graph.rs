//! [`ShapeGraph`]: the parts of a type that values have used, and how to read a value by them alone.

use super::encoding::{Encoding, FieldKind};
use std::borrow::Cow;

const DEPTH_MAX: usize = 512;

pub(super) type Name = Cow<'static, str>;

/// The first group is the whole value. Each other one is the content of an option, list or enum.
#[derive(Clone, Debug, PartialEq)]
pub(in crate::typed) struct ShapeGraph {
    pub(super) groups: Vec<Group>,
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
        ShapeGraph { groups: vec![Group::default()] }
    }
}

impl ShapeGraph {
    pub(in crate::typed) fn is_empty(&self) -> bool {
        self.groups[0].layouts.is_empty()
    }

    /// Returns true if no value of the type can use another part.
    pub(super) fn is_complete(&self) -> bool {
        self.groups.iter().all(|group| group.layouts_max > 0 && group.layouts.len() == group.layouts_max)
    }

    /// Returns true if application code chooses a layout, so that only decoding shows which one a value has.
    pub(super) fn may_vary(&self) -> bool {
        self.groups.iter().any(|group| group.layouts_max == 0 && !group.layouts.is_empty())
    }

    pub(super) fn has_gaps(&self) -> bool {
        self.groups.iter().flat_map(|group| &group.layouts).any(|layout| layout.gap.is_some())
    }

    /// Returns true if `value` uses only parts that the graph has.
    pub(super) fn covers(&self, value: &[u8]) -> bool {
        self.walk(value, |_, _| {}).is_ok()
    }

    /// Returns the encoding that starts at each offset of `value`, as far as the graph describes it.
    pub(super) fn encodings(&self, value: &[u8]) -> (Vec<Encoding>, Result<(), Miss>) {
        let mut encodings = vec![Encoding::Byte; value.len()];
        let walked = self.walk(value, |rest, encoding| encodings[value.len() - rest] = encoding);
        (encodings, walked)
    }

    /// Passes `visit` each field's encoding, and the number of bytes from its start to the end.
    fn walk(&self, input: &[u8], visit: impl FnMut(usize, Encoding)) -> Result<(), Miss> {
        let mut walker = Walker { groups: &self.groups, input, visit };
        walker.fields(self.groups[0].fields(0)?, 0)?;
        if walker.input.is_empty() { Ok(()) } else { Err(Miss::Invalid) }
    }
}

impl Group {
    /// Returns the positions of the layouts of `variant`.
    pub(super) fn layouts_of(&self, variant: u32) -> std::ops::Range<usize> {
        let start = self.layouts.partition_point(|layout| layout.variant < variant);
        start..start + self.layouts[start..].iter().take_while(|layout| layout.variant == variant).count()
    }

    #[inline]
    fn fields(&self, variant: u32) -> Result<&[Field], Miss> {
        match &self.layouts[self.layouts_of(variant)] {
            [Layout { fields, gap: None, .. }] => Ok(fields),
            _ => Err(Miss::Unknown),
        }
    }
}

struct Walker<'a, F> {
    groups: &'a [Group],
    input: &'a [u8],
    visit: F,
}

impl<F: FnMut(usize, Encoding)> Walker<'_, F> {
    fn fields(&mut self, fields: &[Field], depth: usize) -> Result<(), Miss> {
        if depth > DEPTH_MAX {
            return Err(Miss::Unknown);
        }
        for Field { kind, content } in fields {
            if self.input.is_empty() {
                return Err(Miss::EndsEarly);
            }
            (self.visit)(self.input.len(), kind.encoding());
            let group = &self.groups[*content];
            match kind {
                FieldKind::Bool | FieldKind::U8 | FieldKind::I8 => self.skip(1)?,
                FieldKind::F32 => self.skip(4)?,
                FieldKind::F64 => self.skip(8)?,
                FieldKind::Char | FieldKind::String => self.varint().and_then(|len| self.skip(len))?,
                FieldKind::List | FieldKind::Option => match self.varint()? {
                    0 => {}
                    2.. if *kind == FieldKind::Option => return Err(Miss::Invalid),
                    count => self.elements(count, group.fields(0)?, depth + 1)?,
                },
                FieldKind::Enum => {
                    let variant = u32::try_from(self.varint()?).map_err(|_| Miss::Invalid)?;
                    self.fields(group.fields(variant)?, depth + 1)?;
                }
                _ => drop(self.varint()?),
            }
        }
        Ok(())
    }

    fn elements(&mut self, count: usize, fields: &[Field], depth: usize) -> Result<(), Miss> {
        match fields {
            [] => {}
            [Field { kind: FieldKind::U8, .. }] => self.skip(count)?,
            _ => {
                for _ in 0..count {
                    self.fields(fields, depth)?;
                }
            }
        }
        Ok(())
    }

    #[inline]
    fn skip(&mut self, len: usize) -> Result<(), Miss> {
        self.input.split_off(..len).map(drop).ok_or(Miss::Invalid)
    }

    /// Only lengths and tags are of interest, so the high bits of a wider number are lost.
    #[inline]
    fn varint(&mut self) -> Result<usize, Miss> {
        let mut number = 0;
        for shift in (0..u128::BITS).step_by(7) {
            let byte = *self.input.split_off_first().ok_or(Miss::Invalid)?;
            number |= usize::from(byte & 0x7f).unbounded_shl(shift);
            if byte < 0x80 {
                return Ok(number);
            }
        }
        Err(Miss::Invalid)
    }
}
