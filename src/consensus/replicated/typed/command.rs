//! [`CommandDef`]: a command with a typed argument and reply.

use std::any::TypeId;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::SystemTime;

use super::Types;
use super::format::{Message, command_name};
use crate::replicated::format::malformed;
use crate::replicated::{AsyncReplicated, Call, Cluster, Data, Replicated, Wait};
use aidb_engine::base::sorted_map::SortedMap;
use aidb_engine::base::{Error, ErrorKind, Result};
use aidb_engine::typed::message::MessageCodec;
use aidb_engine::typed::{Codec, CodecError, EncodeValue, Plain};

/// The name of a command, with its argument type `A`, its reply type `R` and their codec `C`. Usually a constant.
///
/// ```no_run
/// # mod aidb { pub use {aidb_consensus::*, aidb_engine::*}; }
/// use aidb::MapDef;
/// use aidb::replicated::{Cluster, CommandDef, Replicated};
///
/// const VISITS: MapDef<String, u64> = MapDef::new("visits");
/// const VISIT: CommandDef<String, u64> = CommandDef::new("visit");
///
/// let cluster = Cluster::new("127.0.0.1:7000", ["127.0.0.1:7000"]).define(VISIT, |data, page| {
///     let count = data.map(VISITS)?.get(&page)?.unwrap_or(0) + 1;
///     data.map(VISITS)?.put(&page, &count)?;
///     Ok(count)
/// });
/// let db = Replicated::open("data", cluster, Default::default())?;
/// println!("visit {}", db.invoke(VISIT, "home")?);
/// # Ok::<(), aidb::Error>(())
/// ```
///
/// # Rolling upgrades
/// A command runs at the leader, which may have an older or newer release of your application than the caller.
///
/// | The leader | The call |
/// |---|---|
/// | lacks the command, or has only another version or codec | fails with `InvalidArgument`, and has no effect |
/// | cannot decode the argument, lacks one of its `Json` fields, or has a contradicting `Postcard` schema | fails with `Decode`, and has no effect |
/// | sends a reply with more `Json` fields | succeeds without them |
/// | sends any other reply that the caller cannot decode | fails with `Unknown`, but has taken effect |
///
/// Raise the [version](Self::version) whenever an older leader must not run the call. Define both versions until all
/// nodes have the new one, and only then start to invoke it.
pub struct CommandDef<'a, A, R, C = Plain> {
    name: &'a str,
    version: u32,
    types: Types<A, R, C>,
}

/// The reply type of a command, which tells whether the command has failed.
///
/// It is implemented for `Result` and for common standard types. For a type of your own, write
/// `impl Reply for Receipt {}`.
#[diagnostic::on_unimplemented(note = "add `impl aidb::replicated::Reply for {Self} {{}}`, or reply with a `Result`")]
pub trait Reply {
    /// Returns true if the command's writes must be discarded. The caller gets the reply either way.
    fn is_error(&self) -> bool {
        false
    }
}

impl<T, E> Reply for Result<T, E> {
    fn is_error(&self) -> bool {
        self.is_err()
    }
}

macro_rules! replies {
    ($($type:ty $(where $($parameter:ident)+)?;)*) => {$(impl $(<$($parameter),+>)? Reply for $type {})*};
}

replies! {
    (); bool; char; String; SystemTime; f32; f64;
    u8; u16; u32; u64; u128; usize; i8; i16; i32; i64; i128; isize;
    Option<T> where T; Vec<T> where T; std::ops::Range<T> where T;
    BTreeSet<T> where T; BTreeMap<K, V> where K V;
    (A,) where A; (A, B) where A B; (A, B, C) where A B C; (A, B, C, D) where A B C D;
}

impl<T, const N: usize> Reply for [T; N] {}

#[expect(clippy::disallowed_types, reason = "the application's reply may be one")]
impl<T, S> Reply for std::collections::HashSet<T, S> {}

#[expect(clippy::disallowed_types, reason = "the application's reply may be one")]
impl<K, V, S> Reply for std::collections::HashMap<K, V, S> {}

impl<'a, A, R, C> CommandDef<'a, A, R, C> {
    /// Defines version 1 of the command `name`. It does not collide with an untyped command of that name.
    pub const fn new(name: &'a str) -> Self
    where
        R: Reply,
        C: Codec<A> + Codec<R>,
    {
        CommandDef { name, version: 1, types: PhantomData }
    }

    /// Returns another version of the command, which a leader runs only if it has defined that very version.
    #[must_use]
    pub const fn version(self, version: u32) -> Self {
        CommandDef { version, ..self }
    }

    /// Returns the name.
    pub const fn name(&self) -> &'a str {
        self.name
    }
}

impl<A: 'static, R: 'static, C: Codec<A> + Codec<R>> CommandDef<'_, A, R, C> {
    fn full_name(&self) -> String {
        command_name(self.name, self.version, [<C as Codec<A>>::format_id(), <C as Codec<R>>::format_id()])
    }

    fn start(
        &self,
        calls: &AsyncReplicated,
        once: Option<&[u8]>,
        argument: &(impl EncodeValue<A, C> + ?Sized),
    ) -> (Call<Vec<u8>>, ExpectedReply) {
        let name = self.full_name();
        let codecs = &calls.shared.maps.codecs;
        let call = match (encode(&codecs.get::<A, C>(), &name, argument), once) {
            (Ok(encoded), Some(key)) => calls.call_once(key, &name, encoded),
            (Ok(encoded), None) => calls.call(&name, encoded),
            (Err(cause), _) => {
                Call::failed(codec_error(ErrorKind::InvalidArgument, "encode the argument", &name, &cause))
            }
        };
        (call, ExpectedReply { name, codec: codecs.get::<R, C>() })
    }
}

/// The codecs of the arguments and replies that this node has used. No `Env` call is made under the lock.
#[derive(Default)]
pub(crate) struct MessageCodecs(parking_lot::RwLock<SortedMap<TypeId, Arc<MessageCodec>>>);

impl MessageCodecs {
    fn get<V: 'static, C: Codec<V>>(&self) -> Arc<MessageCodec> {
        self.get_or_add(TypeId::of::<(V, C)>(), MessageCodec::new::<V, C>)
    }

    fn get_or_add(&self, types: TypeId, new: fn() -> MessageCodec) -> Arc<MessageCodec> {
        let known = self.0.read().get(&types).cloned();
        known.unwrap_or_else(|| {
            let codec = Arc::new(new());
            self.0.write().entry(types).or_insert(codec).clone()
        })
    }
}

fn encode<V, C>(
    codec: &MessageCodec,
    command: &str,
    value: &(impl EncodeValue<V, C> + ?Sized),
) -> Result<Vec<u8>, CodecError> {
    let mut encoded = Vec::new();
    value.encode_value(&mut encoded)?;
    Ok(Message { shape: codec.shape(), value: &encoded }.encode(command))
}

struct ExpectedReply {
    /// The full name of the command.
    name: String,
    codec: Arc<MessageCodec>,
}

impl ExpectedReply {
    fn decode<R, C: Codec<R>>(&self, reply: &[u8]) -> Result<R> {
        let name = &self.name;
        let Some(Message { shape, value }) = Message::decode(name, reply) else {
            return Err(Error::invalid_argument(format_args!(
                "the command {name:?} has not run, because another command or version has used its idempotency key"
            )));
        };
        // A reply is not stored again, so the caller loses nothing by skipping the fields of a newer leader.
        self.codec.check(shape).and_then(|()| C::decode_without(value, &["**"])).map_err(|cause| {
            let message = format!("the command {name:?} has run, but this node cannot decode its reply: {cause}");
            Error::new(ErrorKind::Unknown, message)
        })
    }
}

#[cold]
fn codec_error(kind: ErrorKind, action: &str, command: &str, cause: &dyn fmt::Display) -> Error {
    Error::new(kind, format!("cannot {action} of the command {command:?}, which has had no effect: {cause}"))
}

impl Cluster {
    /// Adds a typed command for [`invoke`](Replicated::invoke). It runs as a [`command`](Self::command) does.
    ///
    /// Its writes are discarded if `run` fails or panics, and also if the reply is an [error](Reply::is_error) of your
    /// own, as in `Ok(Err(SoldOut))`.
    pub fn define<A: 'static, R: Reply + 'static, C: Codec<A> + Codec<R>>(
        self,
        command: CommandDef<'_, A, R, C>,
        run: impl Fn(&mut Data<'_>, A) -> Result<R> + Send + Sync + 'static,
    ) -> Cluster {
        let name = command.full_name();
        let (arguments, replies) = (MessageCodec::new::<A, C>(), MessageCodec::new::<R, C>());
        self.command(name.clone(), move |data, argument| {
            let failed = |kind, action, cause: CodecError| codec_error(kind, action, &name, &cause);
            let Message { shape, value } = Message::decode(&name, argument).ok_or_else(|| malformed("an argument"))?;
            let argument = arguments.check(shape).and_then(|()| C::decode(value));
            let reply = run(data, argument.map_err(|cause| failed(ErrorKind::Decode, "decode the argument", cause))?)?;
            if reply.is_error() {
                data.discard_writes();
            }
            encode::<R, C>(&replies, &name, &reply)
                .map_err(|cause| failed(ErrorKind::InvalidArgument, "encode the reply", cause))
        })
    }
}

impl Replicated {
    /// Runs a [typed command](Cluster::define) at the leader, exactly once, and returns its reply of less than 8 MiB.
    ///
    /// # Errors
    /// Same as [`call`](Self::call), and those of a [rolling upgrade](CommandDef#rolling-upgrades).
    pub fn invoke<A: 'static, R: 'static, C: Codec<A> + Codec<R>>(
        &self,
        command: CommandDef<'_, A, R, C>,
        argument: &(impl EncodeValue<A, C> + ?Sized),
    ) -> Result<R> {
        let (call, expected) = command.start(&self.calls, None, argument);
        expected.decode::<R, C>(&call.wait()?)
    }

    /// Like [`invoke`](Self::invoke), with an idempotency `key` that all commands share; see
    /// [`call_once`](Self::call_once). Every reply is remembered, even one that is an [error](Reply::is_error).
    ///
    /// # Errors
    /// Same as [`invoke`](Self::invoke), or [`InvalidArgument`](ErrorKind::InvalidArgument) if another command or version
    /// has used the key.
    pub fn invoke_once<A: 'static, R: 'static, C: Codec<A> + Codec<R>>(
        &self,
        key: impl AsRef<[u8]>,
        command: CommandDef<'_, A, R, C>,
        argument: &(impl EncodeValue<A, C> + ?Sized),
    ) -> Result<R> {
        let (call, expected) = command.start(&self.calls, Some(key.as_ref()), argument);
        expected.decode::<R, C>(&call.wait()?)
    }
}

impl AsyncReplicated {
    /// Starts an [`invoke`](Replicated::invoke). The command runs even if the result is dropped.
    pub fn invoke<A: 'static, R: 'static, C: Codec<A> + Codec<R>>(
        &self,
        command: CommandDef<'_, A, R, C>,
        argument: &(impl EncodeValue<A, C> + ?Sized),
    ) -> Wait<'static, Result<R>> {
        await_reply::<R, C>(command.start(self, None, argument))
    }

    /// Starts an [`invoke_once`](Replicated::invoke_once). The command runs even if the result is dropped.
    pub fn invoke_once<A: 'static, R: 'static, C: Codec<A> + Codec<R>>(
        &self,
        key: impl AsRef<[u8]>,
        command: CommandDef<'_, A, R, C>,
        argument: &(impl EncodeValue<A, C> + ?Sized),
    ) -> Wait<'static, Result<R>> {
        await_reply::<R, C>(command.start(self, Some(key.as_ref()), argument))
    }
}

fn await_reply<R: 'static, C: Codec<R>>((call, expected): (Call<Vec<u8>>, ExpectedReply)) -> Wait<'static, Result<R>> {
    Wait::new(async move { expected.decode::<R, C>(&call.await?) })
}

impl<A, R, C> Copy for CommandDef<'_, A, R, C> {}

impl<A, R, C> Clone for CommandDef<'_, A, R, C> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<A, R, C> fmt::Debug for CommandDef<'_, A, R, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CommandDef").field("name", &self.name).field("version", &self.version).finish()
    }
}
