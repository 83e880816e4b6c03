//! Aliases kept for compatibility with the first release.
#![allow(missing_docs, reason = "documented under the current names")]

use super::Stream;
pub use super::{AnnotatedPosition as RemarkedPlace, Annotation as Remark, position as place};
use crate::env::Env;

pub mod remark {
    pub use crate::replication::annotation::{AnnotatedPosition as RemarkedPlace, Annotation as Remark, *};
}

#[doc(hidden)]
impl RemarkedPlace {
    pub fn remark(&mut self, line: &[u8]) {
        self.annotate(line);
    }
}

#[doc(hidden)]
impl<E: Env> Stream<E> {
    pub fn on_news(&self, wake: impl Fn() + Send + Sync + 'static) {
        self.on_append(wake);
    }
}
