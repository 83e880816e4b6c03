//! Regular-register checker for the `node` profile: once a change to a library, user or setting is acknowledged, no
//! node may act on an older value.
//!
//! **Invariant.** A read returns the value of a write that began before the read ended, unless another write began
//! after that one's acknowledgement and was acknowledged before the read began. A write without an acknowledgement may
//! show at any later time.
//!
//! This is weaker than linearizability: while a change is in flight, one node may have it and another one not yet.
//!
//! Source: Lamport: On Interprocess Communication (1986), regular registers.

use super::evidence::Time;

/// The write history for one name. Every write has a unique value.
#[derive(Clone, Debug, Default)]
pub(crate) struct Register {
    writes: Vec<Write>,
}

#[derive(Clone, Copy, Debug)]
struct Write {
    value: u32,
    called: Time,
    acknowledged: Option<Time>,
}

impl Register {
    pub(crate) fn begin(&mut self, value: u32, called: Time) {
        self.writes.push(Write { value, called, acknowledged: None });
    }

    pub(crate) fn acknowledge(&mut self, value: u32, now: Time) {
        for write in self.writes.iter_mut().filter(|write| write.value == value) {
            write.acknowledged = Some(now);
        }
    }

    /// Returns all written values, in call order.
    pub(crate) fn values(&self) -> Vec<u32> {
        self.writes.iter().map(|write| write.value).collect()
    }

    /// Lists the valid results for a read that began at `called` and ends now. `None` is the state before all writes.
    pub(crate) fn allowed(&self, called: Time) -> Vec<Option<u32>> {
        let done = self.writes.iter().filter(|write| write.acknowledged.is_some_and(|at| at < called));
        let newest = done.map(|write| write.called).max();
        let is_replaced = |write: &&Write| write.acknowledged.zip(newest).is_some_and(|(at, newest)| at < newest);
        let values = self.writes.iter().filter(|write| !is_replaced(write)).map(|write| Some(write.value));
        values.chain(newest.is_none().then_some(None)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acknowledged_write_supersedes_earlier_writes() {
        let mut register = Register::default();
        register.begin(1, 10);
        assert_eq!(register.allowed(11), [Some(1), None]);
        register.acknowledge(1, 12);
        register.begin(2, 13);
        register.begin(3, 14);
        assert_eq!(register.allowed(15), [Some(1), Some(2), Some(3)]);
        register.acknowledge(3, 16);
        assert_eq!(register.allowed(15), [Some(1), Some(2), Some(3)], "the read began earlier");
        assert_eq!(register.allowed(17), [Some(2), Some(3)], "the pending write may still take effect");
    }
}
