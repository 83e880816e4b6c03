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

/// The type of an argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Any bytes.
    String,
    /// A whole number.
    Integer,
    /// A number.
    Double,
    /// A key.
    Key,
    /// A glob pattern.
    Pattern,
    /// A point in time, as seconds or milliseconds since 1970.
    UnixTime,
    /// A keyword.
    PureToken,
    /// One of its arguments.
    OneOf,
    /// All of its arguments.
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

    /// Returns the usual type of an argument with this name.
    fn of(name: &str) -> Kind {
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
    /// Its name; for a group, the names in it.
    pub name: String,
    /// Its type.
    pub kind: Kind,
    /// The token that introduces it, or empty.
    pub token: &'static str,
    /// It may be omitted.
    pub optional: bool,
    /// It may be repeated.
    pub multiple: bool,
    /// Its token is repeated with it.
    pub multiple_token: bool,
    /// The arguments of a group.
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
            None => (word, Kind::of(word)),
            Some((name, kind)) => match Kind::SIMPLE.iter().find(|(_, simple)| *simple == kind) {
                Some((kind, _)) => (name, *kind),
                None => return Err(Malformed("an unknown type")),
            },
        };
        Ok(Argument::new(name.to_owned(), kind, Vec::new()))
    }

    /// Converts a sequence into one argument. A token at its start introduces the rest, unless all are tokens.
    fn sequence(mut list: Vec<Argument>) -> Result<Argument, Malformed> {
        if list.len() == 1 {
            return Ok(list.remove(0));
        }
        let is_introduced = list.first().is_some_and(|head| head.kind == Kind::PureToken && !head.optional)
            && list.iter().any(|argument| argument.kind != Kind::PureToken);
        if !is_introduced {
            return if list.is_empty() {
                Err(Malformed("an empty group"))
            } else {
                Ok(Argument::group(Kind::Block, list))
            };
        }

        let token = list.remove(0).token;
        let alone = list.len() == 1 && list[0].token.is_empty() && !list[0].optional;
        let rest = if alone { list.remove(0) } else { Argument::group(Kind::Block, list) };
        Ok(Argument { token, ..rest })
    }

    /// Returns the minimum number of request arguments, and whether more are allowed.
    fn takes(&self) -> (usize, bool) {
        let inner = self.arguments.iter().map(Argument::takes);
        let (least, more) = match self.kind {
            Kind::Block => inner.fold((0, false), |sum, each| (sum.0 + each.0, sum.1 | each.1)),
            Kind::OneOf => {
                let least = inner.clone().map(|each| each.0).min().unwrap_or(0);
                (least, inner.clone().any(|each| each.1 || each.0 != least))
            }
            _ => (1, false),
        };
        let token = usize::from(!self.token.is_empty() && self.kind != Kind::PureToken);
        if self.optional { (0, true) } else { (least + token, more || self.multiple) }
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

/// Parses the arguments of a command.
///
/// # Errors
/// Brackets do not match, a group is empty, or a type is unknown.
pub fn parse(syntax: &'static str) -> Result<Vec<Argument>, Malformed> {
    let mut rest = syntax;
    let (mut alternatives, closed) = sequences(&mut rest)?;
    match (alternatives.len(), closed) {
        (1, None) => Ok(alternatives.remove(0)),
        (_, None) => Err(Malformed("alternatives outside brackets")),
        _ => Err(Malformed("unexpected closing bracket")),
    }
}

/// Computes the arity for `COMMAND`: the exact number of arguments, or the negated minimum. `names` is 1, or 2 for a
/// subcommand.
pub(super) fn arity(syntax: &'static str, names: i32) -> Result<i32, Malformed> {
    let (least, more) = Argument::group(Kind::Block, parse(syntax)?).takes();
    let least = i32::try_from(least).map_err(|_| Malformed("too many arguments"))? + names;
    Ok(if more { -least } else { least })
}

/// Parses alternative sequences up to a closing bracket, which it returns, or to the end.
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
    let (mut alternatives, closed) = sequences(rest)?;
    if closed != Some(if optional { ']' } else { ')' }) {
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
