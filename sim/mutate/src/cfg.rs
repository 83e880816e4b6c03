//! Evaluates `#[cfg]` attributes for a default build on Linux.

use syn::punctuated::Punctuated;
use syn::{Attribute, Expr, ExprLit, Lit, Meta, Token};

/// The features that a default build lacks.
const DISABLED_FEATURES: [&str; 4] = ["manuals", "s3", "testing", "uuid"];

/// Returns whether a default build compiles code that has these attributes.
pub fn is_compiled(attributes: &[Attribute]) -> bool {
    let mut conditions = attributes.iter().filter(|attribute| attribute.path().is_ident("cfg"));
    conditions.all(|attribute| attribute.parse_args().is_ok_and(|condition| evaluate(&condition)))
}

fn evaluate(condition: &Meta) -> bool {
    let name = condition.path().get_ident().map(ToString::to_string).unwrap_or_default();
    match condition {
        Meta::Path(_) => name == "unix" || name == "debug_assertions",
        Meta::NameValue(pair) => {
            let Expr::Lit(ExprLit { lit: Lit::Str(value), .. }) = &pair.value else { return false };
            match name.as_str() {
                "feature" => !DISABLED_FEATURES.contains(&value.value().as_str()),
                "target_os" => value.value() == "linux",
                "target_arch" => value.value() == std::env::consts::ARCH,
                _ => false,
            }
        }
        Meta::List(list) => {
            let parts = list.parse_args_with(Punctuated::<Meta, Token![,]>::parse_terminated).unwrap_or_default();
            match name.as_str() {
                "all" => parts.iter().all(evaluate),
                "any" => parts.iter().any(evaluate),
                "not" => !parts.iter().any(evaluate),
                _ => false,
            }
        }
    }
}
