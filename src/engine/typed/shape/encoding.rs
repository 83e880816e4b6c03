//! The fields that a postcard value consists of, and how each is encoded.

#[cfg(feature = "postcard")]
use crate::typed::trace::NodeKind;

/// Something that takes up bytes. Structs, tuples and newtypes do not.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(in crate::typed) enum FieldKind {
    Bool,
    U8,
    U16,
    U32,
    U64,
    U128,
    I8,
    I16,
    I32,
    I64,
    I128,
    F32,
    F64,
    Char,
    String,
    List,
    Option,
    Enum,
}

/// In the order of `FieldKind`, with the names that the catalog uses.
const KINDS: [(FieldKind, &str); 18] = {
    use FieldKind::*;
    [
        (Bool, "bool"),
        (U8, "u8"),
        (U16, "u16"),
        (U32, "u32"),
        (U64, "u64"),
        (U128, "u128"),
        (I8, "i8"),
        (I16, "i16"),
        (I32, "i32"),
        (I64, "i64"),
        (I128, "i128"),
        (F32, "f32"),
        (F64, "f64"),
        (Char, "char"),
        (String, "string"),
        (List, "list"),
        (Option, "option"),
        (Enum, "enum"),
    ]
};

/// How a field's number, length or tag is encoded.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(in crate::typed) enum Encoding {
    Byte,
    SignedByte,
    Varint,
    Zigzag,
    F32,
    F64,
    /// A varint that says how many elements follow.
    Count,
}

impl FieldKind {
    #[cfg(feature = "postcard")]
    #[inline]
    pub(in crate::typed) fn of(kind: NodeKind) -> Option<FieldKind> {
        macro_rules! convert {
            ($($same:ident)*) => {
                match kind {
                    $(NodeKind::$same => Some(FieldKind::$same),)*
                    NodeKind::Bytes | NodeKind::Sequence | NodeKind::Map => Some(FieldKind::List),
                    NodeKind::None | NodeKind::Some => Some(FieldKind::Option),
                    NodeKind::Unit | NodeKind::Newtype | NodeKind::Tuple | NodeKind::Struct | NodeKind::Any => None,
                }
            };
        }
        convert!(Bool U8 U16 U32 U64 U128 I8 I16 I32 I64 I128 F32 F64 Char String Enum)
    }

    pub(super) fn named(name: &str) -> Option<FieldKind> {
        KINDS.iter().find(|kind| kind.1 == name).map(|kind| kind.0)
    }

    pub(super) fn name(self) -> &'static str {
        KINDS[self as usize].1
    }

    #[inline]
    pub(in crate::typed) fn encoding(self) -> Encoding {
        use FieldKind::*;
        match self {
            Bool | U8 => Encoding::Byte,
            I8 => Encoding::SignedByte,
            U16 | U32 | U64 | U128 | Enum => Encoding::Varint,
            I16 | I32 | I64 | I128 => Encoding::Zigzag,
            F32 => Encoding::F32,
            F64 => Encoding::F64,
            Char | String | List | Option => Encoding::Count,
        }
    }

    /// Returns true if a group describes what follows its length or tag.
    pub(super) fn has_content(self) -> bool {
        self == FieldKind::Enum || self.encoding() == Encoding::Count
    }

    /// Returns true if both kinds mean the same by the same bytes, as two widths of a varint do.
    pub(super) fn is_like(self, other: FieldKind) -> bool {
        let is_special = |kind| matches!(kind, FieldKind::Bool | FieldKind::Option | FieldKind::Enum);
        self == other || !is_special(self) && !is_special(other) && self.encoding() == other.encoding()
    }
}

impl Encoding {
    /// Returns true if two readers see the same numbers in `bytes`, given the encoding that each uses at each offset.
    /// With `is_empty_zero`, an empty list or option may stand for the number 0.
    pub(in crate::typed) fn agree(bytes: &[u8], ours: &[Encoding], theirs: &[Encoding], is_empty_zero: bool) -> bool {
        // True if a field that starts with `byte` ends there, and is that very number.
        let is_verbatim = |encoding: Encoding, byte: u8| match encoding {
            Encoding::Byte => true,
            Encoding::SignedByte | Encoding::Varint => byte < 0x80,
            Encoding::Zigzag => byte == 0,
            Encoding::Count => byte == 0 && is_empty_zero,
            Encoding::F32 | Encoding::F64 => false,
        };
        let mut offsets = bytes.iter().zip(ours.iter().zip(theirs));
        ours == theirs || offsets.all(|(byte, (a, b))| a == b || is_verbatim(*a, *byte) && is_verbatim(*b, *byte))
    }
}
