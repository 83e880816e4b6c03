//! Reference implementation for paths: translates them to RFC 9535 and evaluates them with `serde_json_path`.
//!
//! That crate's operators compare integers as doubles and reject multi-valued paths, so comparisons are translated to
//! functions.

use regex::Regex;
use serde_json::Value;
use serde_json_path::JsonPath;
use serde_json_path::functions::{LogicalType, NodesType, ValueType};
use std::cmp::Ordering;

/// Translated paths refer to operators by their index in this array. `!=` is translated as a negated `==`.
pub(super) const OPERATORS: [&str; 7] = ["==", "!=", "<=", ">=", "<", ">", "=~"];

/// Returns the matches for a `$` path, or `None` if the path is invalid.
pub(super) fn find<'v>(path: &str, root: &'v Value) -> Option<Vec<&'v Value>> {
    let mut translator = Translator { rest: path.strip_prefix('$')? };
    let translated = translator.query('$')?;
    if !translator.rest.is_empty() {
        return None;
    }
    Some(JsonPath::parse(&translated).ok()?.query(root).all())
}

struct Translator<'a> {
    rest: &'a str,
}

/// One side of a comparison.
enum Term {
    Literal(Value),
    Query(String),
}

impl<'a> Translator<'a> {
    fn eat(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_start();
        self.rest.strip_prefix(token).map(|rest| self.rest = rest).is_some()
    }

    fn word(&mut self, predicate: impl Fn(char) -> bool) -> &'a str {
        let rest = self.rest.trim_start();
        let word = rest.split(|ch| !predicate(ch)).next().unwrap_or_default();
        self.rest = &rest[word.len()..];
        word
    }

    fn string(&mut self) -> Option<String> {
        let mut chars = self.rest.trim_start().chars();
        let quote = chars.next().filter(|quote| matches!(quote, '"' | '\''))?;
        let mut text = String::new();
        loop {
            match chars.next()? {
                '\\' => text.push(chars.next().filter(|ch| [quote, '\\'].contains(ch))?),
                ch if ch == quote => break,
                ch => text.push(ch),
            }
        }
        self.rest = chars.as_str();
        Some(text)
    }

    /// Reads the segments after `$` or `@`.
    fn query(&mut self, start: char) -> Option<String> {
        let mut query = String::from(start);
        loop {
            let descends = self.eat("..");
            let has_dot = descends || self.eat(".");
            let has_bracket = self.eat("[");
            if !has_dot && !has_bracket {
                return Some(query);
            }

            let mut selectors = Vec::new();
            while selectors.is_empty() || has_bracket && self.eat(",") {
                let name = if has_bracket { self.string() } else { self.bare_name() };
                selectors.push(match name {
                    Some(name) => Value::from(name).to_string(),
                    None if self.eat("*") => "*".to_owned(),
                    None if !has_bracket => return None,
                    None if self.eat("?") => format!("?{}", self.condition()?),
                    None => self.index_or_slice()?,
                });
            }

            if has_bracket && !self.eat("]") {
                return None;
            }
            query += &format!("{}[{}]", if descends { ".." } else { "" }, selectors.join(","));
        }
    }

    fn bare_name(&mut self) -> Option<String> {
        let name = self.word(|ch| ch.is_alphanumeric() || !ch.is_ascii() || "-_`~+#%$^/:@".contains(ch));
        (!name.is_empty()).then(|| name.to_owned())
    }

    fn index_or_slice(&mut self) -> Option<String> {
        let mut bounds = Vec::new();
        while bounds.is_empty() || bounds.len() < 3 && self.eat(":") {
            let digits = self.word(|ch| ch.is_ascii_digit() || ch == '-');
            bounds.push(if digits.is_empty() { None } else { Some(digits.parse::<i64>().ok()?) });
        }

        match bounds[..] {
            [None] => return None,
            // The crate does not match negative indexes inside filters, so use an equivalent slice.
            [Some(index @ ..0)] => bounds.push((index < -1).then_some(index + 1)),
            _ => {}
        }

        let texts: Vec<String> =
            bounds.iter().map(|bound| bound.map(|bound| bound.to_string()).unwrap_or_default()).collect();
        Some(texts.join(":"))
    }

    fn condition(&mut self) -> Option<String> {
        let mut text = self.test()?;
        while let Some(op) = ["&&", "||"].into_iter().find(|op| self.eat(op)) {
            text = text + op + &self.test()?;
        }
        Some(text)
    }

    fn test(&mut self) -> Option<String> {
        let mut is_negated = false;
        while self.eat("!") {
            is_negated ^= true;
        }

        let text = if self.eat("(") {
            let inner = self.condition()?;
            self.eat(")").then(|| format!("({inner})"))?
        } else {
            match (self.term()?, OPERATORS.iter().position(|operator| self.eat(operator))) {
                (Term::Query(query), None) => query,
                (Term::Literal(value), None) => if value == false { "(!@)" } else { "@" }.to_owned(),
                (left, Some(operator)) => {
                    is_negated ^= OPERATORS[operator] == "!=";
                    let [(left_kind, left), (right_kind, right)] = [left, self.term()?].map(|term| match term {
                        Term::Literal(value) => ("literal", value.to_string()),
                        Term::Query(query) => ("path", query),
                    });
                    format!("compare_{left_kind}_{right_kind}({left},{operator},{right})")
                }
            }
        };
        Some(if is_negated { format!("!{text}") } else { text })
    }

    fn term(&mut self) -> Option<Term> {
        if self.eat("@") {
            return self.query('@').map(Term::Query);
        }
        if self.eat("$") {
            return self.query('$').map(Term::Query);
        }
        if let Some(text) = self.string() {
            return Some(Term::Literal(text.into()));
        }
        self.word(|ch| ch.is_ascii_alphanumeric() || "+-.".contains(ch)).parse().ok().map(Term::Literal)
    }
}

fn order(left: &Value, right: &Value) -> Option<Ordering> {
    match (left, right) {
        (Value::Number(left), Value::Number(right)) => match left.as_i128().zip(right.as_i128()) {
            Some((left, right)) => Some(left.cmp(&right)),
            None => left.as_f64().partial_cmp(&right.as_f64()),
        },
        (Value::String(left), Value::String(right)) => Some(left.cmp(right)),
        (Value::Bool(left), Value::Bool(right)) => Some(left.cmp(right)),
        _ => (left == right).then_some(Ordering::Equal),
    }
}

fn compare_any(left: &[&Value], operator: &ValueType<'_>, right: &[&Value]) -> LogicalType {
    let operator = operator.as_value().and_then(|index| OPERATORS.get(index.as_u64()? as usize)).unwrap_or(&"");
    let compare = |left: &Value, right: &Value| match (*operator, left, right) {
        ("=~", Value::String(text), Value::String(pattern)) => {
            Regex::new(pattern).is_ok_and(|regex| regex.is_match(text))
        }
        _ => match order(left, right) {
            Some(Ordering::Less) => operator.starts_with('<'),
            Some(Ordering::Equal) => operator.ends_with('='),
            Some(Ordering::Greater) => operator.starts_with('>'),
            None => false,
        },
    };
    left.iter().any(|left| right.iter().any(|right| compare(left, right))).into()
}

#[serde_json_path::function]
fn compare_path_path(left: NodesType, operator: ValueType, right: NodesType) -> LogicalType {
    compare_any(&left.all(), &operator, &right.all())
}

#[serde_json_path::function]
fn compare_path_literal(left: NodesType, operator: ValueType, right: ValueType) -> LogicalType {
    compare_any(&left.all(), &operator, right.as_value().as_slice())
}

#[serde_json_path::function]
fn compare_literal_path(left: ValueType, operator: ValueType, right: NodesType) -> LogicalType {
    compare_any(left.as_value().as_slice(), &operator, &right.all())
}

#[serde_json_path::function]
fn compare_literal_literal(left: ValueType, operator: ValueType, right: ValueType) -> LogicalType {
    compare_any(left.as_value().as_slice(), &operator, right.as_value().as_slice())
}
