//! [`Knob`]: a threshold that the simulator lowers, so that short runs reach the code behind it.
//!
//! Each layer lists its knobs in a `knobs.rs` file. A knob is read through [`Env::limit`], so with
//! [`StdEnv`](super::StdEnv) it folds to its production value. Comparing through the knob, as in
//! `KNOB.is_reached(env, len)`, also tells the simulator when a run has *crossed* it, which means that it took the path
//! on the far side of the threshold.
//!
//! Every count, size or timeout that selects a code path should be a knob, except for:
//! - constants of a stored format or a protocol, and limits that the manual promises;
//! - ratios, and thresholds that an option already bounds, because small runs reach those anyway.

use super::Env;
use super::probes::ProbeHooks;
use std::marker::PhantomData;
use std::time::Duration;

/// Declares the knobs of a layer, and `ALL`, which lists them for the simulator.
///
/// Each is written as `NAME: type = "layer.name", production value, min smallest value;`. The code must be correct for
/// every value between the two. A [`Duration`] is given in milliseconds.
#[doc(hidden)]
#[macro_export]
macro_rules! declare_knobs {
    ($($(#[$doc:meta])+ $knob:ident: $type:ty = $name:literal, $production:expr, min $min:expr;)+) => {
        $(
            $(#[$doc])+
            pub(crate) const $knob: $crate::env::knob::Knob<$type> =
                $crate::env::knob::Knob::new($name, $production, $min);
        )+

        /// Every knob of this layer.
        pub(crate) const ALL: &[$crate::env::knob::KnobSpec] = &[$($knob.spec),+];
    };
}

/// The declaration of a knob.
#[derive(Clone, Copy, Debug)]
pub struct KnobSpec {
    /// The name that is passed to [`Env::limit`].
    pub name: &'static str,
    /// The value outside the simulator.
    pub production: u64,
    /// The smallest value that the code has to work with.
    pub min: u64,
}

/// The event that [`Env::observe`] receives when the named knob is crossed.
#[derive(Clone, Copy, Debug)]
pub struct KnobCrossed(pub &'static str);

/// A threshold of type `T`, which has the same value throughout a simulated run.
#[derive(Debug)]
pub struct Knob<T> {
    /// The declaration.
    pub spec: KnobSpec,
    value_type: PhantomData<T>,
}

impl<T: KnobValue> Knob<T> {
    /// Creates a knob. Only [`declare_knobs!`](crate::declare_knobs) may call this, so that every knob is listed.
    pub const fn new(name: &'static str, production: u64, min: u64) -> Knob<T> {
        assert!(min < production, "a knob can be lowered");
        Knob { spec: KnobSpec { name, production, min }, value_type: PhantomData }
    }

    /// Returns the value. The caller should also [`record`](Self::record) when it matters.
    #[inline(always)]
    pub fn get(&self, env: &impl KnobSource) -> T {
        self.lower(env, self.spec.production)
    }

    /// Returns the value of a knob whose production value is computed at run time.
    #[inline(always)]
    pub fn lower(&self, env: &impl KnobSource, production: u64) -> T {
        T::from_u64(env.knob_value(self.spec.name, production).max(self.spec.min.min(production)))
    }

    /// Records that the knob was crossed if `is_crossed` is true, and returns `is_crossed`.
    #[inline(always)]
    pub fn record(&self, env: &impl KnobSource, is_crossed: bool) -> bool {
        if is_crossed {
            env.knob_crossed(self.spec.name);
        }
        is_crossed
    }

    /// Returns whether `amount` is at least the value.
    #[inline(always)]
    pub fn is_reached(&self, env: &impl KnobSource, amount: T) -> bool {
        self.record(env, amount >= self.get(env))
    }

    /// Returns whether `amount` is more than the value.
    #[inline(always)]
    pub fn is_exceeded(&self, env: &impl KnobSource, amount: T) -> bool {
        self.record(env, amount > self.get(env))
    }

    /// Returns the smaller of `amount` and the value.
    #[inline(always)]
    pub fn cap(&self, env: &impl KnobSource, amount: T) -> T {
        let value = self.get(env);
        self.record(env, amount > value);
        amount.min(value)
    }
}

impl Knob<u64> {
    /// Returns whether `count` is a multiple of the value, for work that is done periodically.
    #[inline(always)]
    pub fn divides(&self, env: &impl KnobSource, count: u64) -> bool {
        let is_multiple = count.is_multiple_of(self.get(env));
        self.record(env, is_multiple && count > 0);
        is_multiple
    }
}

/// The type of a knob's value.
pub trait KnobValue: Copy + Ord {
    /// Converts a value that [`Env::limit`] has returned.
    fn from_u64(value: u64) -> Self;
}

impl KnobValue for u64 {
    #[inline(always)]
    fn from_u64(value: u64) -> u64 {
        value
    }
}

impl KnobValue for u32 {
    #[inline(always)]
    fn from_u64(value: u64) -> u32 {
        value as u32
    }
}

impl KnobValue for usize {
    #[inline(always)]
    fn from_u64(value: u64) -> usize {
        value as usize
    }
}

impl KnobValue for Duration {
    #[inline(always)]
    fn from_u64(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }
}

/// Where a knob's value comes from: an [`Env`], or [`CurrentEnv`].
pub trait KnobSource {
    /// See [`Env::limit`].
    fn knob_value(&self, name: &'static str, production: u64) -> u64;

    /// Reports a [`KnobCrossed`] event.
    fn knob_crossed(&self, name: &'static str);
}

impl<E: Env> KnobSource for E {
    #[inline(always)]
    fn knob_value(&self, name: &'static str, production: u64) -> u64 {
        self.limit(name, production)
    }

    #[inline(always)]
    fn knob_crossed(&self, name: &'static str) {
        self.observe(&KnobCrossed(name));
    }
}

/// Stands in for the environment in code that has none, such as the cursors.
///
/// It asks the simulation that runs on this thread, but only in a build with both the `simulation` feature and debug
/// assertions. The feature alone would not keep it out of release builds, because Cargo unifies a workspace's features.
#[derive(Clone, Copy, Debug)]
pub struct CurrentEnv;

impl CurrentEnv {
    #[inline(always)]
    fn hooks() -> Option<&'static ProbeHooks> {
        if cfg!(debug_assertions) { ProbeHooks::installed() } else { None }
    }
}

impl KnobSource for CurrentEnv {
    #[inline(always)]
    fn knob_value(&self, name: &'static str, production: u64) -> u64 {
        CurrentEnv::hooks().map_or(production, |hooks| (hooks.limit)(name, production))
    }

    #[inline(always)]
    fn knob_crossed(&self, name: &'static str) {
        if let Some(hooks) = CurrentEnv::hooks() {
            (hooks.knob_crossed)(name);
        }
    }
}
