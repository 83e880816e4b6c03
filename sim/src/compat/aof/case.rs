//! The log workload as a case file stores it, and the ways to shrink it.

pub use crate::profile::aof::workload::{
    AofOptions, Bound, End, Follower, LogPosition, ManifestOutcome, Op, Strategy, Wait, retention,
};

/// Aliases for the names used in the first release.
#[doc(hidden)]
pub use self::{LogPosition as Place, ManifestOutcome as ManifestFate};

use crate::profile::steps::{self, Work};
use serde::{Deserialize, Serialize};

/// A workload step.
pub type Step = steps::Step<Op, End>;

/// A complete workload for this profile.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// The log's options.
    pub options: AofOptions,
    /// Readers that tail the log whenever it is open.
    pub followers: Vec<Follower>,
    /// The steps.
    pub steps: Vec<Step>,
}

impl Work for Workload {
    steps::accessors!(Op, End);

    fn smaller(&self, at: usize) -> Vec<Workload> {
        let mut candidates = vec![self.with_op(at, simplify)];
        if let Step::Client { op: Op::Append { records, .. }, .. } = &self.steps[at]
            && records.len() > 1
        {
            candidates.push(self.with_op(at, |op| {
                if let Op::Append { records, .. } = op {
                    records.truncate(1);
                }
            }));
        }
        candidates
    }

    fn plainer(&self) -> Vec<Workload> {
        let option = |change: fn(&mut AofOptions)| self.with(|workload| change(&mut workload.options));
        vec![
            self.with(|workload| workload.followers.clear()),
            self.with(|workload| {
                workload.followers.pop();
            }),
            option(|options| options.key = 0),
            option(|options| options.compression_level = None),
            option(|options| options.archive = false),
            option(|options| options.preallocate = false),
            option(|options| options.spare_segments = 1),
            option(|options| options.strategy = Strategy::Batched(1 << 20)),
            option(|options| options.buffer_bytes = 1 << 20),
            option(|options| options.pending_bytes_max = 64 << 20),
            option(|options| options.unarchived_segments_max = 0),
            option(|options| (options.retention_age_us, options.retention_bytes) = (None, None)),
            option(|options| options.cache_bytes = 1 << 20),
            option(|options| (options.open_segments_max, options.readers_max) = (64, 64)),
            option(|options| options.background_us = 100_000),
        ]
    }

    fn subject(&self) -> String {
        format!("segments of {} bytes", self.options.segment_bytes)
    }
}

fn simplify(op: &mut Op) {
    match op {
        Op::Append { records, .. } => {
            for bytes in records.iter_mut() {
                *bytes = crate::check::aof_record::RECORD_BYTES_MIN;
            }
        }
        Op::Scan { until, seek, pause_us, .. } => {
            *until = Bound::None;
            *seek = None;
            *pause_us = 0;
        }
        Op::Sleep { us } | Op::WaitDurable { us } => *us = 1,
        _ => {}
    }
}
