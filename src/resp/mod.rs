//! Layer 2: the Redis wire protocol, RESP2 and RESP3, without any I/O.
//!
//! [`Parser`] splits the bytes of a client into requests, which are byte ranges of the caller's read buffer.
//! [`Encoder`] writes replies into a byte vector. Neither uses a socket, a clock or a lock. So a test, a fuzzer and a
//! simulated world call them exactly as the server does. Command logs have the same format, without the forms that only
//! clients may use; their reader is in `persistence`.
//!
//! Source: the Redis serialization protocol specification, and `networking.c` of Redis 7.0 for details that it leaves
//! open.

mod deferred;
mod encoder;
mod inline;
mod parser;

#[doc(hidden)]
pub use deferred::ReplyStream;
pub use encoder::{Encoder, Protocol, decimal, spell};
pub use parser::{Args, Limits, Parser, ProtocolError, requests_of};
