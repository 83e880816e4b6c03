//! Parses `--name value` options.

use crate::Result;

/// The remaining command-line arguments.
pub struct Arguments<'a> {
    rest: std::slice::Iter<'a, &'a str>,
    last: &'a str,
    usage: &'static str,
}

impl<'a> Arguments<'a> {
    /// Creates a parser whose errors include `usage`.
    pub fn new(words: &'a [&'a str], usage: &'static str) -> Arguments<'a> {
        Arguments { rest: words.iter(), last: "", usage }
    }

    /// Returns the next option's name.
    pub fn next(&mut self) -> Option<&'a str> {
        self.last = self.rest.next()?;
        Some(self.last)
    }

    /// Returns the value of the option whose name was read last.
    pub fn value(&mut self) -> Result<&'a str> {
        self.rest.next().copied().ok_or_else(|| self.wrong())
    }

    /// Returns the value as a number.
    pub fn number(&mut self) -> Result<u64> {
        self.value()?.parse().map_err(|_| self.wrong())
    }

    /// Parses the value as a comma-separated list.
    pub fn list<T>(&mut self, parse: impl FnMut(&str) -> Option<T>) -> Result<Vec<T>> {
        self.value()?.split(',').map(parse).collect::<Option<_>>().ok_or_else(|| self.wrong())
    }

    /// Returns an error that rejects the option whose name was read last.
    pub fn wrong(&self) -> String {
        format!("{} is not understood; usage:\n{}", self.last, self.usage)
    }
}
