//! [`Path`]: parses the Redis dialect of JSONPath.
//!
//! It follows RFC 9535, with these differences:
//!
//! - A legacy path such as `.`, `.a` or `a[0]` has an implicit leading `$`.
//! - A bare name may have `-`, `:`, `/`, `~` and more. A dot may precede a bracket. In a filter, `@a` is `@.a`.
//! - A comparison is true if it holds for any pair of operand values. `=~` matches a regular expression.
//! - Functions are not supported, nor are the arithmetic and `in` operators that Redis 8.10 adds. Arithmetic needs
//!   spaces there, so `@.a+1` names the member `a+1` in every release of Redis, as it does here.

use super::format::MemberName;
use super::pattern::{PATTERNS_MAX, Pattern};
use super::{text, token};
use crate::command::{Ctx, Failure};
use std::str::Chars;

const BYTES_MAX: usize = 64 << 10;
/// Maximum parenthesis depth in a condition. Commands replayed from a master or a log get the higher limit.
const NESTING_MAX: usize = 32;
const REPLAYED_NESTING_MAX: usize = 128;
/// Nesting levels charged per filter, whose evaluation uses more stack.
const FILTER_NESTING: usize = 8;
/// Indexes are clamped to this magnitude, which exceeds any array length.
const INDEX_MAX: i128 = 1 << 40;

/// An unparsed path, as sent by the client.
#[derive(Clone, Copy)]
pub(super) struct Path<'a>(pub(super) &'a str);

/// A parsed path.
#[derive(Debug)]
pub(super) struct ParsedPath {
    pub(super) segments: Vec<PathSegment>,
    /// The absolute (`$`) paths used inside filters.
    pub(super) absolute: Vec<Vec<PathSegment>>,
}

#[derive(Debug)]
pub(super) struct PathSegment {
    /// Whether the selectors apply at any depth.
    pub(super) descends: bool,
    pub(super) selectors: Vec<Selector>,
}

#[derive(Debug)]
pub(super) enum Selector {
    Name(MemberName),
    Wildcard,
    Index(i64),
    Slice { start: Option<i64>, end: Option<i64>, step: i64 },
    Filter(Test),
}

/// A filter condition.
#[derive(Debug)]
pub(super) enum Test {
    Any(Vec<Test>),
    All(Vec<Test>),
    Not(Box<Test>),
    Constant(bool),
    Exists(Operand),
    Compare(Operand, Comparison, Operand),
    /// `=~` with a literal pattern.
    Matches(Operand, Pattern),
    /// `=~` with patterns read from the document.
    MatchesValue(Operand, Operand),
}

/// A comparison operator, represented as the orderings that satisfy it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Comparison {
    pub(super) less: bool,
    pub(super) equal: bool,
    pub(super) greater: bool,
}

/// One side of a comparison.
#[derive(Debug)]
pub(super) enum Operand {
    /// A scalar, as JSON text.
    Literal(Vec<u8>),
    Relative(Vec<PathSegment>),
    /// An index into [`ParsedPath::absolute`].
    Absolute(usize),
}

impl ParsedPath {
    /// Returns whether the path consists only of single names and indexes, and so matches at most one value.
    pub(super) fn is_definite(&self) -> bool {
        let is_single =
            |segment: &PathSegment| matches!(segment.selectors[..], [Selector::Name(_) | Selector::Index(_)]);
        self.segments.iter().all(|segment| !segment.descends && is_single(segment))
    }
}

impl<'a> Path<'a> {
    pub(super) fn new(ctx: &Ctx<'_>, text: &'a [u8]) -> Result<Path<'a>, Failure> {
        if text.len() > BYTES_MAX && !ctx.source().is_replayed() {
            return Err(Failure::Message(format!("ERR a JSON path may have at most {BYTES_MAX} bytes")));
        }
        std::str::from_utf8(text).map(Path).map_err(|_| Failure::Text("ERR a JSON path is UTF-8 text"))
    }

    /// Takes an optional path argument, which defaults to the root.
    pub(super) fn or_root(ctx: &Ctx<'_>, rest: &[&'a [u8]]) -> Result<Path<'a>, Failure> {
        match rest {
            [] => Ok(Path(".")),
            [text] => Path::new(ctx, text),
            // Redis ignores extra arguments but still replicates them.
            [text, ..] if ctx.source().is_replayed() => Path::new(ctx, text),
            _ => Err(Failure::SYNTAX),
        }
    }

    pub(super) fn is_root(self) -> bool {
        matches!(self.0, "$" | ".")
    }

    /// Returns whether the path uses legacy syntax, for which commands reply with one value or an error instead of an
    /// array of matches.
    pub(super) fn is_legacy(self) -> bool {
        !matches!(self.0.as_bytes(), [b'$'] | [b'$', b'.' | b'[', ..])
    }

    /// Parses the path. Replayed commands get higher limits, because the server that produced them already accepted
    /// them.
    pub(super) fn parse(self, ctx: &Ctx<'_>) -> Result<ParsedPath, Failure> {
        let is_replayed = ctx.source().is_replayed();
        let dotted;
        let rest = match self.0 {
            text if self.is_root() || !self.is_legacy() => &text[1..],
            text if text.starts_with('.') => text,
            text => {
                dotted = format!(".{text}");
                &dotted
            }
        };

        let nesting_max = if is_replayed { REPLAYED_NESTING_MAX } else { NESTING_MAX };
        let mut parser = Parser {
            rest,
            is_replayed,
            nesting: 0,
            nesting_max,
            pattern_count: 0,
            absolute: Vec::new(),
            has_arithmetic: false,
        };
        let segments = parser.segments(Vec::new());
        match segments {
            Some(segments) if parser.rest.is_empty() => Ok(ParsedPath { segments, absolute: parser.absolute }),
            _ if parser.has_arithmetic => Err(Failure::Text(
                "ERR invalid JSON path: filters do not support arithmetic; if you mean a member name, write it as ['name']",
            )),
            _ if parser.nesting > nesting_max => {
                Err(Failure::Text("ERR the filters of this JSON path are nested too deeply"))
            }
            _ => Err(Failure::Message(format!(
                "ERR invalid JSON path at position {}: a path has names, indexes, slices, wildcards, and filters that compare values",
                self.0.len().saturating_sub(parser.rest.len()) + 1
            ))),
        }
    }
}

fn is_bare_name_char(ch: char) -> bool {
    ch.is_alphanumeric() || !ch.is_ascii() || "-_`~+#%$^/:@".contains(ch)
}

/// Returns whether a bare name ends with an arithmetic operator and `@`.
fn ends_with_operand(name: &str) -> bool {
    name.strip_suffix('@').is_some_and(|rest| rest.ends_with(['+', '-', '/', '%']))
}

fn name_selector(name: &str) -> Selector {
    let mut token = Vec::with_capacity(name.len() + 3);
    token::put(&mut token, name);
    token.push(b':');
    Selector::Name(MemberName::new(token))
}

/// Decodes the escape sequence that starts with a backslash and `ch`, and continues in `rest`.
fn unescape(ch: char, rest: &mut Chars<'_>) -> Option<char> {
    match ch {
        'b' => Some('\u{8}'),
        'f' => Some('\u{c}'),
        'n' => Some('\n'),
        'r' => Some('\r'),
        't' => Some('\t'),
        '/' => Some('/'),
        'u' => {
            let first = code_unit(rest)?;
            if let Some(decoded) = char::from_u32(first.into()) {
                return Some(decoded);
            }

            // A surrogate is only valid as half of a pair.
            *rest = rest.as_str().strip_prefix("\\u")?.chars();
            char::decode_utf16([first, code_unit(rest)?]).next()?.ok()
        }
        _ => None,
    }
}

/// Reads a UTF-16 code unit from four hexadecimal digits.
fn code_unit(digits: &mut Chars<'_>) -> Option<u16> {
    (0..4).try_fold(0, |unit, _| Some(unit << 4 | digits.next()?.to_digit(16)? as u16))
}

/// Path parser. On a syntax error its methods return `None`, with `rest` pointing at the error.
struct Parser<'a> {
    rest: &'a str,
    is_replayed: bool,
    nesting: usize,
    nesting_max: usize,
    /// Number of regular expressions parsed so far.
    pattern_count: usize,
    absolute: Vec<Vec<PathSegment>>,
    /// Whether parsing stopped at arithmetic such as `@.a+@.b`.
    has_arithmetic: bool,
}

impl<'a> Parser<'a> {
    fn eat(&mut self, prefix: &str) -> bool {
        self.rest = self.rest.trim_start();
        let Some(rest) = self.rest.strip_prefix(prefix) else { return false };
        self.rest = rest;
        true
    }

    fn expect(&mut self, prefix: &str) -> Option<()> {
        self.eat(prefix).then_some(())
    }

    fn word(&mut self, predicate: impl Fn(char) -> bool) -> &'a str {
        let rest = self.rest.trim_start();
        let word = rest.split(|ch| !predicate(ch)).next().unwrap_or_default();
        self.rest = &rest[word.len()..];
        word
    }

    /// Parses a quoted string, with the escapes defined in RFC 9535, section 2.3.1.1.
    fn string(&mut self) -> Option<String> {
        let mut chars = self.rest.trim_start().chars();
        let quote = chars.next().filter(|quote| matches!(quote, '"' | '\''))?;
        let mut text = String::new();
        loop {
            match chars.next()? {
                '\\' => match chars.next()? {
                    ch if ch == quote || ch == '\\' => text.push(ch),
                    ch => text.push(unescape(ch, &mut chars)?),
                },
                ch if ch == quote => break,
                ch => text.push(ch),
            }
        }
        self.rest = chars.as_str();
        Some(text)
    }

    /// Parses path segments and appends them to `segments`.
    fn segments(&mut self, mut segments: Vec<PathSegment>) -> Option<Vec<PathSegment>> {
        loop {
            let descends = self.eat("..");
            let has_dot = descends || self.eat(".");
            let selectors = if self.eat("[") {
                self.bracketed()?
            } else if has_dot {
                vec![self.bare_selector()?]
            } else {
                return Some(segments);
            };
            segments.push(PathSegment { descends, selectors });
        }
    }

    /// Parses the segments after `$` or `@` in a filter, where the leading dot is optional.
    fn inner_segments(&mut self) -> Option<Vec<PathSegment>> {
        let mut segments = Vec::new();
        if self.rest.starts_with(|ch: char| ch == '*' || !ch.is_whitespace() && is_bare_name_char(ch)) {
            segments.push(PathSegment { descends: false, selectors: vec![self.bare_selector()?] });
        }
        self.segments(segments)
    }

    fn bare_selector(&mut self) -> Option<Selector> {
        match self.word(is_bare_name_char) {
            "" => self.expect("*").map(|()| Selector::Wildcard),
            // Redis allows no `@` in a bare name, and so rejects `@.a+@.b` instead of looking for the member `a+@`.
            name if self.nesting > 0 && !self.is_replayed && ends_with_operand(name) => {
                self.has_arithmetic = true;
                None
            }
            name => Some(name_selector(name)),
        }
    }

    /// Parses the selectors after an opening bracket.
    fn bracketed(&mut self) -> Option<Vec<Selector>> {
        let mut selectors = Vec::new();
        while selectors.is_empty() || self.eat(",") {
            let selector = if let Some(name) = self.string() {
                name_selector(&name)
            } else if self.eat("*") {
                Selector::Wildcard
            } else if self.eat("?") {
                Selector::Filter(self.condition(FILTER_NESTING)?)
            } else {
                self.index_or_slice()?
            };
            selectors.push(selector);
        }
        self.expect("]")?;
        Some(selectors)
    }

    fn index_or_slice(&mut self) -> Option<Selector> {
        let mut bounds = Vec::new();
        while bounds.is_empty() || bounds.len() < 3 && self.eat(":") {
            let bound = match self.word(|ch| ch.is_ascii_digit() || ch == '-') {
                "" => None,
                digits => Some(digits.parse::<i128>().ok()?.clamp(-INDEX_MAX, INDEX_MAX) as i64),
            };
            bounds.push(bound);
        }

        match bounds[..] {
            [start, end] | [start, end, None] => Some(Selector::Slice { start, end, step: 1 }),
            [start, end, Some(step)] => Some(Selector::Slice { start, end, step }),
            _ => bounds[0].map(Selector::Index),
        }
    }

    /// Parses a sequence of tests joined by `&&` and `||`.
    fn condition(&mut self, nesting: usize) -> Option<Test> {
        self.nesting += nesting;
        if self.nesting > self.nesting_max {
            return None;
        }

        let mut alternatives = Vec::new();
        while alternatives.is_empty() || self.eat("||") {
            let mut tests = vec![self.test()?];
            while self.eat("&&") {
                tests.push(self.test()?);
            }
            alternatives.push(if tests.len() == 1 { tests.remove(0) } else { Test::All(tests) });
        }

        self.nesting -= nesting;
        Some(if alternatives.len() == 1 { alternatives.remove(0) } else { Test::Any(alternatives) })
    }

    fn test(&mut self) -> Option<Test> {
        let mut is_negated = false;
        while self.eat("!") {
            is_negated = !is_negated;
        }
        let test = if self.eat("(") {
            let inner = self.condition(1)?;
            self.expect(")")?;
            inner
        } else {
            self.comparison()?
        };
        Some(if is_negated { Test::Not(test.into()) } else { test })
    }

    /// Parses a comparison or a lone operand.
    fn comparison(&mut self) -> Option<Test> {
        let left = self.operand()?;
        let Some(operator) = ["==", "!=", "<=", ">=", "<", ">", "=~"].into_iter().find(|operator| self.eat(operator))
        else {
            return Some(match left {
                Operand::Literal(token) => Test::Constant(token != b"false"),
                path => Test::Exists(path),
            });
        };

        let right = self.operand()?;
        if operator == "=~" {
            return self.pattern_test(left, right);
        }

        let comparison = Comparison {
            less: operator.starts_with('<'),
            equal: operator.ends_with('='),
            greater: operator.starts_with('>'),
        };
        let test = Test::Compare(left, comparison, right);
        Some(if operator == "!=" { Test::Not(test.into()) } else { test })
    }

    fn pattern_test(&mut self, left: Operand, right: Operand) -> Option<Test> {
        self.pattern_count += 1;
        if self.pattern_count > PATTERNS_MAX && !self.is_replayed {
            return None;
        }

        let pattern = match &right {
            Operand::Literal(token) if token.starts_with(b"\"") => {
                String::from_utf8(token::unquote(token).into()).ok()?
            }
            _ => return Some(Test::MatchesValue(left, right)),
        };
        if !self.is_replayed {
            return Some(Test::Matches(left, Pattern::new(&pattern)?));
        }

        // In Redis an invalid pattern matches nothing.
        Some(Pattern::replayed(&pattern).map_or(Test::Constant(false), |pattern| Test::Matches(left, pattern)))
    }

    fn operand(&mut self) -> Option<Operand> {
        if self.eat("@") {
            return self.inner_segments().map(Operand::Relative);
        }
        if self.eat("$") {
            let segments = self.inner_segments()?;
            self.absolute.push(segments);
            return Some(Operand::Absolute(self.absolute.len() - 1));
        }

        if let Some(text) = self.string() {
            let mut token = Vec::new();
            token::put(&mut token, &text);
            return Some(Operand::Literal(token));
        }
        let word = self.word(|ch| ch.is_ascii_alphanumeric() || "+-.".contains(ch));
        text::compact(word.as_bytes()).ok().map(|literal| Operand::Literal(literal.text))
    }
}
