//! Reads a postcard value by a shape alone, to tell whether two types would see the same data in it.

use super::Shape;
use super::compare::encoding;
use std::hash::{DefaultHasher, Hash, Hasher};

const DEPTH_MAX: usize = 512;

#[derive(Clone, Copy)]
pub(super) enum ValueReading {
    /// A hash of the numbers and lengths in the value.
    Digest(u64),
    /// The same for a value that lacks the last fields, which a type may fill in with defaults.
    EndsEarly(u64),
    /// No type with this shape wrote the value.
    Invalid,
    /// The hash up to a part of the shape that is unknown.
    Partial(u64),
    /// The value uses a part of the shape that has been reordered.
    Reordered,
}

struct ShapeReader<'a> {
    shape: &'a Shape,
    reordered: &'a [usize],
    uses_reordered: bool,
    input: &'a [u8],
    digest: DefaultHasher,
}

impl ValueReading {
    pub(super) fn of(shape: &Shape, reordered: &[usize], input: &[u8]) -> ValueReading {
        let mut reader = ShapeReader { shape, reordered, uses_reordered: false, input, digest: DefaultHasher::new() };
        match reader.group(0, 0) {
            Err(reading) => reading,
            Ok(()) if !reader.input.is_empty() => ValueReading::Invalid,
            Ok(()) if reader.uses_reordered => ValueReading::Reordered,
            Ok(()) => ValueReading::Digest(reader.digest.finish()),
        }
    }
}

impl ShapeReader<'_> {
    fn group(&mut self, group: usize, depth: usize) -> Result<(), ValueReading> {
        if depth > DEPTH_MAX {
            return Err(self.give_up());
        }
        self.uses_reordered |= self.reordered.contains(&group);

        let groups = &self.shape.groups;
        for field in &groups[group] {
            let encoding = encoding(&field.kind);
            if self.input.is_empty() {
                return Err(ValueReading::EndsEarly(self.digest.finish()));
            }
            let number = match encoding {
                "u8" => self.fixed(1)?,
                "i8" => self.fixed(1)? as i8 as u128,
                "varint" | "bool" | "enum" | "option" | "list" => self.varint()?,
                "zigzag" => self.varint().map(|bits| (bits >> 1) ^ (bits & 1).wrapping_neg())?,
                "f32" => self.fixed(4)?,
                "f64" => self.fixed(8)?,
                _ => return Err(self.give_up()),
            };
            (depth, matches!(encoding, "f32" | "f64"), number).hash(&mut self.digest);

            match encoding {
                "bool" | "option" if number > 1 => return Err(ValueReading::Invalid),
                "option" | "list" if !groups[field.content].is_empty() => {
                    for _ in 0..number {
                        self.group(field.content, depth + 1)?;
                    }
                }
                "enum" => {
                    let variant = usize::try_from(number).ok().and_then(|at| groups[field.content].get(at));
                    self.group(variant.ok_or(ValueReading::Invalid)?.content, depth + 1)?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn give_up(&self) -> ValueReading {
        if self.uses_reordered { ValueReading::Reordered } else { ValueReading::Partial(self.digest.finish()) }
    }

    fn fixed(&mut self, len: usize) -> Result<u128, ValueReading> {
        let bytes = self.input.split_off(..len).ok_or(ValueReading::Invalid)?;
        Ok(bytes.iter().fold(0, |bits, byte| bits << 8 | u128::from(*byte)))
    }

    fn varint(&mut self) -> Result<u128, ValueReading> {
        let mut number = 0;
        for shift in (0..u128::BITS).step_by(7) {
            let byte = self.fixed(1)?;
            number |= (byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(number);
            }
        }
        Err(ValueReading::Invalid)
    }
}
