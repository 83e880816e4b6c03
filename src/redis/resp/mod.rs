//! Layer 2: the Redis wire protocol, RESP2 and RESP3, without any I/O.
//!
//! [`Parser`] splits client input into requests, which are byte ranges in the caller's read buffer. [`Encoder`] writes
//! replies into a byte vector. Neither uses sockets, clocks or locks, so tests, fuzzers and the simulator call them
//! exactly as the server does. Command logs use the same format minus the client-only forms, and are read by
//! `persistence`.
//!
//! Source: the Redis serialization protocol specification, and `networking.c` of Redis 7.0 for details that it leaves
//! open.

mod deferred;
mod encoder;
mod inline;
mod parser;

pub use deferred::ReplyStream;
pub use encoder::{Encoder, Protocol, decimal, spell};
pub use parser::{Args, Limits, Parser, ProtocolError, requests_of};
