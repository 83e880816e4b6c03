//! [`Knob`]: a threshold that the simulator lowers, so that short runs reach the code behind it.
//!
//! Each layer lists its knobs in a `knobs.rs` file. A knob is read through [`hooks::limit`], so without
//! the `simulation` feature it folds to its production value. Comparing through the knob, as in
//! `KNOB.is_reached(len)`, also tells the simulator when a run has *crossed* it, which means that it took the path
//! on the far side of the threshold.
//!
//! Every count, size or timeout that selects a code path should be a knob, except for:
//! - constants of a stored format or a protocol, and limits that the manual promises;
//! - ratios, and thresholds that an option already bounds, because small runs reach those anyway.

use crate::{hooks, simulation};
use std::marker::PhantomData;
use std::time::Duration;

/// Declares the knobs of a layer, and `ALL`, which lists them for the simulator.
///
/// Each is written as `NAME: type = "layer.name", production value, min smallest value;`. The code must be correct for
/// every value between the two. A [`Duration`] is given in milliseconds.
#[macro_export]
macro_rules! declare_knobs {
    ($($(#[$doc:meta])+ $knob:ident: $type:ty = $name:literal, $production:expr, min $min:expr;)+) => {
        $(
            $(#[$doc])+
            pub(crate) const $knob: $crate::knob::Knob<$type> =
                $crate::knob::Knob::new($name, $production, $min);
        )+

        /// Every knob of this layer.
        pub(crate) const ALL: &[$crate::knob::KnobSpec] = &[$($knob.spec),+];
    };
}

/// The declaration of a knob.
#[derive(Clone, Copy, Debug)]
pub struct KnobSpec {
    /// The name that is passed to [`hooks::limit`].
    pub name: &'static str,
    /// The value outside the simulator.
    pub production: u64,
    /// The smallest value that the code has to work with.
    pub min: u64,
}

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
    pub fn get(&self) -> T {
        self.lower(self.spec.production)
    }

    /// Returns the value of a knob whose production value is computed at run time.
    #[inline(always)]
    pub fn lower(&self, production: u64) -> T {
        T::from_u64(hooks::limit(self.spec.name, production).max(self.spec.min.min(production)))
    }

    /// Records that the knob was crossed if `is_crossed` is true, and returns `is_crossed`.
    #[inline(always)]
    pub fn record(&self, is_crossed: bool) -> bool {
        if is_crossed && let Some(simulator) = simulation::running() {
            simulator.knob_crossed(self.spec.name);
        }
        is_crossed
    }

    /// Returns whether `amount` is at least the value.
    #[inline(always)]
    pub fn is_reached(&self, amount: T) -> bool {
        self.record(amount >= self.get())
    }

    /// Returns whether `amount` is more than the value.
    #[inline(always)]
    pub fn is_exceeded(&self, amount: T) -> bool {
        self.record(amount > self.get())
    }

    /// Returns the smaller of `amount` and the value.
    #[inline(always)]
    pub fn cap(&self, amount: T) -> T {
        let value = self.get();
        self.record(amount > value);
        amount.min(value)
    }
}

impl Knob<u64> {
    /// Returns whether `count` is a multiple of the value, for work that is done periodically.
    #[inline(always)]
    pub fn divides(&self, count: u64) -> bool {
        let is_multiple = count.is_multiple_of(self.get());
        self.record(is_multiple && count > 0);
        is_multiple
    }
}

/// The type of a knob's value.
pub trait KnobValue: Copy + Ord {
    /// Converts a value that [`hooks::limit`] has returned.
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
