//! The on-disk encoding of typed keys.
//!
//! | Type | Format ID | Bytes |
//! |---|---|---|
//! | `u8` to `u128` | `u8` to `u128` | big-endian |
//! | `i8` to `i128` | `i8` to `i128` | big-endian, with the sign bit flipped |
//! | `f32`, `f64` | `f32`, `f64` | big-endian, with all bits flipped if the sign bit is set, and otherwise only that bit |
//! | `SystemTime` | `time` | seconds since 1970, rounded down, as `i64`; then nanoseconds as `u32` |
//! | `Uuid` | `uuid` | its 16 bytes |
//! | `bool` | `bool` | `00` or `01` |
//! | `String`, `Vec<u8>` | `string`, `bytes` | the bytes, with `00` as `01 01` and `01` as `01 02`; then `00` |
//! | `Option<K>` | `option<K>` | `00`, or `01` and the key |
//! | `Reverse<K>` | `reverse<K>` | the key, with all bits flipped |
//! | `[K; N]` | `[K; N]` | the elements in order |
//! | `()`, `(A, B)`, .. | `()`, `(A, B)`, .. | the fields in order |
//!
//! For example, `(-2i16, "a\0")` is `7f fe  61 01 01 00`. A [`Plain`](super::Plain) value has the same encoding, except
//! that a `String` or `Vec<u8>` on its own is stored verbatim, whereas a newtype around one is not. The block or log
//! record around a key checksums it.
//!
//! The format is permanent. A new encoding needs a new format ID.
//!
//! **Invariant:** encoded keys sort like the keys, and each key has exactly one encoding, which is not a prefix of
//! another key's. **Checked by** `encoded_keys_sort_and_round_trip` and `encodings_match_the_golden_bytes`.

use super::key::{EncodeKey, Key, KeyPrefix, KeyWriter};
use std::cmp::Reverse;
use std::time::{Duration, SystemTime};

const TERMINATOR: u8 = 0;
const ESCAPE: u8 = 1;
const NANOS_PER_SECOND: i128 = 1_000_000_000;

/// Decodes a key that fills all of `bytes`.
pub fn decode_exact<K: Key>(mut bytes: &[u8]) -> Option<K> {
    let key = K::decode_key(&mut bytes)?;
    bytes.is_empty().then_some(key)
}

// `MIN` is the sign bit of a signed integer, and zero for an unsigned one.
macro_rules! integer_keys {
    ($($integer:ident)*) => {$(
        impl EncodeKey for $integer {
            #[inline]
            fn encode_key(&self, out: &mut KeyWriter) {
                out.write(&(self ^ $integer::MIN).to_be_bytes());
            }
        }

        impl Key for $integer {
            fn format_id() -> String {
                stringify!($integer).into()
            }

            #[inline]
            fn decode_key(input: &mut &[u8]) -> Option<$integer> {
                let (bytes, rest) = input.split_first_chunk()?;
                *input = rest;
                Some($integer::from_be_bytes(*bytes) ^ $integer::MIN)
            }
        }
    )*};
}

integer_keys!(u8 u16 u32 u64 u128 i8 i16 i32 i64 i128);

// Flipping the magnitude of negative numbers makes the bits sort like a signed integer.
macro_rules! float_keys {
    ($($float:ident $signed:ident),*) => {$(
        impl EncodeKey for $float {
            fn encode_key(&self, out: &mut KeyWriter) {
                let bits = self.to_bits().cast_signed();
                (if bits < 0 { bits ^ $signed::MAX } else { bits }).encode_key(out);
            }
        }

        impl Key for $float {
            fn format_id() -> String {
                stringify!($float).into()
            }

            fn decode_key(input: &mut &[u8]) -> Option<$float> {
                let bits = $signed::decode_key(input)?;
                Some($float::from_bits((if bits < 0 { bits ^ $signed::MAX } else { bits }).cast_unsigned()))
            }
        }
    )*};
}

float_keys!(f32 i32, f64 i64);

impl EncodeKey for SystemTime {
    fn encode_key(&self, out: &mut KeyWriter) {
        let nanos = match self.duration_since(SystemTime::UNIX_EPOCH) {
            Ok(after) => after.as_nanos().cast_signed(),
            Err(before) => -before.duration().as_nanos().cast_signed(),
        };
        (nanos.div_euclid(NANOS_PER_SECOND) as i64, nanos.rem_euclid(NANOS_PER_SECOND) as u32).encode_key(out);
    }
}

impl Key for SystemTime {
    fn format_id() -> String {
        "time".into()
    }

    fn decode_key(input: &mut &[u8]) -> Option<SystemTime> {
        let seconds = i64::decode_key(input)?;
        let nanos = u32::decode_key(input).filter(|nanos| i128::from(*nanos) < NANOS_PER_SECOND)?;
        let shift = if seconds < 0 { SystemTime::checked_sub } else { SystemTime::checked_add };
        let whole = shift(&SystemTime::UNIX_EPOCH, Duration::from_secs(seconds.unsigned_abs()))?;
        whole.checked_add(Duration::new(0, nanos))
    }
}

#[cfg(feature = "uuid")]
impl EncodeKey for uuid::Uuid {
    fn encode_key(&self, out: &mut KeyWriter) {
        out.write(self.as_bytes());
    }
}

#[cfg(feature = "uuid")]
impl Key for uuid::Uuid {
    fn format_id() -> String {
        "uuid".into()
    }

    fn decode_key(input: &mut &[u8]) -> Option<uuid::Uuid> {
        u128::decode_key(input).map(uuid::Uuid::from_u128)
    }
}

impl EncodeKey for bool {
    fn encode_key(&self, out: &mut KeyWriter) {
        out.write(&[u8::from(*self)]);
    }
}

impl Key for bool {
    fn format_id() -> String {
        "bool".into()
    }

    fn decode_key(input: &mut &[u8]) -> Option<bool> {
        match u8::decode_key(input)? {
            0 => Some(false),
            1 => Some(true),
            _ => None,
        }
    }
}

fn write_escaped(mut bytes: &[u8], out: &mut KeyWriter) {
    while let Some(at) = bytes.iter().position(|byte| *byte <= ESCAPE) {
        out.write(&bytes[..at]);
        out.write(&[ESCAPE, bytes[at] + 1]);
        bytes = &bytes[at + 1..];
    }
    out.write(bytes);
}

macro_rules! string_keys {
    ($($key:ty => $form:ty;)*) => {$(
        impl EncodeKey<$key> for $form {
            #[inline]
            fn encode_key(&self, out: &mut KeyWriter) {
                write_escaped(self.as_ref(), out);
                out.write(&[TERMINATOR]);
            }
        }

        impl KeyPrefix<$key> for &$form {
            fn encode_prefix(&self, out: &mut KeyWriter) {
                write_escaped(self.as_ref(), out);
            }
        }

        impl KeyPrefix<$key> for $form {
            fn encode_prefix(&self, out: &mut KeyWriter) {
                write_escaped(self.as_ref(), out);
            }
        }
    )*};
}

string_keys! {
    String => String;
    String => str;
    Vec<u8> => Vec<u8>;
    Vec<u8> => [u8];
}

impl Key for Vec<u8> {
    fn format_id() -> String {
        "bytes".into()
    }

    fn decode_key(input: &mut &[u8]) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        loop {
            let literal_len = input.iter().position(|byte| *byte <= ESCAPE)?;
            bytes.extend_from_slice(input.split_off(..literal_len)?);
            if u8::decode_key(input)? == TERMINATOR {
                return Some(bytes);
            }
            let escaped @ (1 | 2) = u8::decode_key(input)? else { return None };
            bytes.push(escaped - 1);
        }
    }

    fn encode_plain(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self);
    }

    fn decode_plain(bytes: &[u8]) -> Option<Vec<u8>> {
        Some(bytes.to_vec())
    }
}

impl Key for String {
    fn format_id() -> String {
        "string".into()
    }

    fn decode_key(input: &mut &[u8]) -> Option<String> {
        String::from_utf8(Vec::decode_key(input)?).ok()
    }

    fn encode_plain(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.as_bytes());
    }

    fn decode_plain(bytes: &[u8]) -> Option<String> {
        String::from_utf8(bytes.to_vec()).ok()
    }
}

impl<K: Key> EncodeKey for Option<K> {
    fn encode_key(&self, out: &mut KeyWriter) {
        self.is_some().encode_key(out);
        if let Some(key) = self {
            key.encode_key(out);
        }
    }
}

impl<K: Key> Key for Option<K> {
    fn format_id() -> String {
        format!("option<{}>", K::format_id())
    }

    fn decode_key(input: &mut &[u8]) -> Option<Option<K>> {
        if bool::decode_key(input)? { K::decode_key(input).map(Some) } else { Some(None) }
    }
}

// No encoding is a prefix of another, so two keys differ in some byte, and flipping it reverses their order.
impl<K, Q: EncodeKey<K>> EncodeKey<Reverse<K>> for Reverse<Q> {
    fn encode_key(&self, out: &mut KeyWriter) {
        out.write(flipped(KeyWriter::of(&self.0).as_ref()).as_ref());
    }
}

impl<K: Key> Key for Reverse<K> {
    fn format_id() -> String {
        format!("reverse<{}>", K::format_id())
    }

    fn decode_key(input: &mut &[u8]) -> Option<Reverse<K>> {
        let restored = flipped(input);
        let mut rest = restored.as_ref();
        let key = K::decode_key(&mut rest)?;
        *input = &input[input.len() - rest.len()..];
        Some(Reverse(key))
    }
}

fn flipped(bytes: &[u8]) -> KeyWriter {
    let mut out = KeyWriter::default();
    for byte in bytes {
        out.write(&[!byte]);
    }
    out
}

impl<K, Q: EncodeKey<K>, const N: usize> EncodeKey<[K; N]> for [Q; N] {
    #[inline]
    fn encode_key(&self, out: &mut KeyWriter) {
        for element in self {
            element.encode_key(out);
        }
    }
}

impl<K: Key, const N: usize> Key for [K; N] {
    fn format_id() -> String {
        format!("[{}; {N}]", K::format_id())
    }

    fn decode_key(input: &mut &[u8]) -> Option<[K; N]> {
        (0..N).map(|_| K::decode_key(input)).collect::<Option<Vec<K>>>()?.try_into().ok()
    }
}

impl EncodeKey for () {
    fn encode_key(&self, _out: &mut KeyWriter) {}
}

impl Key for () {
    fn format_id() -> String {
        "()".into()
    }

    fn decode_key(_input: &mut &[u8]) -> Option<()> {
        Some(())
    }
}

// Each field is given as its index, its key type and its borrowed form. Spare type names follow the semicolon.
macro_rules! tuple_key {
    ($($index:tt $key:ident $form:ident),+; $($spare:ident)*) => {
        impl<$($key, $form: EncodeKey<$key>),+> EncodeKey<($($key,)+)> for ($($form,)+) {
            #[inline]
            fn encode_key(&self, out: &mut KeyWriter) {
                $(self.$index.encode_key(out);)+
            }
        }

        impl<$($key: Key),+> Key for ($($key,)+) {
            fn format_id() -> String {
                format!("({})", [$($key::format_id()),+].join(", "))
            }

            #[inline]
            fn decode_key(input: &mut &[u8]) -> Option<Self> {
                Some(($($key::decode_key(input)?,)+))
            }
        }

        tuple_prefix!($($key $form),+; $($spare)*);
    };
}

// Makes a tuple a prefix of every longer one.
macro_rules! tuple_prefix {
    ($($key:ident $form:ident),+;) => {};
    ($($key:ident $form:ident),+; $next:ident $($rest:ident)*) => {
        impl<$($key, $form: EncodeKey<$key>,)+ $next, $($rest),*> KeyPrefix<($($key,)+ $next, $($rest),*)>
            for ($($form,)+)
        {
            fn encode_prefix(&self, out: &mut KeyWriter) {
                self.encode_key(out);
            }
        }

        tuple_prefix!($($key $form),+; $($rest)*);
    };
}

tuple_key!(0 A QA; B C D E F);
tuple_key!(0 A QA, 1 B QB; C D E F);
tuple_key!(0 A QA, 1 B QB, 2 C QC; D E F);
tuple_key!(0 A QA, 1 B QB, 2 C QC, 3 D QD; E F);
tuple_key!(0 A QA, 1 B QB, 2 C QC, 3 D QD, 4 E QE; F);
tuple_key!(0 A QA, 1 B QB, 2 C QC, 3 D QD, 4 E QE, 5 F QF;);
