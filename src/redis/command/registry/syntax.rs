//! The syntax of a command's arguments: one line of text that gives its arity, and the arguments for `COMMAND DOCS`.
//!
//! ```text
//! key                      an argument; its type follows from its name, or is given after it: value:integer
//! WITHSCORES  ""  *        a literal word: everything that does not begin with a lower-case letter
//! LEFT|RIGHT               one of these words (no spaces)
//! (EX seconds | PERSIST)   one of these sequences (spaces)
//! [COUNT count]            optional
//! (field value)+  [..]+    may be repeated
//! ```
//!
//! A token at the start of a group introduces the group: `[LIMIT offset count]`, `[AGGREGATE SUM|MIN]`. In
//! `[WEIGHTS (weight)+]` it occurs once, before the first argument, and in `[GET pattern]+` each time. Tokens alone are
//! a sequence: `(host port | NO ONE)`.
//!
//! Building the registry computes the arity, which also validates the syntax. The arguments are parsed only when a
//! client asks for them.

use std::fmt;

/// An argument type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// An arbitrary byte string.
    String,
    /// An integer.
    Integer,
    /// A floating-point number.
    Double,
    /// A key.
    Key,
    /// A glob pattern.
    Pattern,
    /// A Unix timestamp in seconds or milliseconds.
    UnixTime,
    /// A keyword.
    PureToken,
    /// A choice between the nested arguments.
    OneOf,
    /// A sequence of nested arguments.
    Block,
}

impl Kind {
    const SIMPLE: [(Kind, &str); 6] = [
        (Kind::String, "string"),
        (Kind::Integer, "integer"),
        (Kind::Double, "double"),
        (Kind::Key, "key"),
        (Kind::Pattern, "pattern"),
        (Kind::UnixTime, "unix-time"),
    ];

    /// Returns the name that clients see.
    pub fn name(self) -> &'static str {
        match self {
            Kind::PureToken => "pure-token",
            Kind::OneOf => "oneof",
            Kind::Block => "block",
            kind => Kind::SIMPLE.iter().find(|(simple, _)| *simple == kind).map_or("string", |(_, name)| name),
        }
    }

    /// Infers an argument's type from its name.
    fn infer(name: &str) -> Kind {
        match name {
            "key" | "key1" | "key2" | "newkey" | "source" | "destination" | "src" | "dst" | "sourcekey" | "destkey" => {
                Kind::Key
            }
            "pattern" => Kind::Pattern,
            "height" | "width" | "latitude" | "longitude" | "radius" | "score" | "timeout" => Kind::Double,
            "unix-time-seconds" | "unix-time-milliseconds" => Kind::UnixTime,
            "bit" | "client-id" | "count" | "cursor" | "db" | "decrement" | "destination-db" | "end" | "increment"
            | "index" | "index1" | "index2" | "len" | "limit" | "milliseconds" | "numkeys" | "offset" | "port"
            | "protover" | "rank" | "seconds" | "slot" | "start" | "stop" | "ttl" | "weight" => Kind::Integer,
            _ => Kind::String,
        }
    }
}

/// One argument, or a group of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Argument {
    /// The argument name. A group's name is its members' names joined with underscores.
    pub name: String,
    /// The argument type.
    pub kind: Kind,
    /// The keyword that precedes the argument, or an empty string.
    pub token: &'static str,
    /// Whether the argument may be omitted.
    pub optional: bool,
    /// Whether the argument may be repeated.
    pub multiple: bool,
    /// Whether the token precedes every repetition.
    pub multiple_token: bool,
    /// A group's nested arguments.
    pub arguments: Vec<Argument>,
}

impl Argument {
    fn new(name: String, kind: Kind, arguments: Vec<Argument>) -> Argument {
        Argument { name, kind, token: "", optional: false, multiple: false, multiple_token: false, arguments }
    }

    /// Creates a group named after its arguments.
    fn group(kind: Kind, arguments: Vec<Argument>) -> Argument {
        let names: Vec<&str> = arguments.iter().map(|argument| argument.name.as_str()).collect();
        Argument::new(names.join("_"), kind, arguments)
    }

    /// Parses a word without spaces: an argument, a token, or several alternatives separated by bars.
    fn word(word: &'static str) -> Result<Argument, Malformed> {
        if word.contains('|') {
            return Ok(Argument::group(Kind::OneOf, word.split('|').map(Argument::word).collect::<Result<_, _>>()?));
        }
        if !word.starts_with(|first: char| first.is_ascii_lowercase()) {
            let token = Argument::new(word.to_ascii_lowercase(), Kind::PureToken, Vec::new());
            return if word.is_empty() {
                Err(Malformed("empty alternative"))
            } else {
                Ok(Argument { token: word, ..token })
            };
        }

        let (name, kind) = match word.split_once(':') {
            None => (word, Kind::infer(word)),
            Some((name, kind)) => match Kind::SIMPLE.iter().find(|(_, simple)| *simple == kind) {
                Some((kind, _)) => (name, *kind),
                None => return Err(Malformed("an unknown type")),
            },
        };
        Ok(Argument::new(name.to_owned(), kind, Vec::new()))
    }

    /// Collapses a sequence into one argument. A leading token becomes its keyword, unless the sequence contains only
    /// tokens.
    fn sequence(mut list: Vec<Argument>) -> Result<Argument, Malformed> {
        if list.len() == 1 {
            return Ok(list.remove(0));
        }
        let has_leading_token = list.first().is_some_and(|head| head.kind == Kind::PureToken && !head.optional)
            && list.iter().any(|argument| argument.kind != Kind::PureToken);
        if !has_leading_token {
            return if list.is_empty() {
                Err(Malformed("an empty group"))
            } else {
                Ok(Argument::group(Kind::Block, list))
            };
        }

        let token = list.remove(0).token;
        let is_single = list.len() == 1 && list[0].token.is_empty() && !list[0].optional;
        let rest = if is_single { list.remove(0) } else { Argument::group(Kind::Block, list) };
        Ok(Argument { token, ..rest })
    }

    /// Returns the minimum number of request arguments, and whether more are allowed.
    fn arg_count(&self) -> (usize, bool) {
        let inner = self.arguments.iter().map(Argument::arg_count);
        let (min_args, allows_more) = match self.kind {
            Kind::Block => inner.fold((0, false), |sum, each| (sum.0 + each.0, sum.1 | each.1)),
            Kind::OneOf => {
                let min_args = inner.clone().map(|each| each.0).min().unwrap_or(0);
                (min_args, inner.clone().any(|each| each.1 || each.0 != min_args))
            }
            _ => (1, false),
        };
        let token = usize::from(!self.token.is_empty() && self.kind != Kind::PureToken);
        if self.optional { (0, true) } else { (min_args + token, allows_more || self.multiple) }
    }
}

/// A malformed syntax string. Rows are constants, so this indicates a bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed(&'static str);

impl fmt::Display for Malformed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "malformed syntax: {}", self.0)
    }
}

/// Parses a command's argument syntax.
///
/// # Errors
/// Fails on mismatched brackets, an empty group or an unknown type.
pub fn parse(syntax: &'static str) -> Result<Vec<Argument>, Malformed> {
    let mut rest = syntax;
    let (mut alternatives, closing_bracket) = sequences(&mut rest)?;
    match (alternatives.len(), closing_bracket) {
        (1, None) => Ok(alternatives.remove(0)),
        (_, None) => Err(Malformed("alternatives outside brackets")),
        _ => Err(Malformed("unexpected closing bracket")),
    }
}

/// Computes the arity for `COMMAND`: the exact number of arguments, or the negated minimum. `names` is 1, or 2 for a
/// subcommand.
pub(super) fn arity(syntax: &'static str, names: i32) -> Result<i32, Malformed> {
    let (min_args, allows_more) = Argument::group(Kind::Block, parse(syntax)?).arg_count();
    let min_args = i32::try_from(min_args).map_err(|_| Malformed("too many arguments"))? + names;
    Ok(if allows_more { -min_args } else { min_args })
}

/// Parses `|`-separated sequences until a closing bracket or the end of input. Also returns the bracket, if any.
fn sequences(rest: &mut &'static str) -> Result<(Vec<Vec<Argument>>, Option<char>), Malformed> {
    let mut alternatives = vec![Vec::new()];
    loop {
        *rest = rest.trim_start();
        let Some(next) = rest.chars().next() else { return Ok((alternatives, None)) };
        match next {
            ')' | ']' => {
                *rest = &rest[1..];
                return Ok((alternatives, Some(next)));
            }
            '|' => {
                *rest = &rest[1..];
                alternatives.push(Vec::new());
            }
            _ => {
                let argument = if matches!(next, '(' | '[') { group(rest)? } else { word(rest)? };
                alternatives.last_mut().expect("the list is not empty").push(argument);
            }
        }
    }
}

fn word(rest: &mut &'static str) -> Result<Argument, Malformed> {
    let end = rest.find([' ', '(', ')', '[', ']']).unwrap_or(rest.len());
    let word = &rest[..end];
    *rest = &rest[end..];
    Argument::word(word)
}

fn group(rest: &mut &'static str) -> Result<Argument, Malformed> {
    let optional = rest.starts_with('[');
    *rest = &rest[1..];
    let (mut alternatives, closing_bracket) = sequences(rest)?;
    if closing_bracket != Some(if optional { ']' } else { ')' }) {
        return Err(Malformed("mismatched brackets"));
    }

    let mut argument = if alternatives.len() == 1 {
        Argument::sequence(alternatives.remove(0))?
    } else {
        let alternatives = alternatives.into_iter().map(Argument::sequence).collect::<Result<_, _>>()?;
        Argument::group(Kind::OneOf, alternatives)
    };
    argument.optional |= optional;
    if let Some(after) = rest.strip_prefix('+') {
        *rest = after;
        argument.multiple = true;
        argument.multiple_token = !argument.token.is_empty();
    }
    Ok(argument)
}
