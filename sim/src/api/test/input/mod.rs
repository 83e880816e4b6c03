//! [`InputTest`]: a test whose workload is generated, and shrinks together with its faults.
//!
//! An input is kept as the bytes from which `Arbitrary` builds it, so that it needs no other trait to be saved, shrunk
//! or fuzzed. [`bytes`] generates them and finds their structure, and [`shrink`] makes them smaller.

mod bytes;
pub(super) mod shrink;

pub(super) use bytes::InputType;

use super::{NodesTest, SimNode, Test, nodes, phase};
use crate::WorldConfig;
use aidb_env::Env;
use arbitrary::Arbitrary;
use std::fmt::{Debug, Display};
use std::marker::PhantomData;
use std::rc::Rc;

/// A crash test with a generated input of type `I`, created by [`Test::input`] or [`NodesTest::input`].
#[must_use = "a test does nothing until it is run"]
pub struct InputTest<I, T = Test> {
    test: T,
    input_type: InputType,
    input: PhantomData<fn() -> I>,
}

impl Test {
    /// Generates an input of type `I` from each seed, typically a `Vec` of operations. Call this after all settings.
    ///
    /// A failing input is shrunk together with the faults, printed with `Debug` and saved with the failure. Lists get
    /// up to about 32 elements, and each seed draws its values from a small set, so that operations often name the same key.
    /// [`fuzz`](super::fuzz()) lets a fuzzer choose the input instead.
    ///
    /// # Panics
    /// Panics if even the smallest value of `I` takes 1 KiB of random data.
    ///
    /// # Example
    /// ```
    /// use aidb::{DB, Options};
    /// use std::cell::Cell;
    ///
    /// #[derive(Debug, arbitrary::Arbitrary)]
    /// enum Op {
    ///     Put(u8),
    ///     Delete,
    /// }
    ///
    /// aidb_sim::test(0..10).input::<Vec<Op>>().run(
    ///     |_, ops, done: &Cell<usize>| {
    ///         let db = DB::open("/db", Options::default())?;
    ///         for op in &ops[done.get()..] {
    ///             match op {
    ///                 Op::Put(value) => db.put("key", [*value])?,
    ///                 Op::Delete => db.delete("key")?,
    ///             }
    ///             done.set(done.get() + 1);
    ///         }
    ///         db.close()
    ///     },
    ///     |_, ops, _| {
    ///         let db = DB::open("/db", Options::default())?;
    ///         assert_eq!(db.contains_key("key")?, matches!(ops.last(), Some(Op::Put(_))));
    ///         db.close()
    ///     },
    /// );
    /// ```
    pub fn input<I: for<'a> Arbitrary<'a> + Debug + 'static>(mut self) -> InputTest<I> {
        let input_type = *self.input.insert(InputType::of::<I>());
        InputTest { test: self, input_type, input: PhantomData }
    }
}

impl NodesTest {
    /// Generates an input of type `I` from each seed, which all nodes share. See [`Test::input`].
    pub fn input<I: for<'a> Arbitrary<'a> + Debug + 'static>(mut self) -> InputTest<I, NodesTest> {
        let input_type = *self.test.input.insert(InputType::of::<I>());
        InputTest { test: self, input_type, input: PhantomData }
    }
}

impl<I: for<'a> Arbitrary<'a> + 'static> InputTest<I> {
    /// Like [`Test::run`], but both closures also receive the input.
    ///
    /// The program gets the whole input after each restart, so keep its position in the test state. The check runs
    /// [only at the end](Test::only_at_the_end), because it expects the effects of that whole input. To verify the
    /// state after each crash, assert on it when the program starts.
    ///
    /// # Panics
    /// Same as [`Test::run`].
    #[track_caller]
    pub fn run<K, E>(
        self,
        program: impl Fn(&Env, &I, &K) -> Result<(), E> + 'static,
        check: impl Fn(&Env, &I, &K) -> Result<(), E> + 'static,
    ) where
        K: Default + 'static,
        E: Display + 'static,
    {
        let (program, check) = (Rc::new(program), Rc::new(check));
        self.test.only_at_the_end().run_phases(&|world| {
            let input = Rc::new(decode::<I>(self.input_type, world));
            let (program, program_input) = (Rc::clone(&program), Rc::clone(&input));
            let check = Rc::clone(&check);
            [
                phase(move |env, state| program(env, &program_input, state)),
                phase(move |env, state| check(env, &input, state)),
            ]
        });
    }

    /// Like [`Test::services`], but `setup` also receives the input, which it normally moves into a client.
    ///
    /// # Panics
    /// Same as [`Test::services`].
    #[cfg(feature = "turmoil")]
    #[track_caller]
    pub fn services(self, setup: impl Fn(crate::Sim, I)) {
        self.test.run_services(&|sim, world| setup(sim, decode(self.input_type, world)));
    }
}

impl<I: for<'a> Arbitrary<'a> + 'static> InputTest<I, NodesTest> {
    /// Like [`NodesTest::run`], but both closures also receive the input.
    ///
    /// # Panics
    /// Same as [`Test::run`].
    #[track_caller]
    pub fn run<K, E>(
        self,
        program: impl Fn(&SimNode, &I, &K) -> Result<(), E> + 'static,
        check: impl Fn(&[Env], &I, &K) -> Result<(), E> + 'static,
    ) where
        K: Default + 'static,
        E: Display + 'static,
    {
        let (program, check) = (Rc::new(program), Rc::new(check));
        self.test.run_phases(&|world| {
            let input = Rc::new(decode::<I>(self.input_type, world));
            let (program, program_input) = (Rc::clone(&program), Rc::clone(&input));
            let check = Rc::clone(&check);
            nodes::phases(
                move |node, state| program(node, &program_input, state),
                move |disks, state| check(disks, &input, state),
            )
        });
    }
}

fn decode<I: for<'a> Arbitrary<'a>>(input_type: InputType, world: &WorldConfig) -> I {
    let buffer = input_type.pad(world.input.as_deref().expect("every run of this test has an input"));
    I::arbitrary(&mut arbitrary::Unstructured::new(&buffer)).expect("only valid inputs are run")
}
