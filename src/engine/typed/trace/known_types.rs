//! The standard and third-party types whose serde implementations the checks rely on, by their type names.
//!
//! If the compiler or a crate changes a name, values of that type are decoded, which costs only time.

use super::Names;

pub(in crate::typed) const LISTS: Names = &["alloc::vec::Vec<", "alloc::collections::vec_deque::VecDeque<", "["];
pub(in crate::typed) const SETS: Names =
    &["alloc::collections::btree::set::BTreeSet<", "std::collections::hash::set::HashSet<"];
pub(in crate::typed) const MAPS: Names =
    &["alloc::collections::btree::map::BTreeMap<", "std::collections::hash::map::HashMap<"];
pub(in crate::typed) const TUPLES: Names = &["(", "["];
pub(in crate::typed) const JSON_TREES: Names = &["serde_json::value::Value", "serde_json::map::Map<"];
pub(super) const FIXED_LAYOUT_VISITORS: Names =
    &["serde::", "serde_core::", "serde_with::de::impls::", "time::serde::"];
const POINTERS: Names = &["alloc::boxed::Box<", "alloc::sync::Arc<", "alloc::rc::Rc<"];

const LOSSLESS: &[Names] = &[
    &["bool", "char", "u8", "u16", "u32", "u64", "u128", "usize", "i8", "i16", "i32", "i64", "i128", "isize"],
    &["str", "alloc::string::String", "alloc::vec::Vec<u8>", "alloc::borrow::Cow<'_, str>", "std::path::PathBuf"],
    &["bytes::bytes::Bytes", "serde_bytes::bytebuf::ByteBuf", "uuid::Uuid"],
    &["core::net::ip_addr::IpAddr", "core::net::ip_addr::Ipv4Addr", "core::net::ip_addr::Ipv6Addr"],
    &["core::time::Duration", "std::time::SystemTime", "time::date::Date", "time::offset_date_time::OffsetDateTime"],
    &["chrono::datetime::DateTime<chrono::offset::utc::Utc>"],
    &["chrono::naive::datetime::NaiveDateTime", "chrono::naive::date::NaiveDate"],
];

/// Returns true if every value of the type that can be encoded also reads back, and none is written as `null`.
pub(in crate::typed) fn is_lossless(type_name: &str) -> bool {
    let name = argument_of("core::num::nonzero::NonZero<", type_name).unwrap_or(type_name);
    LOSSLESS.iter().any(|names| names.contains(&name))
}

/// Returns true if the type itself is read by serde or a well-known crate, whatever its arguments are. That excludes
/// types such as `Mutex<T>`, which hand their deserializer to `T` unannounced.
#[cfg(feature = "postcard")]
pub(in crate::typed) fn is_standard(type_name: &str) -> bool {
    const OTHERS: Names =
        &["core::option::", "core::result::", "core::ops::", "core::marker::", "alloc::collections::"];
    [LISTS, SETS, MAPS, TUPLES, OTHERS].into_iter().any(|names| is_one_of(type_name, names))
        || is_one_of(type_name, &["core::", "alloc::", "std::"]) && !type_name.contains('<')
        || ["f32", "f64"].contains(&type_name)
        || is_lossless(type_name)
}

pub(in crate::typed) fn option_content(type_name: &str) -> Option<&str> {
    argument_of("core::option::Option<", type_name)
}

pub(in crate::typed) fn is_one_of(type_name: &str, prefixes: Names) -> bool {
    prefixes.iter().any(|prefix| type_name.starts_with(prefix))
}

fn argument_of<'a>(prefix: &str, type_name: &'a str) -> Option<&'a str> {
    type_name.strip_prefix(prefix)?.strip_suffix('>')
}

pub(in crate::typed) fn without_pointers(type_name: &str) -> &str {
    POINTERS.iter().find_map(|pointer| argument_of(pointer, type_name)).map_or(type_name, without_pointers)
}
