//! [`Path`]: translates the paths of Redis to those of RFC 9535, which `serde_json_path` evaluates.
//!
//! | in Redis | translated |
//! |---|---|
//! | a legacy path: `.`, `.a`, `a[0]` | the same after `$` |
//! | a bare name with `-`, `:`, `/` and more; `.[0]` | `["name"]`; `[0]` |
//! | a comparison, also `=~` | a [function](super::compare) |
//! | arithmetic, functions and `in` of Redis 8.8 | refused |
//!
//! The other crate for paths, `jsonpath-rust`, lists the values of `$[*]['a','b']` name by name, and Redis object by object.
//!
//! **Cost.** An evaluation cannot be interrupted, and `$..*..*..*` grows with a power of the document's depth. So the translation
//! estimates the worst case from the document's size and depth, in visits of a value.

use super::compare::{self, OPERATORS, PATTERNS_KEPT, STATES_MAX};
use super::text::Extent;
use crate::command::Failure;
use serde_json::Value;

pub(super) const BYTES_MAX: usize = 64 << 10;
/// The most parentheses around a condition.
const NESTING_MAX: usize = 32;
/// A filter counts as so many, since each filter in a filter quadruples the time of the crate's parser.
const FILTER_NESTING: usize = 8;
/// The cost of compiling a regular expression.
const COMPILE_COST: f64 = 100_000.0;

/// A path as a client has sent it.
#[derive(Clone, Copy)]
pub(super) struct Path<'a>(pub(super) &'a str);

/// A path in the syntax of RFC 9535.
pub(super) struct Translated {
    pub(super) text: String,
    pub(super) cost: f64,
    /// Whether it has only single names and indexes.
    pub(super) is_definite: bool,
    /// The name at its end, with the length of the text before it.
    pub(super) last_name: Option<(usize, String)>,
}

impl<'a> Path<'a> {
    pub(super) fn new(text: &'a [u8]) -> Result<Path<'a>, Failure> {
        if text.len() > BYTES_MAX {
            return Err(Failure::Message(format!("ERR a JSON path has at most {BYTES_MAX} bytes")));
        }
        std::str::from_utf8(text).map(Path).map_err(|_| Failure::Text("ERR a JSON path is UTF-8 text"))
    }

    /// Takes a path that may be left out.
    pub(super) fn or_root(rest: &[&'a [u8]]) -> Result<Path<'a>, Failure> {
        match rest {
            [] => Ok(Path(".")),
            [text] => Path::new(text),
            _ => Err(Failure::SYNTAX),
        }
    }

    pub(super) fn is_root(self) -> bool {
        matches!(self.0, "$" | ".")
    }

    /// Returns whether a command replies with one value or an error, instead of an array of all matches.
    pub(super) fn is_legacy(self) -> bool {
        !matches!(self.0.as_bytes(), [b'$'] | [b'$', b'.' | b'[', ..])
    }

    /// Translates the path for a document of this `extent`.
    pub(super) fn translate(self, extent: Extent) -> Result<Translated, Failure> {
        let segments = match self.0 {
            text if self.is_root() || !self.is_legacy() => text[1..].to_owned(),
            text if text.starts_with('.') => text.to_owned(),
            text => format!(".{text}"),
        };
        let (size, depth) = (scan_cost(extent), extent.depth as f64);
        let mut translator = Translator { rest: &segments, size, depth, cost: 0.0, nesting: 0, patterns: 0 };
        match translator.query('$', Nodes::ROOT).filter(|_| translator.rest.is_empty()) {
            // A command may pass over each match, and the matches may contain each other.
            Some((query, nodes)) => {
                Ok(Translated { cost: query.cost + (nodes.overlap - 1.0).max(0.0) * size, ..query })
            }
            None if translator.nesting > NESTING_MAX => {
                Err(Failure::Text("ERR the filters of this JSON path are nested too deeply"))
            }
            None => Err(Failure::Message(format!(
                "ERR invalid JSON path at position {}: a path has names, indexes, slices, wildcards, and filters that compare values",
                self.0.len().saturating_sub(translator.rest.len()) + 1
            ))),
        }
    }
}

/// Returns the cost of one pass over a document.
pub(super) fn scan_cost(extent: Extent) -> f64 {
    (extent.values + extent.bytes / 32) as f64
}

/// Upper bounds for the values that a part of a path selects.
#[derive(Clone, Copy)]
struct Nodes {
    count: f64,
    /// How often one value is among them.
    repeats: f64,
    /// How many of them contain one value.
    overlap: f64,
}

impl Nodes {
    const ROOT: Nodes = Nodes { count: 1.0, repeats: 1.0, overlap: 1.0 };
}

/// One side of a comparison.
enum Operand {
    Literal(Value),
    Query(Translated, Nodes),
}

/// Its methods return `None` at a mistake, which `rest` then begins with.
struct Translator<'a> {
    rest: &'a str,
    size: f64,
    depth: f64,
    cost: f64,
    nesting: usize,
    /// The regular expressions so far.
    patterns: usize,
}

impl<'a> Translator<'a> {
    fn eat(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_start();
        self.rest.strip_prefix(token).map(|rest| self.rest = rest).is_some()
    }

    fn word(&mut self, has: impl Fn(char) -> bool) -> &'a str {
        let rest = self.rest.trim_start();
        let word = rest.split(|letter| !has(letter)).next().unwrap_or_default();
        self.rest = &rest[word.len()..];
        word
    }

    /// Reads a quoted string. A backslash stays unless it escapes a quote or itself, so that `\d` reaches a regular expression.
    fn string(&mut self) -> Option<String> {
        let mut letters = self.rest.trim_start().chars();
        let (quote, mut text) = (letters.next().filter(|quote| matches!(quote, '"' | '\''))?, String::new());
        loop {
            match letters.next()? {
                '\\' => text.push(letters.next().filter(|letter| [quote, '\\'].contains(letter))?),
                letter if letter == quote => break,
                letter => text.push(letter),
            }
        }
        self.rest = letters.as_str();
        Some(text)
    }

    /// Reads the segments after `$` or `@`.
    fn query(&mut self, start: char, mut nodes: Nodes) -> Option<(Translated, Nodes)> {
        let mut query = Translated { text: start.into(), cost: 0.0, is_definite: true, last_name: None };
        loop {
            let descends = self.eat("..");
            let (has_dot, has_bracket) = (descends || self.eat("."), self.eat("["));
            if !has_dot && !has_bracket {
                return Some((Translated { cost: self.cost, ..query }, nodes));
            }
            if descends {
                nodes = Nodes {
                    count: nodes.overlap * self.size,
                    repeats: nodes.overlap,
                    overlap: nodes.overlap * self.depth,
                };
            }
            let (mut selectors, mut count) = (Vec::new(), 0.0);
            while selectors.is_empty() || has_bracket && self.eat(",") {
                let children = Nodes { count: nodes.repeats * self.size, ..nodes };
                let name = if has_bracket { self.string() } else { self.bare_name() };
                let (selector, is_single) = match &name {
                    Some(name) => (Value::from(&**name).to_string(), true),
                    None if self.eat("*") => ("*".to_owned(), false),
                    None if !has_bracket => return None,
                    None if self.eat("?") => (format!("?{}", self.condition(children, FILTER_NESTING)?), false),
                    None => self.index_or_slice()?,
                };
                count += if is_single { nodes.count } else { children.count };
                self.cost += nodes.count * name.as_ref().map_or(0, |name| name.len() / 32) as f64;
                query.is_definite &= is_single && !descends && selectors.is_empty();
                query.last_name = name.map(|name| (query.text.len(), name));
                selectors.push(selector);
            }
            (!has_bracket || self.eat("]")).then_some(())?;
            query.text += &format!("{}[{}]", if descends { ".." } else { "" }, selectors.join(","));
            let width = selectors.len() as f64;
            nodes = Nodes { count, repeats: nodes.repeats * width, overlap: nodes.overlap * width };
            self.cost += count;
        }
    }

    fn bare_name(&mut self) -> Option<String> {
        let name = self.word(|letter| letter.is_alphanumeric() || !letter.is_ascii() || "-_`+#%$^/:@".contains(letter));
        (!name.is_empty()).then(|| name.to_owned())
    }

    /// Returns the selector, and whether it is an index.
    fn index_or_slice(&mut self) -> Option<(String, bool)> {
        const INDEX_MAX: i128 = 1 << 40;
        let mut bounds = Vec::new();
        while bounds.is_empty() || bounds.len() < 3 && self.eat(":") {
            let digits = self.word(|letter| letter.is_ascii_digit() || letter == '-');
            bounds.push(if digits.is_empty() {
                None
            } else {
                Some(digits.parse::<i128>().ok()?.clamp(-INDEX_MAX, INDEX_MAX))
            });
        }
        let is_index = bounds.len() == 1;
        match bounds[..] {
            [None] => return None,
            // Within a filter, the crate finds nothing at a negative index.
            [Some(index @ ..0)] => bounds.push((index < -1).then_some(index + 1)),
            _ => {}
        }
        let texts: Vec<String> =
            bounds.iter().map(|bound| bound.map(|bound| bound.to_string()).unwrap_or_default()).collect();
        Some((texts.join(":"), is_index))
    }

    /// Reads tests that are joined by `&&` and `||`, for each of the `candidates`.
    fn condition(&mut self, candidates: Nodes, nesting: usize) -> Option<String> {
        self.nesting += nesting;
        (self.nesting <= NESTING_MAX).then_some(())?;
        let mut text = self.test(candidates)?;
        while let Some(joint) = ["&&", "||"].into_iter().find(|joint| self.eat(joint)) {
            text = text + joint + &self.test(candidates)?;
        }
        self.nesting -= nesting;
        Some(text)
    }

    fn test(&mut self, candidates: Nodes) -> Option<String> {
        let mut is_negated = false;
        while self.eat("!") {
            is_negated ^= true;
        }
        self.cost += candidates.count;
        let text = if self.eat("(") {
            format!("({})", self.condition(candidates, 1).filter(|_| self.eat(")"))?)
        } else {
            match (self.operand(candidates)?, OPERATORS.iter().position(|operator| self.eat(operator))) {
                (Operand::Query(query, _), None) => query.text,
                (Operand::Literal(value), None) => if value == false { "(!@)" } else { "@" }.to_owned(),
                (left, Some(operator)) => {
                    let right = self.operand(candidates)?;
                    self.cost += self.comparison_cost(&left, OPERATORS[operator], &right, candidates)?;
                    is_negated ^= OPERATORS[operator] == "!=";
                    let [(left_kind, left), (right_kind, right)] = [left, right].map(|operand| match operand {
                        Operand::Literal(value) => ("literal", value.to_string()),
                        Operand::Query(query, _) => ("path", query.text),
                    });
                    format!("compare_{left_kind}_{right_kind}({left},{operator},{right})")
                }
            }
        };
        Some(if is_negated { format!("!{text}") } else { text })
    }

    fn operand(&mut self, candidates: Nodes) -> Option<Operand> {
        let count = candidates.count;
        let (query, nodes) = if self.eat("@") {
            self.query('@', candidates)?
        } else if self.eat("$") {
            self.query('$', Nodes { count, repeats: count, overlap: count })?
        } else if let Some(text) = self.string() {
            self.cost += count * (text.len() / 32) as f64;
            return Some(Operand::Literal(text.into()));
        } else {
            return self
                .word(|letter| letter.is_ascii_alphanumeric() || "+-.".contains(letter))
                .parse()
                .ok()
                .map(Operand::Literal);
        };
        Some(Operand::Query(query, nodes))
    }

    /// Returns `None` for an invalid regular expression.
    fn comparison_cost(&mut self, left: &Operand, operator: &str, right: &Operand, candidates: Nodes) -> Option<f64> {
        // The cost of reading one side for all candidates, and the most values that it has for one of them.
        let [(left_cost, left_values), (right_cost, right_values)] = [left, right].map(|operand| match operand {
            Operand::Literal(value) => (candidates.count * (1 + value.as_str().map_or(0, str::len) / 32) as f64, 1.0),
            Operand::Query(query, nodes) => {
                (nodes.overlap * self.size, if query.is_definite { 1.0 } else { nodes.count })
            }
        });
        if operator != "=~" {
            // A comparison ends with its shorter side.
            return Some(f64::min(left_cost * right_values, right_cost * left_values));
        }
        self.patterns += 1;
        (self.patterns <= PATTERNS_KEPT).then_some(())?;
        let (compilations, states) = match right {
            Operand::Literal(Value::String(pattern)) => {
                compare::compile(pattern).map(|_| (1.0, compare::states(pattern)))?
            }
            Operand::Query(query, nodes) if !query.is_definite || query.text.starts_with('@') => {
                (nodes.count * left_values, STATES_MAX)
            }
            _ => (1.0, STATES_MAX),
        };
        Some(left_cost * right_values * states as f64 + compilations * COMPILE_COST)
    }
}
